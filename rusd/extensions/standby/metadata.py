"""Copies what a watch does not carry: leases without keys, prefix quotas and compactions."""

from collections.abc import Collection
from typing import Final

from rusd.client import errors, methods, standby_methods
from rusd.client.errors import StatusError
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.remote import Observation, RemoteMember
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.pb.quota_pb2 import PrefixQuota

MAX_LEASES_PER_UPDATE: Final = 1000


async def copy_leases(
    context: StandbyContext, state: pb.State, member: RemoteMember, rechecked: Collection[int]
) -> set[int]:
    """Adds the leases that the source has granted, and removes the revoked ones that have no keys.
    Returns the IDs of the source's leases.

    `member` must just have been observed. The TTLs of the known leases in `rechecked` are read
    again, because a client may revoke a lease and grant its ID with another TTL. Raises
    `EXPECTED_ERRORS`.
    """
    lessor = context.applied.lessor
    own = set(lessor.ids())
    listed = await member.lease_ids()
    unknown = sorted((listed - own) | listed.intersection(rechecked))
    revoked = [x for x in sorted(own - listed) if x in lessor and not lessor.get(x).keys]
    for first in range(0, max(len(unknown), len(revoked)), MAX_LEASES_PER_UPDATE):
        part = slice(first, first + MAX_LEASES_PER_UPDATE)
        changed = {
            lease: each.grantedTTL
            for lease, each in (await member.describe_leases(unknown[part])).items()
            if lease not in lessor or lessor.get(lease).ttl != each.grantedTTL
        }
        if changed or revoked[part]:
            await context.update(state, leases=pb.Leases(ttls=changed, removed=revoked[part]))
    return listed


async def copy_quotas(context: StandbyContext, state: pb.State, source: Observation) -> None:
    """Copies the changes to the prefix quotas of a source that has just been observed.

    Raises `EXPECTED_ERRORS`.
    """
    if source.state is None:
        # The source is etcd, which has no prefix quotas.
        return
    status = await source.member.call(standby_methods.STATUS, pb.StatusRequest(with_quotas=True))
    # The stored copies of the quotas have no unknown fields. Drop those of a newer source here too,
    # or the quotas would never compare equal.
    status.DiscardUnknownFields()
    copied = {each.prefix: each for each in context.role.state.source_quotas}
    for prefix in sorted(copied.keys() - {each.prefix for each in status.quotas}):
        await context.update(state, quota=PrefixQuota(prefix=prefix))
    for quota in status.quotas:
        if (
            quota != copied.get(quota.prefix)
            or quota.prefix not in context.keyspace.quotas.accounts
        ):
            await context.update(state, quota=quota)


async def copy_compaction(context: StandbyContext, member: RemoteMember) -> None:
    """Compacts this cluster as far as the source, up to its own revision.

    Raises `EXPECTED_ERRORS`.
    """
    state = context.state()
    keyspace = context.keyspace
    # The source has no cheap call that returns its compacted revision, so find its first readable
    # revision by binary search.
    low = max(1, keyspace.compacted_revision)
    high = keyspace.revision
    if low >= high or not await _is_compacted(member, low):
        return
    if await _is_compacted(member, high):
        # The source has compacted beyond this standby's revision, so the standby may have to copy a
        # new snapshot. Do not compact here: the local history is now the only copy of those
        # revisions.
        return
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
