"""Completes the members' views of their cluster for `rusd doctor` and `rusd status`."""

from rusd.diagnosis.views import responder_state
from rusd.pb.overview_pb2 import MembersResponse


def with_diagnosis(view: MembersResponse) -> MembersResponse:
    """Returns `view`. If version 0.4.0 has sent it, adds the diagnosis that it lacks."""
    if not view.checks:
        # Imported here because the checks and their table would slow down `rusd status`.
        from rusd.diagnosis.cluster_checks import add_diagnosis

        # A leader without a quorum soon steps down, so a member that follows one leaves it open.
        add_diagnosis(view, has_read=bool(responder_state(view).status.leader))
        view.checks["quota"] = view.checks["quota"] or "the endpoint runs an older version"
    return view
