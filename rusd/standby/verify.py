"""Compares this cluster's data with the other cluster's, at a common revision.

The other cluster computes its HashKV, and this member computes the same hash of its own copy, so no
data is transferred. Only if the hashes differ are the keys compared. That names the difference, and
keeps a detail of one etcd version's hash from stopping a correct copy.
"""

from collections.abc import Generator, Iterable
from itertools import zip_longest
from typing import Final

import google_crc32c

from rusd.auth.store import ROOT, AuthStore
from rusd.backup import schema
from rusd.backup.writer import event_to_item
from rusd.client import methods
from rusd.mvcc.encoding import DELETE_EVENT_TAG, NO_REVISION, REVISION_STRUCT
from rusd.mvcc.errors import KeyspaceError
from rusd.mvcc.hashing import hash_keys
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.ranges import read_range
from rusd.mvcc.tombstone_blocks import scan_events
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.pb.auth_pb2 import Permission
from rusd.runtime.tasks import run_steps
from rusd.standby.context import StandbyContext
from rusd.standby.errors import HistoryConflictError, StandbyError
from rusd.standby.remote import Observation, RemoteMember

_HASH_TIMEOUT_S: Final = 300.0
_CATCH_UP_TIMEOUT_S: Final = 30.0
_BYTES_PER_STEP: Final = 1 << 18
_ROW_COST_BYTES: Final = 500
"""Charged per row against `_BYTES_PER_STEP`, so that a step takes a millisecond or two."""
_KEYS_PER_PAGE: Final = 200


def etcd_hash(keyspace: Keyspace, revision: int, compacted: int) -> Generator[None, None, int]:
    """Incrementally computes the HashKV that etcd has at `revision`, if it is `compacted` there.

    That is the CRC-32C of the `key` bucket's items up to `revision`. Of the items up to
    `compacted`, only those count that are still current at `revision` (etcd's
    `server/storage/mvcc/hash.go`). The keyspace must not be compacted further than that at the
    first step.
    """
    end, kept_from = (REVISION_STRUCT.pack(each + 1, 0) for each in (revision, compacted))
    # Both scans see the backend as of now.
    first_pass, second_pass = (scan_events(keyspace.backend.events, b"", end) for _ in range(2))
    replaced: set[bytes] = set()
    checksum, budget = google_crc32c.value(schema.KEY), _BYTES_PER_STEP
    for _, value in first_pass:
        if NO_REVISION != (previous := value[: REVISION_STRUCT.size]) < kept_from:
            replaced.add(previous)
        if (budget := budget - len(value) - _ROW_COST_BYTES) < 0:
            budget = _BYTES_PER_STEP
            yield
    for row, value in second_pass:
        is_tombstone = value[REVISION_STRUCT.size] == DELETE_EVENT_TAG
        if row >= kept_from or not (is_tombstone or row in replaced):
            checksum = google_crc32c.extend(checksum, b"".join(event_to_item(row, value)))
        if (budget := budget - len(value) - _ROW_COST_BYTES) < 0:
            budget = _BYTES_PER_STEP
            yield
    return int(checksum)


async def verify(context: StandbyContext, other: Observation) -> tuple[pb.Verification, float]:
    """Compares the two clusters at the other's current revision, once this one has that.

    Returns the result, and the seconds for which it kept the other cluster busy. Raises
    HistoryConflictError if they differ, and the other `EXPECTED_ERRORS` if that is unknown.
    """
    keyspace, now = context.keyspace, context.environment.now
    started_at = now()
    # Not at a given revision: etcd would return a cached hash for that of a compaction.
    hashed = await other.member.call(methods.HASH_KV, rpc.HashKVRequest(), _HASH_TIMEOUT_S)
    busy_s, revision = now() - started_at, hashed.hash_revision or hashed.header.revision
    if context.role.is_standby:
        await context.wait_for_revision(revision, _CATCH_UP_TIMEOUT_S)
    elif revision > keyspace.revision:
        raise HistoryConflictError(
            f"{other.member.endpoint} is at revision {revision}, and this cluster at"
            f" {keyspace.revision}"
        )
    try:
        covers_history = (
            other.state is None
            and keyspace.compacted_revision <= hashed.compact_revision
            and hashed.hash
            == await run_steps(etcd_hash(keyspace, revision, hashed.compact_revision))
        )
        if (
            not covers_history
            and (await run_steps(hash_keys(keyspace, revision))).hash != hashed.hash
        ):
            started_at = now()
            await compare_keys(keyspace, other.member, revision)
            busy_s += now() - started_at
    except KeyspaceError:
        raise StandbyError(f"this cluster has compacted revision {revision}") from None
    verification = pb.Verification(
        revision=revision,
        time=int(context.environment.time()),
        raft_index=other.raft_index,
        covers_history=covers_history,
    )
    return verification, busy_s


async def compare_keys(keyspace: Keyspace, member: RemoteMember, revision: int) -> None:
    """Raises HistoryConflictError unless both clusters have the same keys at `revision`, with the
    same values, revisions, versions and leases. Also raises KeyspaceError and StatusError.
    """
    request = rpc.RangeRequest(key=b"\0", revision=revision, serializable=True)
    while True:
        request.range_end, request.limit = b"\0", _KEYS_PER_PAGE
        own = rpc.RangeResponse.FromString(await run_steps(read_range(keyspace, request)))
        if own.more:  # etcd visits every key in the range, whatever the limit
            request.range_end = own.kvs[-1].key + b"\0"
        request.limit += 1
        theirs = await member.call(methods.RANGE, request)
        for pair in zip_longest(own.kvs, theirs.kvs):
            if None in pair or pair[0] != pair[1]:
                written = min(filter(None, pair), key=lambda kv: kv.key).mod_revision
                raise HistoryConflictError(
                    f"data mismatch: the key written at revision {written} differs between this"
                    f" cluster and {member.endpoint} at revision {revision}"
                )
        if not own.more:
            return
        request.key = request.range_end


async def has_same_auth(store: AuthStore, member: RemoteMember) -> bool:
    """Returns whether both clusters have the same users, roles and permissions. Passwords cannot be
    read. Raises StatusError.
    """
    users = {name: sorted(store.roles_of(name)) for name in store.users()}
    roles = {name: _describe(store.permissions(name)) for name in store.roles()}
    their_users = (await member.call(methods.USER_LIST, rpc.AuthUserListRequest())).users
    their_roles = (await member.call(methods.ROLE_LIST, rpc.AuthRoleListRequest())).roles
    if (set(their_users), set(their_roles)) != (set(users), set(roles)):
        return False
    for name, granted in users.items():
        user = await member.call(methods.USER_GET, rpc.AuthUserGetRequest(name=name))
        if sorted(user.roles) != granted:
            return False
    for name, permissions in roles.items():
        role = await member.call(methods.ROLE_GET, rpc.AuthRoleGetRequest(role=name))
        if name != ROOT and _describe(role.perm) != permissions:
            return False
    return True


def _describe(permissions: Iterable[Permission]) -> list[tuple[bytes, bytes, int]]:
    return sorted((each.key, each.range_end, each.permType) for each in permissions)
