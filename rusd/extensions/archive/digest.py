"""Hashes a member's state, so that `verify` can compare a restored state with the cluster's."""

from hashlib import sha256
from itertools import chain
from typing import Final

from rusd.auth.store import AUTH_ENABLED_ROW, ROLE_PREFIX, USER_PREFIX
from rusd.mvcc.store.backend import get, scan_prefix
from rusd.mvcc.store.encoding import U64
from rusd.mvcc.store.hashing import hash_keys
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.prefix_quotas import QUOTA_ROW_PREFIX
from rusd.pb.archive_pb2 import Digest
from rusd.runtime.steps import Steps
from rusd.statemachine.lessor import ROW_PREFIX

_ROWS_PER_STEP: Final = 500


def compute_digest(keyspace: Keyspace) -> Steps[Digest]:
    """Hashes the member's keys, leases, users, roles, quotas and auth-enabled flag incrementally,
    and returns the `Digest`.

    The generator yields about every millisecond, so that the event loop can run. It hashes the
    state as of the first `next` call, which never finishes it. Raises CorruptBackendError.
    """
    index = keyspace.consistent_index.log_index
    state = keyspace.backend.state
    digest = sha256(get(state, AUTH_ENABLED_ROW) or b"\0")
    # Hash only each lease's TTL, which is at the start of its row. A restore changes the rest of
    # the row, so the hash of a restored copy would never match this member's.
    leases = ((name, row[: U64.size]) for name, row in scan_prefix(state, ROW_PREFIX))
    prefixes = USER_PREFIX, ROLE_PREFIX, QUOTA_ROW_PREFIX
    rows = chain(leases, *[scan_prefix(state, prefix) for prefix in prefixes])
    keys = yield from hash_keys(keyspace, 0)
    yield None
    for number, (name, row) in enumerate(rows, 1):
        digest.update(U64.pack(len(name) << 32 | len(row)) + name + row)
        if number % _ROWS_PER_STEP == 0:
            yield None
    return Digest(index=index, keys=keys.hash, state=digest.digest())
