"""Watches all keys of the source, and proposes the events to this cluster's Raft log."""

import asyncio
from collections import deque
from collections.abc import Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Final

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

if TYPE_CHECKING:
    from rusd.client.runtime import StreamingCall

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

_REVISION_OF_EVENT: Final = attrgetter("kv.mod_revision")


class _SeedRequiredError(Exception):
    """The watch cannot deliver the next revision."""


class EventFollower:
    """One watch on the source, from this cluster's revision on."""

    def __init__(self, context: StandbyContext, monitor: RemoteMonitor) -> None:
        self._context, self._monitor, self._state = context, monitor, context.state()
        self._start = context.keyspace.revision
        self._buffer: deque[tuple[list[Event], int]] = deque()
        """The complete revisions that wait for their proposal, each with its size in bytes."""
        self._buffered_bytes = 0
        self._has_events, self._has_room = asyncio.Event(), asyncio.Event()

    async def run(self) -> None:
        """Follows until the watch fails, or starts a seeding if it has fallen behind a compaction.

        Raises HistoryConflictError and the other `EXPECTED_ERRORS`.
        """
        member = (await self._monitor.observe(with_auth=False)).member
        stream = await member.open(methods.WATCH.path)
        # The watch starts one revision early. That revision shows whether the history is the same,
        # and etcd before 3.5.16 drops the deletes of a first revision that is the compacted one.
        create = rpc.WatchCreateRequest(
            key=b"\0", range_end=b"\0", start_revision=self._start, fragment=True
        )
        stream.send(rpc.WatchRequest(create_request=create).SerializeToString())
        tasks = [
            asyncio.create_task(each)
            for each in (self._receive(member, stream), self._propose(member))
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
            stream.cancel()

    async def _receive(self, member: RemoteMember, stream: "StreamingCall") -> None:
        incomplete: list[Event] = []
        incomplete_bytes = 0
        while (message := await stream.receive()) is not None:
            response = rpc.WatchResponse.FromString(message)
            if response.compact_revision:
                raise _SeedRequiredError(
                    f"the source has compacted revision {response.compact_revision}, and this copy"
                    f" is at {self._context.keyspace.revision}"
                )
            if response.canceled:
                member.discard_token()
                raise StandbyError(f"the source canceled the watch: {response.cancel_reason}")
            for revision, group in groupby(response.events, _REVISION_OF_EVENT):
                if incomplete and revision != incomplete[0].kv.mod_revision:
                    self._add_revision(incomplete, incomplete_bytes)
                    incomplete, incomplete_bytes = [], 0
                events = list(group)
                incomplete += events
                incomplete_bytes += sum(map(Event.ByteSize, events))
                if incomplete_bytes > _MAX_REVISION_BYTES:
                    if revision > self._start:
                        raise _SeedRequiredError(
                            f"revision {revision} is too large for a log entry"
                        )
                    del incomplete[_COMPARED_EVENTS:]
            # Only a fragment may end within a revision.
            if incomplete and not response.fragment:
                self._add_revision(incomplete, incomplete_bytes)
                incomplete, incomplete_bytes = [], 0
            while self._buffered_bytes > _MAX_BUFFERED_BYTES:
                self._has_room.clear()
                await self._has_room.wait()
        raise StandbyError("the source closed the watch")

    def _add_revision(self, events: list[Event], size: int) -> None:
        if events[0].kv.mod_revision == self._start:
            self._check_last_revision(events)
            return
        self._buffer.append((events, size))
        self._buffered_bytes += size
        self._has_events.set()

    def _check_last_revision(self, events: Sequence[Event]) -> None:
        """Raises HistoryConflictError unless the source's `events` at the last copied revision are
        the same as this cluster's.
        """
        bounds = (REVISION_STRUCT.pack(each, 0) for each in (self._start, self._start + 1))
        stored = scan_events(self._context.keyspace.backend.events, *bounds)
        rows = list(islice(stored, _COMPARED_EVENTS))
        own = _puts([Event.FromString(value[REVISION_STRUCT.size :]) for _, value in rows])
        theirs = _puts(events[:_COMPARED_EVENTS])
        # Only puts are compared, because a compaction at this revision may have removed deletes.
        # It may also have changed how many puts are among the first events.
        if len(events) >= _COMPARED_EVENTS or len(rows) == _COMPARED_EVENTS:
            own, theirs = own[: len(theirs)], theirs[: len(own)]
        if own != theirs:
            raise HistoryConflictError(
                f"the source was restored or replaced: its revision {self._start} differs from"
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
            following, following_size = self._buffer[0]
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
