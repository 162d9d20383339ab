"""The planned switchover from the source to this standby, and the clean-up after it.

`rusd standby promote` commits the PROMOTING phase, with a fence ID that is unique to the attempt.
Every member then holds writes, and the leader runs `promote`. The attempt ends with one more
transition, to PRIMARY or back to FOLLOWING, of which only the first to commit has an effect. A
fence is disarmed only after its attempt's abort has been applied.
"""

from operator import attrgetter
from typing import Final

from rusd.client import standby_methods
from rusd.client.errors import StatusError, is_transient
from rusd.extensions.standby.certificates import copy_certificates
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.errors import StandbyError, SwitchoverError
from rusd.extensions.standby.limits import require_own_space
from rusd.extensions.standby.metadata import MAX_LEASES_PER_UPDATE, copy_leases, copy_quotas
from rusd.extensions.standby.monitor import RemoteMonitor, why_not_primary
from rusd.extensions.standby.remote import CALL_TIMEOUT_S, Observation, explain
from rusd.extensions.standby.users import check_change_under_fence
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.statemachine.lessor import Lease

NO_FENCE: Final = (
    "the source does not have this attempt's fence: it was disarmed, or this cluster's leader"
    " failed before raising it"
)
_FENCED_PEER_TIMEOUT_S: Final = 0.3
"""How long a peer may take to report its size while writes are held."""
_QUICKLY_CHECKED_LEASES: Final = 500
"""The number of lease TTLs that can be read while writes are held, without a noticeable pause."""
_MIN_DEFERRED_TTL_S: Final = 20.0
_DEFERRED_CHECKS_PER_S: Final = 1000
"""The assumed, deliberately low rate of TTL reads after a promotion. A lease's check is deferred
only if its TTL outlasts reading all leases at this rate, plus `_MIN_DEFERRED_TTL_S`.
"""
_MAX_QUIET_PAUSE_S: Final = 1.0


async def promote(context: StandbyContext, monitor: RemoteMonitor) -> None:
    """Fences the source, copies the rest of its state, and makes this cluster the primary.

    It can be repeated after any failure. Raises SwitchoverError if the attempt must be aborted, and
    the other `EXPECTED_ERRORS`.
    """
    state = context.state()
    keyspace = context.keyspace
    # 1. Fence the source: raise the alarm that stops its writes. Do so only in the Raft term in
    # which the promotion began. A later leader must not raise the alarm again, because the operator
    # may have disarmed it while this cluster had no quorum.
    if state.term == context.replica.raw.term:
        member = monitor.member or (await monitor.observe(with_auth=False)).member
        try:
            with monitor.writing_to(member):
                await member.set_fence(state.fence, is_raised=True)
        except StatusError as error:
            if is_transient(error):
                raise
            raise SwitchoverError(f"the source rejected the fence: {explain(error)}") from None
    # 2. Read the source's alarms after raising the fence. If two standbys are promoted at once, at
    # least one of them sees the other's fence, and aborts.
    source = await monitor.observe()
    _require_fence(state, source)
    if reason := why_not_primary(state, source):
        raise SwitchoverError(reason)
    # 3. Copy the source's last revisions, and then check the space again. Those revisions may fill
    # this cluster's quota, which would leave neither cluster writable.
    alarms = context.applied.alarms
    await context.wait_while_copying(
        lambda: keyspace.revision >= source.revision or alarms.active(), CALL_TIMEOUT_S
    )
    await require_own_space(context, _FENCED_PEER_TIMEOUT_S)
    await context.wait_for_revision(source.revision, 0)
    rechecked, has_deferred = _leases_to_check_under_fence(
        context, source, state.leases_checked_revision
    )
    listed = await copy_leases(context, state, source.member, rechecked)
    if listed != set(context.applied.lessor.ids()):
        raise StandbyError("this cluster's leases differ from the source's")
    await copy_quotas(context, state, source)
    await copy_certificates(context, source)
    # 4. Check that the source has not changed meanwhile. The fence, the alarm that stops the
    # source's writes, does not stop auth changes on etcd, and an operator can disarm it.
    final = await monitor.observe()
    _require_fence(state, final)
    if final.has_fragile_fence and any(alarm.alarm == rpc.NOSPACE for alarm in final.alarms):
        raise SwitchoverError("the source has raised a NOSPACE alarm, which lifts the fence")
    if not final.revision == source.revision == keyspace.revision:
        raise SwitchoverError(
            f"the source has moved from revision {source.revision} to {final.revision} despite the"
            " fence"
        )
    if final.auth_version != context.auth_version:
        check_change_under_fence(context, state, final)
    if final.auth_version != context.auth_version or monitor.are_passwords_outdated:
        # Copying the passwords needs a whole snapshot of the source. Client writes are blocked
        # during a promotion, so abort it instead of blocking them for that long.
        raise SwitchoverError("the source's users or roles have just changed; try again")
    # 5. Commit the promotion. This restarts every lease at its full TTL, and lets the client calls
    # proceed that have been waiting since the promotion began.
    index = keyspace.consistent_index.log_index
    await context.transition(
        state,
        pb.PRIMARY,
        revision=final.revision,
        switch_revision=final.revision,
        must_reverse=final.can_be_standby,
        unchecked_leases_index=index if has_deferred else 0,
        inherited_leases_index=index if final.state is None else 0,
    )


