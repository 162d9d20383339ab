"""Watches all keys of the source, and proposes the events to this cluster's Raft log."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import Final, NamedTuple

from rusd.client import methods
from rusd.mvcc.encoding import REVISION_STRUCT
from rusd.mvcc.tombstone_blocks import scan_events
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.pb.kv_pb2 import Event
from rusd.standby.context import StandbyContext
from rusd.standby.errors import HistoryConflictError, StandbyError
from rusd.standby.monitor import RemoteMonitor
from rusd.standby.remote import RemoteMember

REVOKED_LEASE_TTL_S: Final = 60
"""The TTL for the copy of a lease that is already revoked, but that older events still name."""

_MAX_BATCH_EVENTS: Final = 1000
_MAX_BATCH_BYTES: Final = 2 << 20
"""The limits of one proposal. A single revision may exceed them, because it is atomic."""
_MAX_REVISION_BYTES: Final = 32 << 20
"""A larger revision does not fit a log entry, and is copied by seeding."""
_MAX_BUFFERED_BYTES: Final = 32 << 20
"""Above this size of events that wait for their proposal, the watch is not read."""
_STALL_TIMEOUT_S: Final = 10.0
"""How long a watch may be silent, although the source has newer revisions, before it is
reopened.
"""
_COMPARED_EVENTS: Final = 100
"""How many events of the last copied revision are compared when a watch opens."""

_SEGMENT_REVISIONS: Final = 999
"""etcd sends a watch that is behind 1,000 revisions every 100 ms, and blocks its own writes while
it reads the whole backlog for that. A single watch would never catch up with a busier etcd. So a
backlog is read in segments, with one watch each. One of the 1,000 is the overlap with the previous.
"""
_MAX_SEGMENTS: Final = 8
_MAX_SEGMENT_BYTES: Final = 8 << 20

_REVISION_OF_EVENT: Final = attrgetter("kv.mod_revision")


class _SeedRequiredError(Exception):
    """The watch cannot deliver the next revision."""


class _Revision(NamedTuple):
    number: int
    events: list[Event]
    size: int
    """The bytes in `events`."""


async def _watch(
    member: RemoteMember, after: int, consume: Callable[[_Revision], Awaitable[bool]]
) -> None:
    """Passes the source's revision `after`, of which events may be missing, and the later ones to
    `consume`, for as long as that returns True.

    That first revision shows whether the history is the same, and etcd before 3.5.16 drops the
    deletes of a first revision that is the compacted one. Raises _SeedRequiredError and
    `EXPECTED_ERRORS`.
    """
    stream = await member.open(methods.WATCH.path)
    create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=after, fragment=True)
    events: list[Event] = []
    number = size = 0
    try:
        stream.send(rpc.WatchRequest(create_request=create).SerializeToString())
        while (message := await stream.receive()) is not None:
            response = rpc.WatchResponse.FromString(message)
            if response.compact_revision:
                raise _SeedRequiredError(
                    f"the source has compacted revision {response.compact_revision}, and this copy"
                    f" is at {max(number, after)}"
                )
            if response.canceled:
                member.discard_token()
                raise StandbyError(f"the source canceled the watch: {response.cancel_reason}")
            for revision, group in groupby(response.events, _REVISION_OF_EVENT):
                if events and revision != number:
                    if not await consume(_Revision(number, events, size)):
                        return
                    events, size = [], 0
                number, received = revision, list(group)
                events += received
                size += sum(map(Event.ByteSize, received))
                if size > _MAX_REVISION_BYTES:
                    if number > after:
                        raise _SeedRequiredError(f"revision {number} is too large for a log entry")
                    del events[_COMPARED_EVENTS:]
            # Only a fragment may end within a revision.
            if events and not response.fragment:
                if not await consume(_Revision(number, events, size)):
                    return
                events, size = [], 0
    finally:
        stream.cancel()
    raise StandbyError("the source closed the watch")


async def _read_segment(member: RemoteMember, after: int, last: int) -> list[_Revision]:
    """Returns the revisions of `_watch` up to revision `last`, or up to `_MAX_SEGMENT_BYTES`."""
    segment: list[_Revision] = []
    size = 0

    async def collect(revision: _Revision) -> bool:
        nonlocal size
        segment.append(revision)
        size += revision.size
        return revision.number < last and size <= _MAX_SEGMENT_BYTES

    await _watch(member, after, collect)
    return segment


class EventFollower:
    """Copies the source's events from this cluster's revision on, until the first failure."""

    def __init__(self, context: StandbyContext, monitor: RemoteMonitor) -> None:
        self._context, self._monitor, self._state = context, monitor, context.state()
        self._position = context.keyspace.revision
        """The last revision that was received."""
        bounds = (REVISION_STRUCT.pack(each, 0) for each in (self._position, self._position + 1))
        rows = islice(scan_events(context.keyspace.backend.events, *bounds), _COMPARED_EVENTS)
        self._last_events = [Event.FromString(value[REVISION_STRUCT.size :]) for _, value in rows]
        """The events of that revision; at least the first `_COMPARED_EVENTS`."""
        self._uses_segments = False
        self._buffer: deque[_Revision] = deque()
        """The revisions that wait for their proposal."""
        self._buffered_bytes = 0
        self._has_events, self._has_room = asyncio.Event(), asyncio.Event()

    async def run(self) -> None:
        """Follows until a watch fails, or starts a seeding if it has fallen behind a compaction.

        Raises HistoryConflictError and the other `EXPECTED_ERRORS`.
        """
        source = await self._monitor.observe(with_auth=False)
        self._uses_segments = source.state is None  # rusd does not pace a watch
        tasks = [
            asyncio.create_task(each)
            for each in (self._receive(source.member), self._propose(source.member))
        ]
        try:
            await asyncio.gather(*tasks)
        except _SeedRequiredError as reason:
            self._context.log.warn("copying a new snapshot of the source", reason=str(reason))
            if (state := self._context.state()).session == self._state.session:
                await self._context.transition(state, pb.SEEDING, reason=str(reason))
        finally:
            for task in tasks:
                task.cancel()

    async def _receive(self, member: RemoteMember) -> None:
        async def add_until_behind(revision: _Revision) -> bool:
            await self._add(revision)
            return not self._backlog()

        while True:
            while backlog := self._backlog():
                await self._receive_segments(member, backlog)
                await self._monitor.observe(with_auth=False)
            await _watch(member, self._position, add_until_behind)

    def _backlog(self) -> int:
        """Returns the number of revisions to read in segments; 0 if one watch will do."""
        source = self._monitor.latest
        backlog = source.revision - self._position if source and self._uses_segments else 0
        return backlog if backlog > _SEGMENT_REVISIONS else 0

    async def _receive_segments(self, member: RemoteMember, backlog: int) -> None:
        end = self._position + backlog
        starts = range(self._position, end, _SEGMENT_REVISIONS)[:_MAX_SEGMENTS]
        reads = [
            asyncio.create_task(_read_segment(member, after, min(after + _SEGMENT_REVISIONS, end)))
            for after in starts
        ]
        try:
            for after, read in zip(starts, reads, strict=True):
                if self._position < after:
                    self._uses_segments = False  # such large values are limited by the network
                    return
                for revision in await read:
                    await self._add(revision)
        finally:
            for read in reads:
                if not read.cancel() and not read.cancelled():
                    read.exception()  # marks it as handled

    async def _add(self, revision: _Revision) -> None:
        if revision.number == self._position:
            self._check_last_revision(revision.events)
            return
        self._position, self._last_events = revision.number, revision.events
        self._buffer.append(revision)
        self._buffered_bytes += revision.size
        self._has_events.set()
        while self._buffered_bytes > _MAX_BUFFERED_BYTES:
            self._has_room.clear()
            await self._has_room.wait()

    def _check_last_revision(self, events: list[Event]) -> None:
        """Raises HistoryConflictError unless the source's `events` at the last received revision
        are the same as before.
        """
        own, theirs = self._last_events[:_COMPARED_EVENTS], events[:_COMPARED_EVENTS]
        # A compaction at this revision may have removed the deletes on one side.
        is_own_complete = self._context.keyspace.compacted_revision < self._position
        if not (is_own_complete and any(event.type == Event.DELETE for event in theirs)):
            own, theirs = _puts(own), _puts(theirs)
        # It may also have changed how many puts are among the first events.
        if max(len(events), len(self._last_events)) >= _COMPARED_EVENTS:
            own, theirs = own[: len(theirs)], theirs[: len(own)]
        if own != theirs:
            raise HistoryConflictError(
                f"the source was restored or replaced: its revision {self._position} differs from"
                " this copy's"
            )

    async def _propose(self, member: RemoteMember) -> None:
        context = self._context
        while True:
            if not self._buffer:
                await self._wait_for_events()
            if rpc.NOSPACE in context.applier.alarms:
                raise StandbyError(
                    "this cluster has a NOSPACE alarm; raise --quota-backend-bytes, or compact the"
                    " source"
                )
            events = self._take_batch()
            batch = pb.Events(events=events, lease_ttls=await self._lease_ttls(member, events))
            await context.update(self._state, events=batch)

    async def _wait_for_events(self) -> None:
        self._has_events.clear()
        while not self._buffer:
            was_behind = self._monitor.lag_revisions > 0
            try:
                async with asyncio.timeout(_STALL_TIMEOUT_S):
                    await self._has_events.wait()
            except TimeoutError:
                if was_behind and self._monitor.lag_revisions and not self._buffer:
                    raise StandbyError("the watch on the source has stalled") from None

    def _take_batch(self) -> list[Event]:
        events: list[Event] = []
        size = 0
        while self._buffer:
            _, following, following_size = self._buffer[0]
            if events and (
                len(events) + len(following) > _MAX_BATCH_EVENTS
                or size + following_size > _MAX_BATCH_BYTES
            ):
                break
            self._buffer.popleft()
            events += following
            size += following_size
        self._buffered_bytes -= size
        self._has_room.set()
        return events

    async def _lease_ttls(self, member: RemoteMember, events: list[Event]) -> dict[int, int]:
        """Returns the TTL of each lease that `events` name. A watch does not carry grants."""
        lessor = self._context.applier.lessor
        named = {event.kv.lease for event in events} - {0}
        ttls = {lease: lessor.get(lease).ttl for lease in named if lease in lessor}
        unknown = named - ttls.keys()
        found = await member.describe_leases(unknown)
        return ttls | {
            lease: found[lease].grantedTTL if lease in found else REVOKED_LEASE_TTL_S
            for lease in unknown
        }


def _puts(events: Sequence[Event]) -> list[Event]:
    return [event for event in events if event.type == Event.PUT]
