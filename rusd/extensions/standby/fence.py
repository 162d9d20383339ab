"""A fence's ID, and the pre-flight check of how well it will hold on the source."""

from collections.abc import Sequence
from typing import Final

from rusd.client.standby_methods import MEMBERS_METHOD
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.errors import StandbyError
from rusd.extensions.standby.limits import free_bytes, read_limits
from rusd.extensions.standby.remote import Observation, observe_each
from rusd.pb.overview_pb2 import MembersRequest
from rusd.runtime.replicated_rules import FENCE_PREFIX, FENCE_RANDOM_BITS
from rusd.statemachine.standby import fence_generation

_MIN_QUOTA_HEADROOM_BYTES: Final = 32 << 20
"""The free quota that an etcd 3.5 source needs for a promotion. It exceeds the largest request, and
the database's growth until it is fenced.
"""
_REMAINING_CLIENTS_WARNING: Final = (
    "Clients that still use the source directly will get errors for writes, and stale data for"
    " reads. Move them to this cluster first."
)
_AUTH_WARNING: Final = (
    "While it is fenced, etcd 3.5 may let any client change users and roles. Let only this cluster"
    " reach its client port, and stop it right after the promotion."
)
_QUOTA_WARNING: Final = (
    "The source's /metrics is unreadable. Make sure that its database is at least 32 MiB below its"
    " quota: on etcd 3.5, a put that exceeds the quota lifts the fence."
)


def new_fence(context: StandbyContext, source: Observation) -> int:
    """Returns the member ID of the CORRUPT alarm for one attempt to take over from `source`."""
    generation = 0 if source.state is None else fence_generation(source.state)
    attempt = context.environment.random.getrandbits(FENCE_RANDOM_BITS)
    return FENCE_PREFIX | generation << FENCE_RANDOM_BITS | attempt


async def check_fence(
    context: StandbyContext, source: Observation, endpoints: Sequence[str]
) -> list[str]:
    """Returns warnings about what a fence will not stop on the source at `endpoints`.

    Raises StandbyError if a client's write could lift the fence, or bypass it.
    """
    warnings = [] if source.can_be_standby else [_REMAINING_CLIENTS_WARNING]
    if source.state is not None:
        view = await source.member.call(MEMBERS_METHOD, MembersRequest())
        return warnings + [
            f"The source's member {each.member.name} will exit, which may cost the source its"
            " quorum. Add standby to its --extensions first."
            for each in view.members
            if each.HasField("report") and "standby" not in each.report.extensions
        ]
    async with observe_each(endpoints, context.config, context.environment) as (members, failures):
        fragile = [await read_limits(context, each) for each in members if each.has_fragile_fence]
    warnings += [f"A member of the source was not checked: {failure}." for failure in failures]
    for each in members:
        if each.cluster_id != source.cluster_id:
            raise StandbyError(
                f"{each.member.endpoint} belongs to another cluster than {source.member.endpoint},"
                " and would not be fenced; correct the source's URLs"
            )
    if fragile and context.auth_version[1]:
        warnings.append(_AUTH_WARNING)
    if not all(limits.quota for limits in fragile):
        warnings.append(_QUOTA_WARNING)
    if any(headroom < _MIN_QUOTA_HEADROOM_BYTES for headroom in map(free_bytes, fragile)):
        raise StandbyError(
            "the source is within 32 MiB of its quota, and on etcd 3.5 a put that exceeds the quota"
            " lifts the fence; defragment it, or raise its --quota-backend-bytes"
        )
    return warnings