async def check_pause(
    context: StandbyContext, source: Observation, since: int, timeout_s: float
) -> list[str]:
    """Returns a warning if leases would make a promotion hold writes for long.

    `since` is its `leases_checked_revision`. Raises SwitchoverError if the pause would exceed
    `timeout_s`, and StatusError.
    """
    leases, _ = _leases_to_check_under_fence(context, source, since)
    if len(leases) <= _QUICKLY_CHECKED_LEASES:
        return []
    started_at = context.environment.now()
    await source.member.describe_leases(leases[:_QUICKLY_CHECKED_LEASES])
    pause_s = (context.environment.now() - started_at) * len(leases) / _QUICKLY_CHECKED_LEASES
    text = f"would pause for about {pause_s:.1f} s, to read the TTLs of {len(leases)} leases again"
    if pause_s > timeout_s:
        raise SwitchoverError(f"writes {text}; raise --timeout, or wait until there are fewer")
    return [f"Writes {text}."] if pause_s > _MAX_QUIET_PAUSE_S else []


def _leases_to_check_under_fence(
    context: StandbyContext, source: Observation, since: int
) -> tuple[list[int], bool]:
    """Returns the leases whose TTL must be read before the commit, and whether others remain.

    The promotion restarts every TTL, so a long lease cannot expire before `check_deferred_leases`.
    That is only for etcd: the clients of a fenced rusd would have to wait for it.
    """
    leases = urgent = _possibly_regranted_leases(context, since)
    if source.state is None and len(leases) > _QUICKLY_CHECKED_LEASES:
        min_ttl = _MIN_DEFERRED_TTL_S + len(leases) / _DEFERRED_CHECKS_PER_S
        urgent = [lease for lease in leases if lease.ttl < min_ttl]
    return [lease.id for lease in urgent], len(urgent) < len(leases)


async def check_deferred_leases(context: StandbyContext, monitor: RemoteMonitor) -> None:
    """Reads the remaining TTLs from the fenced source, shortest first. Raises `EXPECTED_ERRORS`."""
    state = context.state()
    reason = ""
    if monitor.unreachable_s > _MIN_DEFERRED_TTL_S:
        reason = (
            "the former source stopped too early: a lease that was revoked and granted again with"
            " the same ID during the promotion may have its earlier TTL"
        )
    else:
        member = (await monitor.observe(with_auth=False)).member
        leases = _possibly_regranted_leases(context, state.leases_checked_revision)
        leases.sort(key=attrgetter("ttl"))
        for first in range(0, len(leases), MAX_LEASES_PER_UPDATE):
            own = {each.id: each.ttl for each in leases[first : first + MAX_LEASES_PER_UPDATE]}
            found = (await member.describe_leases(own)).values()
            if ttls := {x.ID: x.grantedTTL for x in found if x.grantedTTL != own[x.ID]}:
                await context.update(state, leases=pb.Leases(ttls=ttls))
    await context.transition(state, pb.PRIMARY, unchecked_leases_index=0, reason=reason)


def _possibly_regranted_leases(context: StandbyContext, since: int) -> list[Lease]:
    """Returns the leases that may have been revoked and granted again after revision `since`. A
    revocation would have deleted an older key.
    """
    keyspace = context.keyspace
    leases = []
    for lease in context.applied.lessor:
        meta = keyspace.meta(next(iter(lease.keys))) if lease.keys else None
        if meta is None or meta.mod_revision > since:
            leases.append(lease)
    return leases


def _require_fence(state: pb.State, source: Observation) -> None:
    if state.fence not in source.corrupt_alarms:
        raise SwitchoverError(NO_FENCE)


async def disarm_aborted_fences(context: StandbyContext, source: Observation) -> None:
    """Disarms the fences of aborted attempts that the source has. Raises StatusError.

    This runs at every poll, because a delayed call may raise a fence after its attempt has ended.
    """
    for fence in source.corrupt_alarms:
        if fence in context.role.state.aborted_fences:
            await source.member.set_fence(fence, is_raised=False)
            context.log.info("disarmed the fence of an aborted promotion", fence=f"{fence:x}")


async def reverse_roles(context: StandbyContext, monitor: RemoteMonitor) -> None:
    """Tells the fenced former source, a rusd cluster, to become this cluster's standby.

    Raises `EXPECTED_ERRORS` while it is unreachable.
    """
    state = context.state()
    membership = context.applied.membership
    voters = [each for each in membership.members.values() if not each.isLearner]
    request = pb.FollowRequest(
        remote=pb.Remote(
            endpoints=sorted(url for each in voters for url in each.clientURLs),
            cluster_id=membership.cluster_id,
            incarnation=context.incarnation,
        ),
        fence=state.fence,
        revision=state.switch_revision,
    )
    reason = ""
    member = (await monitor.observe()).member
    try:
        with monitor.writing_to(member):
            await member.call(standby_methods.FOLLOW, request)
    except StatusError as error:
        if error.code != "FAILED_PRECONDITION":
            raise
        reason = f"the former source has not become a standby: {error.details}"
    await context.transition(state, pb.PRIMARY, must_reverse=False, reason=reason)
