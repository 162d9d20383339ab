"""`rusd status`: shows every member in one table."""

from dataclasses import asdict, dataclass
from math import inf

import click

from rusd.cli.ctl.base import command, reject_arguments
from rusd.cli.ctl.endpoint import call_each_endpoint
from rusd.cli.ctl.errors import CommandError, unsupported_format_error
from rusd.cli.ctl.printers import encode_go_json
from rusd.cli.ctl.session import CommandSession
from rusd.cli.ctl.views import with_diagnosis
from rusd.cli.table import TextTable, format_size
from rusd.client.standby_methods import MEMBERS_METHOD
from rusd.diagnosis.archive_status import latest_archive_status, recovery_point_age
from rusd.diagnosis.views import (
    apply_lag,
    most_complete_view,
    responder_state,
    sees_quorum,
    snapshot_age_s,
)
from rusd.pb.overview_pb2 import MembersRequest, MembersResponse, MemberState
from rusd.runtime.time_format import format_time_span, format_utc_time

_TITLES = (
    *("Name", "ID", "Role", "Version", "Health", "Lag", "Size"),
    *("Last Backup", "Certificate Expires"),
)


@dataclass(frozen=True, slots=True)
class _MemberStatus:
    """A member's row. The fields are those of the JSON output; None means unknown or absent."""

    name: str
    id: str
    role: str
    health: str
    """One of "ok", "warning", "unhealthy" and "unreachable"."""
    version: str | None = None
    lag: int | None = None
    """How many committed log entries the member has yet to apply."""
    size: int | None = None
    certificate_expires: str | None = None


@command("status", "")
def status(session: CommandSession, args: tuple[str, ...]) -> None:
    """Show the members with their roles, versions and health.

    Also shows their lag and size, the last backup, and when certificates expire. The exit status
    is 1 if a member is unhealthy or unreachable.
    """
    reject_arguments(args)
    if session.printer.name not in ("simple", "table", "json"):
        raise unsupported_format_error(session.printer.name)
    view = _fetch_view(session)
    members = sorted(
        (_member_status(each, view) for each in view.members), key=lambda each: each.name
    )
    archive = latest_archive_status(view)
    backup_age_s = min(
        snapshot_age_s(view), inf if archive is None else recovery_point_age(archive)
    )
    if session.printer.name == "json":
        summary = {
            "context": session.settings.context or None,
            "cluster_id": f"{view.header.cluster_id:x}",
            "revision": view.header.revision,
            "last_backup_age_seconds": None if backup_age_s == inf else round(backup_age_s),
            "members": [asdict(each) for each in members],
        }
        click.echo(encode_go_json(summary), nl=False)
    else:
        if session.settings.context:
            click.echo(f"Context: {session.settings.context}")
        backup = "never" if backup_age_s == inf else f"{format_time_span(backup_age_s)} ago"
        click.echo(TextTable(_TITLES, [_row(x, backup) for x in members]).render_boxed(), nl=False)
        if view.findings:
            click.echo(f"There are problems, which `{session.suggest('rusd doctor')}` explains.")
    if any(each.health in ("unhealthy", "unreachable") for each in members):
        raise CommandError


def _fetch_view(session: CommandSession) -> MembersResponse:
    """Returns the state of all members. Raises `CtlRequestError`."""
    view = with_diagnosis(session.call(MEMBERS_METHOD, MembersRequest()))
    if sees_quorum(view) and responder_state(view).status.leader:
        return view
    # A member that is cut off would call all others unreachable, although they may serve.
    views = call_each_endpoint(
        session,
        list(session.settings.endpoints),
        lambda client: with_diagnosis(client.call(MEMBERS_METHOD, MembersRequest())),
    )
    return most_complete_view([view, *(x for x in views if isinstance(x, MembersResponse))])


def _role(state: MemberState) -> str:
    """Returns "leader", "follower", "learner" or "read replica", or "voter" for a voter that has
    not responded.
    """
    if state.member.isLearner:
        return "read replica" if state.member.isReadReplica else "learner"
    if not state.HasField("status"):
        return "voter"
    return "leader" if state.status.leader == state.member.ID else "follower"


def _member_status(state: MemberState, view: MembersResponse) -> _MemberStatus:
    identity = state.member.name, f"{state.member.ID:x}", _role(state), state.health
    if not state.HasField("status"):
        return _MemberStatus(*identity)
    expiry = state.report.certificate_expiry
    return _MemberStatus(
        *identity,
        version=state.rusd_version,
        lag=apply_lag(view, state),
        size=state.status.dbSize,
        certificate_expires=format_utc_time(expiry) if expiry else None,
    )


def _row(member: _MemberStatus, backup: str) -> tuple[str, ...]:
    return (
        *(member.name or "-", member.id, member.role, member.version or "-", member.health),
        "-" if member.lag is None else str(member.lag),
        "-" if member.size is None else format_size(member.size),
        backup,
        member.certificate_expires or "-",
    )
