"""Copies a snapshot of the source: at first, and after falling behind a compaction.

The difference between the snapshot and the keyspace is staged in the replicated state, and merged
only once it is complete. So after any failure, the cluster has the whole old copy or can finish the
new one without the source.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from functools import partial
from pathlib import Path
from typing import Final

from rusd.backup import schema
from rusd.backup.reader import BackupReader
from rusd.extensions.standby.certificates import copy_certificates
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.errors import HistoryConflictError
from rusd.extensions.standby.metadata import copy_quotas
from rusd.extensions.standby.monitor import RemoteMonitor, check_seedable
from rusd.extensions.standby.remote import Observation
from rusd.extensions.standby.snapshots import (
    previous_copy_path,
    read_auth,
    save_previous_copy,
    source_snapshot,
)
from rusd.mvcc.store.encoding import REVISION_STRUCT, U64
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb import standby_pb2 as pb
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.runtime.steps import batched

_MAX_CHUNK_BYTES: Final = 1 << 20
_FIRST_INFERRED_SUB_REVISION: Final = 1 << 31
"""Where the sub-revisions of inferred deletes start, beyond those of any real transaction."""


async def stage_snapshot(context: StandbyContext, monitor: RemoteMonitor) -> None:
    """Stages the source's snapshot, and moves the cluster from SEEDING to INSTALLING.

    Raises HistoryConflictError if the snapshot does not continue this cluster's copy, and the other
    `EXPECTED_ERRORS`.
    """
    state = context.state()
    if state.seed.staged_chunks:
        # An earlier attempt has stored part of another snapshot in the replicated state. Entering
        # the SEEDING phase again discards that part, and this job then starts over.
        await context.transition(state, pb.SEEDING, reason=state.reason)
        return
    source = await monitor.observe()
    check_seedable(context.config, state, source)
    # Copy the prefix quotas before the data, because the standby may be promoted as soon as the
    # snapshot is installed.
    await copy_quotas(context, state, source)
    await copy_certificates(context, source)
    path = previous_copy_path(context)
    with context.snapshot_breaker.attempt():
        async with monitor.stream_connection(source.member.endpoint) as source:
            await _stage(context, state, source, path)


async def _stage(context: StandbyContext, state: pb.State, source: Observation, path: Path) -> None:
    """Implements `stage_snapshot`. `path` is where to save the previous copy."""
    keyspace = context.keyspace
    context.log.info("downloading a snapshot of the source", endpoint=source.member.endpoint)
    async with source_snapshot(context, source.member) as snapshot:
        compacted = await context.run_in_thread(partial(_compacted_revision, snapshot))
        deleted: list[bytes] = []
        if state.has_copy:
            context.activity = "comparing the snapshot with the previous copy"
            deleted = await _find_deleted_keys(context, snapshot, compacted)
            await save_previous_copy(context, path)
            context.log.info("saved the previous copy", path=str(path), revision=keyspace.revision)
        stager = _Stager(context, state)
        await stager.stage(pb.Chunk(auth=await context.run_in_thread(partial(read_auth, snapshot))))
        leases = await context.run_in_thread(lambda: [(x.ID, x.TTL) for x in snapshot.leases()])
        for first in range(0, len(leases), context.seed_limits.max_chunk_items):
            ttls = dict(leases[first : first + context.seed_limits.max_chunk_items])
            await stager.stage(pb.Chunk(leases=pb.Leases(ttls=ttls)))
        # `deleted` has the local keys whose deletes the source has compacted, so the true revisions
        # of those deletes are unknown. Record them at the next local revision, which is compacted
        # anyway once the snapshot is installed.
        copied = keyspace.revision
        await stager.add_records(
            pb.Record(
                revision=REVISION_STRUCT.pack(copied + 1, sub),
                is_tombstone=True,
                kv=KeyValue(key=key),
            )
            for sub, key in enumerate(deleted, _FIRST_INFERRED_SUB_REVISION)
        )
        # The snapshot is at least at the revision that was observed before the download, even if
        # compaction has left no record of that revision.
        revision = max(source.revision, compacted)
        async for records in _read_records(context, snapshot):
            revision = max(revision, _revision_of(records[-1]))
            await stager.add_records(x for x in records if x.kv.key and _revision_of(x) > copied)
            context.activity = f"staging the snapshot: revision {_revision_of(records[-1])}"
        await stager.flush()
    await context.transition(
        state,
        pb.INSTALLING,
        remote=source.identify(state.remote),
        seed=pb.Seed(revision=revision, compacted_revision=compacted, staged_chunks=stager.count),
        verification=pb.Verification(raft_index=source.raft_index),
    )


async def install_snapshot(context: StandbyContext) -> None:
    """Merges the staged snapshot, and moves the cluster from INSTALLING to FOLLOWING.

    Raises StandbyError.
    """
    state = context.state()
    for number in range(state.seed.installed_chunks, state.seed.staged_chunks):
        await context.update(state, install=number)
    await context.transition(state, pb.FOLLOWING, has_copy=True)


class _Stager:
    """Groups records into chunks, and stages those in order."""

    def __init__(self, context: StandbyContext, state: pb.State) -> None:
        self._context = context
        self._state = state
        self.count = 0
        """The number of staged chunks."""
        self._records: list[pb.Record] = []
        self._size = 0

    async def stage(self, chunk: pb.Chunk) -> None:
        staged = pb.StagedChunk(number=self.count, data=chunk.SerializeToString())
        await self._context.update(self._state, stage=staged)
        self.count += 1

    async def add_records(self, records: Iterable[pb.Record]) -> None:
        for record in records:
            self._records.append(record)
            self._size += record.ByteSize()
            if (
                len(self._records) >= self._context.seed_limits.max_chunk_items
                or self._size >= _MAX_CHUNK_BYTES
            ):
                await self.flush()

    async def flush(self) -> None:
        records = self._records
        self._records = []
        self._size = 0
        if records:
            await self.stage(pb.Chunk(records=records))


def _revision_of(record: pb.Record) -> int:
    revision: int = U64.unpack_from(record.revision)[0]
    return revision


def _compacted_revision(snapshot: BackupReader) -> int:
    meta = snapshot.meta()
    names = (schema.SCHEDULED_COMPACTION, schema.FINISHED_COMPACTION)
    return max((schema.unpack_revision(meta[x]).main for x in names if x in meta), default=-1)


async def _read_records(
    context: StandbyContext, snapshot: BackupReader
) -> AsyncIterator[list[pb.Record]]:
    """Yields the snapshot's records in revision order, a few hundred at a time."""
    batches = snapshot.records(lambda _: None)

    def read_batch() -> list[pb.Record]:
        if (batch := next(batches, None)) is None:
            return []
        return [
            pb.Record(revision=revision, is_tombstone=is_tombstone, kv=kv)
            for revision, is_tombstone, kv in zip(
                batch.revisions, batch.are_tombstones, batch.parse(), strict=True
            )
        ]

    while records := await context.run_in_thread(read_batch):
        yield records


