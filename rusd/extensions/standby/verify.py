"""Compares this cluster's data with the other cluster's, at a common revision.

etcd blocks its writes while it computes HashKV, so its keys are read in small, paced pages instead.
A hash is used where it delays no client: on rusd, and on a tiny etcd. If the hashes differ,
the pages decide. That names the difference, and keeps a detail of one etcd
version's hash from stopping a correct copy. They also decide if the hash times out or outlasts a
compaction, because a second hash would do the same.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, zip_longest
from typing import Final, NamedTuple

import google_crc32c

from rusd.backup import schema
from rusd.client import methods
from rusd.client.errors import StatusError
from rusd.extensions.standby.circuit_breaker import CircuitBreaker
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.errors import HistoryConflictError, StandbyError
from rusd.extensions.standby.monitor import RemoteMonitor
from rusd.extensions.standby.remote import Observation
from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.store.encoding import NO_REVISION, REVISION_STRUCT
from rusd.mvcc.store.errors import KeyspaceError
from rusd.mvcc.store.events import read_events, read_records, record_key
from rusd.mvcc.store.hashing import hash_keys
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.pb.kv_pb2 import KeyValue
from rusd.runtime.steps import Steps, TimeSlice
from rusd.runtime.tasks import run_steps

_HASH_TIMEOUT_S: Final = 300.0
_CATCH_UP_TIMEOUT_S: Final = 30.0
_BYTES_PER_STEP: Final = 1 << 18
_ROW_COST_BYTES: Final = 500
"""Charged per row against `_BYTES_PER_STEP`, so that a step takes a millisecond or two."""
_MAX_HASHED_ETCD_BYTES: Final = 4 << 20
"""The largest etcd source that is asked for its hash."""
_FIRST_PAGE_KEYS: Final = 16
_MAX_PAGE_KEYS: Final = 1000
_MAX_PAGE_BYTES: Final = 1 << 20
_PAUSE_PER_BUSY_S: Final = 2.0
"""The pause after a page, as a multiple of the time that the other cluster took for it."""
_MAX_PAUSE_S: Final = 1.0
_MAX_BUSY_FRACTION: Final = 0.02
"""The share of the time for which periodic verification may keep the source busy."""
_END_OF_KEYS: Final = b"\0"


def etcd_hash(keyspace: Keyspace, revision: int, compacted: int) -> Steps[int]:
    """Incrementally computes the HashKV that etcd has at `revision`, if it is `compacted` there.

    That is the CRC-32C of the `key` bucket's items up to `revision`. Of the items up to
    `compacted`, only those count that are still current at `revision` (etcd's
    `server/storage/mvcc/hash.go`). The keyspace must not be compacted further than that at the
    first step.
    """
    kept_from = REVISION_STRUCT.pack(compacted + 1, 0)
    # Open both scans before this generator first yields, so that no write can come between them and
    # they see the same state of the backend.
    first_pass = read_events(keyspace.backend, 0, revision)
    second_pass = read_records(keyspace.backend, 0, revision)
    replaced: set[bytes] = set()
    checksum = google_crc32c.value(schema.KEY)
    budget = _BYTES_PER_STEP
    time_slice = TimeSlice(keyspace.now)
    for _, previous, value in first_pass:
        if NO_REVISION != previous < kept_from:
            replaced.add(previous)
        if (budget := budget - len(value) - _ROW_COST_BYTES) < 0 or time_slice.is_over():
            budget = _BYTES_PER_STEP
            yield from time_slice.pause()
    for row, is_tombstone, value in second_pass:
        if row >= kept_from or not (is_tombstone or row in replaced):
            checksum = google_crc32c.extend(
                checksum, record_key(row, is_tombstone=is_tombstone) + value
            )
        if (budget := budget - len(value) - _ROW_COST_BYTES) < 0 or time_slice.is_over():
            budget = _BYTES_PER_STEP
            yield from time_slice.pause()
    return int(checksum)


class Page(NamedTuple):
    """All of this cluster's keys in a range."""

    key: bytes
    range_end: bytes
    kvs: Sequence[KeyValue]


