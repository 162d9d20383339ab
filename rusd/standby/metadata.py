"""Copies what a watch does not carry: leases without keys, users and roles, and compactions."""

from collections.abc import Collection
from functools import partial
from typing import Final

from rusd.client import errors, methods
from rusd.client.errors import StatusError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.standby.context import StandbyContext
from rusd.standby.errors import HistoryConflictError, StandbyError
from rusd.standby.monitor import RemoteMonitor, why_not_primary
from rusd.standby.remote import Observation, RemoteMember
from rusd.standby.snapshots import read_auth, source_snapshot

_MAX_LEASES_PER_UPDATE: Final = 1000


async def copy_leases(
    context: StandbyContext, state: pb.State, member: RemoteMember, rechecked: Collection[int]
) -> set[int]:
    """Adds the leases that the source has granted, and removes the revoked ones that have no keys.
    Returns the IDs of the source's leases.

    `member` must just have been observed. The TTLs of the known leases in `rechecked` are read
    again, because a client may revoke a lease and grant its ID with another TTL. Raises
    `EXPECTED_ERRORS`.
    """
    lessor = context.applier.lessor
    own = set(lessor.ids())
    listed = await member.lease_ids()
    found = await member.describe_leases((listed - own) | listed.intersection(rechecked))
    changed = [
        (lease, each.grantedTTL)
        for lease, each in found.items()
        if lease not in lessor or lessor.get(lease).ttl != each.grantedTTL
    ]
    revoked = [x for x in sorted(own - listed) if x in lessor and not lessor.get(x).keys]
    for first in range(0, max(len(changed), len(revoked)), _MAX_LEASES_PER_UPDATE):
        part = slice(first, first + _MAX_LEASES_PER_UPDATE)
        await context.update(
            state, leases=pb.Leases(ttls=dict(changed[part]), removed=revoked[part])
        )
    return listed


async def copy_auth(context: StandbyContext, monitor: RemoteMonitor) -> None:
    """Copies the source's users and roles from a snapshot, the only way to get password hashes.

    Raises `EXPECTED_ERRORS`.
    """
    state, source = context.state(), await monitor.observe()
    # A source that is itself a standby has the primary's users and roles.
    if not source.is_standby and (reason := why_not_primary(context.state(), source)):
        raise StandbyError(reason)
    async with source_snapshot(context, source.member) as snapshot:
        auth = await context.run_in_thread(partial(read_auth, snapshot))
    if source.has_fragile_fence and context.auth_version[1] and _was_fenced(context, state, source):
        raise HistoryConflictError(
            "the source's users or roles have changed during a promotion, when etcd 3.5 lets any"
            " client change them; check them on the source, and then run `rusd standby follow`"
        )
    await context.update(state, auth=auth)
    context.log.info("copied the source's users and roles", **{"auth-revision": auth.revision})


def _was_fenced(context: StandbyContext, before: pb.State, source: Observation) -> bool:
    """Returns whether the source may have been fenced since it was observed in state `before`."""
    has_begun_promotion = before.phase == pb.PROMOTING or context.role.state.fence != before.fence
    return has_begun_promotion or bool(source.corrupt_alarms)


async def copy_compaction(context: StandbyContext, member: RemoteMember) -> None:
    """Compacts this cluster as far as the source, up to its own revision.

    Raises `EXPECTED_ERRORS`.
    """
    state, keyspace = context.state(), context.keyspace
    # No call returns the compacted revision cheaply, so search for the first readable one.
    low, high = max(1, keyspace.compacted_revision), keyspace.revision
    if low >= high or not await _is_compacted(member, low):
        return
    if await _is_compacted(member, high):
        return  # the follower may have to reseed, and this copy's history is then the only one
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if await _is_compacted(member, middle) else (low, middle)
    await context.update(state, compact=high)


async def _is_compacted(member: RemoteMember, revision: int) -> bool:
    request = rpc.RangeRequest(key=b"\0", revision=revision, serializable=True, count_only=True)
    try:
        await member.call(methods.RANGE, request)
    except StatusError as error:
        if error.details != errors.COMPACTED:
            raise
        return True
    return False