async def _find_deleted_keys(
    context: StandbyContext, snapshot: BackupReader, compacted: int
) -> list[bytes]:
    """Returns this copy's keys whose deletes the source has compacted.

    Raises HistoryConflictError if what remains of the source's history contradicts this copy.
    """
    keyspace = context.keyspace
    copied = keyspace.revision
    known: set[bytes] = set()
    differing: dict[bytes, int] = {}
    """The keys whose last record up to this copy's revision is not their current version here, each
    with that record's revision.
    """
    async for records in _read_records(context, snapshot):
        for record in records:
            key = record.kv.key
            revision = _revision_of(record)
            if not key:
                if revision > copied:
                    raise _conflict(f"its revision was bumped to {revision}")
                continue
            if revision <= copied:
                differing[key] = revision
                if _is_current(keyspace, record):
                    del differing[key]
            elif not _continues_copy(keyspace, record):
                raise _conflict(f"the key written at revision {revision} has another origin")
            if revision <= max(copied, compacted):
                known.add(key)
    if differing:
        raise _conflict(f"the key written at revision {min(differing.values())} differs")
    deleted: list[bytes] = []
    live = keyspace.live_keys(b"", None)
    for keys in batched(live, 10 * context.seed_limits.max_chunk_items):
        deleted += [key for key in keys if key not in known]
        await asyncio.sleep(0)
    if deleted and compacted <= copied:
        raise _conflict(f"it lacks {len(deleted)} of this copy's keys at revision {copied}")
    return deleted


def _is_current(keyspace: Keyspace, record: pb.Record) -> bool:
    """Returns whether a record is its key's current state in the keyspace."""
    stored = keyspace.get(record.kv.key)
    if stored is None or record.is_tombstone:
        return stored is None and record.is_tombstone
    return Event.FromString(stored).kv == record.kv


def _continues_copy(keyspace: Keyspace, record: pb.Record) -> bool:
    """Returns whether a record after the keyspace's revision can follow its key's current state."""
    kv = record.kv
    if record.is_tombstone or kv.create_revision > keyspace.revision:
        return True
    own = keyspace.meta(kv.key)
    return (
        own is not None and own.create_revision == kv.create_revision and own.version < kv.version
    )


def _conflict(difference: str) -> HistoryConflictError:
    return HistoryConflictError(f"the source was restored or replaced: {difference}")