class KeyPages:
    """A cursor that divides the whole key range into pages of this cluster's keys."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._key = b"\0"
        self._limit = _FIRST_PAGE_KEYS
        self.is_done = False

    async def read(self, revision: int) -> Page:
        """Returns the next page at `revision` (0: the latest). Raises KeyspaceError."""
        request = rpc.RangeRequest(
            key=self._key, range_end=_END_OF_KEYS, revision=revision, limit=self._limit
        )
        found = rpc.RangeResponse.FromString(await run_steps(read_range(self._keyspace, request)))
        kvs = list(found.kvs)
        if found.ByteSize() > _MAX_PAGE_BYTES:
            sizes = list(accumulate(map(KeyValue.ByteSize, kvs)))
            del kvs[max(1, bisect_right(sizes, _MAX_PAGE_BYTES)) :]
        has_more = found.more or len(kvs) < len(found.kvs)
        return Page(self._key, kvs[-1].key + b"\0" if has_more else _END_OF_KEYS, kvs)

    def advance(self, page: Page) -> None:
        """Moves past `page`."""
        self._key = page.range_end
        self.is_done = page.range_end == _END_OF_KEYS
        self._limit = min(len(page.kvs) * 5 // 4 + 1, _MAX_PAGE_KEYS)


class Verifier:
    """One comparison of the two clusters. After a failure, it resumes at the page that failed."""

    def __init__(self, context: StandbyContext) -> None:
        self._context = context
        self._now = context.environment.now
        self._pages = KeyPages(context.keyspace)
        self._revision = 0
        """The lowest revision at which a page was compared; 0 before the first."""
        self.busy_s = 0.0
        """The seconds for which it has kept the other cluster busy."""

    async def run(self, other: Observation) -> pb.Verification:
        """Compares the two clusters, once this one has the other's revision.

        Raises HistoryConflictError if they differ, and the other `EXPECTED_ERRORS` if that is
        unknown.
        """
        context = self._context
        await context.wait_for_revision(other.revision, _CATCH_UP_TIMEOUT_S)
        would_block_clients = other.state is None and other.size > _MAX_HASHED_ETCD_BYTES
        result = None
        try:
            if not (would_block_clients or self._revision):
                result = await self._compare_hashes(other)
                if result is None:
                    # The hashes were inconclusive, so the keys are compared instead. Use the
                    # source's current revision, because hashing takes time, and the earlier one may
                    # be compacted by now.
                    current = await other.member.observe(with_auth=False)
                    other = replace(other, revision=current.revision)
            result = result or pb.Verification(revision=await self.compare_keys(other))
        except KeyspaceError:
            raise StandbyError("this cluster has compacted the revision to compare") from None
        result.time = int(context.environment.time())
        result.raft_index = other.raft_index
        return result

    async def _compare_hashes(self, other: Observation) -> pb.Verification | None:
        """Returns None if the hashes differ, or cannot be compared."""
        keyspace = self._context.keyspace
        started_at = self._now()
        try:
            # Request the hash without a revision. For the revision of a compaction, etcd would
            # return a cached hash instead of hashing its current data.
            hashed = await other.member.call(methods.HASH_KV, rpc.HashKVRequest(), _HASH_TIMEOUT_S)
        except StatusError as error:
            if error.code != "DEADLINE_EXCEEDED":
                raise
            return None
        finally:
            self.busy_s += self._now() - started_at
        revision = hashed.hash_revision or hashed.header.revision
        await self._context.wait_for_revision(revision, _CATCH_UP_TIMEOUT_S)
        if revision < keyspace.compacted_revision:
            return None
        covers_history = (
            other.state is None
            and keyspace.compacted_revision <= hashed.compact_revision
            and hashed.hash
            == await run_steps(etcd_hash(keyspace, revision, hashed.compact_revision))
        )
        if covers_history or (await run_steps(hash_keys(keyspace, revision))).hash == hashed.hash:
            return pb.Verification(revision=revision, covers_history=covers_history)
        return None

    async def compare_keys(self, other: Observation) -> int:
        """Raises HistoryConflictError unless both clusters have the same keys, with the same
        values, revisions, versions and leases. Also raises KeyspaceError and StatusError.

        Each page is compared at the newest revision that both have, because a fixed one would be
        compacted during a long comparison. Returns the lowest of those revisions.
        """
        member = other.member
        their_revision = other.revision
        next_request_at = self._now()
        while not self._pages.is_done:
            revision = min(their_revision, self._context.keyspace.revision)
            own = await self._pages.read(revision)
            # Bound the request by this page's key range, because etcd visits every key in a range,
            # whatever the limit.
            request = rpc.RangeRequest(
                key=own.key,
                range_end=own.range_end,
                limit=len(own.kvs) + 1,
                revision=revision,
                serializable=True,
            )
            await asyncio.sleep(max(0.0, next_request_at - self._now()))
            started_at = self._now()
            theirs = await member.call(methods.RANGE, request)
            busy_s = self._now() - started_at
            their_revision = theirs.header.revision
            next_request_at = self._now() + min(_PAUSE_PER_BUSY_S * busy_s, _MAX_PAUSE_S)
            for mine, found in zip_longest(own.kvs, theirs.kvs):
                if mine != found:
                    written = min(filter(None, (mine, found)), key=lambda kv: kv.key).mod_revision
                    raise HistoryConflictError(
                        f"data mismatch: the key written at revision {written} differs between this"
                        f" cluster and {member.endpoint} at revision {revision}"
                    )
            self._pages.advance(own)
            self._revision = min(self._revision or revision, revision)
            self.busy_s += busy_s
        return self._revision


class PeriodicVerifier:
    """The leader's job that verifies the copy again and again."""

    def __init__(self, context: StandbyContext, monitor: RemoteMonitor) -> None:
        self._context = context
        self._monitor = monitor
        self._verifier = Verifier(context)
        self._pause_s = 0.0
        self._breaker = CircuitBreaker(context.environment.now, first_s=1, max_s=300)

    async def run(self) -> None:
        """Waits until a verification is due, and commits its result. Raises like `Verifier.run`."""
        context = self._context
        pause_s = self._pause_s
        self._pause_s = 0.0
        await asyncio.sleep(pause_s)
        state = context.state()
        source = await self._monitor.observe(with_auth=False)
        with self._breaker.attempt():
            await context.update(state, verification=await self._verifier.run(source))
        self._pause_s = max(
            context.config.standby_verify_interval, self._verifier.busy_s / _MAX_BUSY_FRACTION
        )
        self._verifier = Verifier(context)
