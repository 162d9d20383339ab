"""The Watch service: creates and cancels watchers, and streams their events and progress."""

import asyncio
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from functools import partial
from heapq import nlargest
from itertools import chain, islice
from typing import Final

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.api.authenticator import Authenticator, StreamIdentity
from rusd.api.http.encode import conversion_bytes
from rusd.api.memory_pool import MemoryPool
from rusd.api.method_permissions import Access
from rusd.api.rpc import Audit, Rpc, Streaming
from rusd.auth.errors import AuthError, PermissionDeniedError
from rusd.auth.simple_tokens import CONSOLE_PREFIX
from rusd.mvcc.store.encoding import signed_varint
from rusd.mvcc.store.errors import BackendError, CorruptBackendError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.watch.hub import Watcher, WatchHub
from rusd.mvcc.watch.watch_events import EventChunk, WatchFilter, split_into_fragments
from rusd.node.response_header import ResponseHeaderEncoder
from rusd.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from rusd.runtime.log.throttle import LogThrottle
from rusd.statemachine.authorizer import READ
from rusd.wire.grpc import Status
from rusd.wire.limits import STREAM_OVERHEAD_BYTES
from rusd.wire.memory_budget import UNRESERVED_BYTES, MemoryUnavailableError, Reservation
from rusd.wire.refusals import Limit
from rusd.wire.service import ServerStream

_NO_WATCH_ID: Final = -1
"""The watch ID in responses that are not for one particular watcher."""

_PROGRESS_BATCH_WATCHERS: Final = 500
"""How many watchers are checked for a progress notification per event loop iteration. That many
take about 2 ms.
"""
_MAX_STREAMS_ENDED_AT_ONCE: Final = 200
_FRAGMENT_FIELD: Final = b"\x38\x01"
_EMPTY_RANGE_REASON: Final = "mvcc: watcher range is empty"
_WATCHER_BYTES: Final = 600
"""The approximate memory of a watcher, without its keys."""
_RANGE_BYTES: Final = 800
"""The approximate memory of a range in the hub's index, which all its watchers share."""
_TOO_LARGE_REASON: Final = (
    "rusd: the previous values of one revision are too large for this member's memory; list the"
    " keys again, or watch without prev_kv"
)
_DUPLICATE_ID_REASON: Final = "mvcc: duplicate watch ID provided on the WatchStream"


class WatchService:
    """Implements `etcdserverpb.Watch`, and sends periodic progress notifications."""

    def __init__(
        self,
        keyspace: Keyspace,
        hub: WatchHub,
        headers: ResponseHeaderEncoder,
        max_response_bytes: int,
        progress_interval: float,
        authenticator: Authenticator,
        pool: MemoryPool,
        throttle: LogThrottle,
    ) -> None:
        """`max_response_bytes` is the size above which responses are split for watchers that set
        `fragment`. `progress_interval` is the time between progress notifications, in seconds.
        """
        self.keyspace = keyspace
        self.hub = hub
        self.headers = headers
        self.max_response_bytes = max_response_bytes
        self.authenticator = authenticator
        self.memory = pool.transfers
        self._pool = pool
        self.throttle = throttle
        self.watcher_bytes = 0
        """The memory of all watchers, without that of their ranges."""
        self.streams: set[WatchStream] = set()
        authenticator.store.on_permissions_changed.append(self._recheck_permissions)
        authenticator.store.on_user_invalidated.append(self._on_tokens_revoked)
        authenticator.store.on_logout.append(
            partial(self._on_tokens_revoked, prefix=CONSOLE_PREFIX)
        )
        self._progress_interval_s = progress_interval
        self._loop = asyncio.get_running_loop()
        self._loop.call_later(progress_interval, self._notify_progress)

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        return [
            Rpc(
                "/etcdserverpb.Watch/Watch",
                Streaming(self._open_stream),
                Access.PER_REQUEST,
                Audit.DENIALS,
                "watch",
            )
        ]

    def stop(self) -> None:
        """Ends all streams at shutdown, so that their clients reconnect."""
        self.end_streams(errors.STOPPED)

    def end_streams(self, status: Status) -> None:
        """Ends all streams with `status`."""
        for stream in list(self.streams):
            stream.stop(status)

    def enforce_memory_limit(self) -> None:
        """Ends the streams of the heaviest connections while watchers exceed their memory. Call it
        after they have changed, and after stored data has grown.
        """
        used = self.watcher_bytes + self.hub.range_count * _RANGE_BYTES
        # `rebalance` records `used`, and returns how much memory watchers may use. Watchers share a
        # memory pool with the budget for requests and responses. Each stream's fixed overhead
        # counts against that budget, so it is not part of `used`. Still add the overhead when
        # checking the limit, so that watchers leave the budget enough room for their streams.
        excess = used + len(self.streams) * STREAM_OVERHEAD_BYTES - self._pool.rebalance(used)
        if excess > 0 and self.watcher_bytes and not self.hub.is_purging:
            for stream in _streams_of_heaviest_connection(self.streams):
                stream.stop(errors.TOO_MANY_WATCHERS)

    def _open_stream(self, stream: ServerStream) -> "WatchStream":
        opened = WatchStream(self, stream)
        self.streams.add(opened)
        return opened

    def _recheck_permissions(self, users: Container[str]) -> None:
        """Cancels the watchers whose users have lost read permission, after a change to the auth
        store. etcd lets such watchers continue.
        """
        for stream in list(self.streams):
            stream.recheck_permissions(users)

    def _on_tokens_revoked(self, user: str, prefix: str = "") -> None:
        """Ends the streams of a user whose tokens that begin with `prefix` were revoked."""
        for stream in list(self.streams):
            stream.on_tokens_revoked(user, prefix)

    def _notify_progress(self) -> None:
        self._loop.call_later(self._progress_interval_s, self._notify_progress)
        streams = list(self.streams)
        self._send_progress_batch(chain.from_iterable(map(WatchStream.notify_progress, streams)))

    def _send_progress_batch(self, watchers: Iterator[None]) -> None:
        """Sends one batch of progress notifications, and schedules the next if any remain."""
        if sum(1 for _ in islice(watchers, _PROGRESS_BATCH_WATCHERS)) == _PROGRESS_BATCH_WATCHERS:
            self._loop.call_soon(self._send_progress_batch, watchers)


class WatchStream:
    """The handler of one Watch stream, which may carry any number of watchers."""

    def __init__(self, service: WatchService, stream: ServerStream) -> None:
        self._service = service
        self._stream = stream
        self._keyspace = service.keyspace
        self._hub = service.hub
        self._headers = service.headers
        self._user = StreamIdentity(service.authenticator, stream)
        self._auth_store = service.authenticator.store
        self._watchers_by_id: dict[int, Watcher] = {}
        self._memory = service.memory
        self._reservation: Reservation | None = None
        """The memory for a large chunk of events, from when it is requested until it is used."""
        self.watcher_bytes = 0
        self._next_watch_id = 0
        self._progress_requests: list[int] = []
        """The keyspace revisions at the oldest and the newest pending progress request. Waiting
        only for the newest would starve a client that asks faster than events are delivered.
        """
        self._last_created_at_revision = 0
        self._future_start_revisions: dict[int, int] = {}
        """Maps watch ID to start revision, for watchers that start at a revision this member had
        not reached when last checked. They must not get progress notifications yet.
        """

    @property
    def client(self) -> tuple[str, str]:
        """The client's address with port, and its user name. Each is empty if unknown."""
        return self._stream.connection.remote, self._user.user_name

    @property
    def watchers(self) -> list[Watcher]:
        return list(self._watchers_by_id.values())

    # --- `StreamHandler`, called by the client's connection ----------------------------------

    def message(self, data: bytes) -> None:
        try:
            request = WatchRequest.FromString(data)
        except DecodeError:
            self._remove_all_watchers()
            self._stream.finish(errors.MALFORMED_REQUEST)
            return
        match request.WhichOneof("request_union"):
            case "create_request":
                self._create_watcher(request.create_request)
            case "cancel_request":
                self._cancel_watcher(request.cancel_request.watch_id)
            case "progress_request":
                if not self._auth_store.enabled or self._user.user_name:
                    self._progress_requests[1:] = [self._keyspace.revision]
                    self._respond_to_progress_request()

    def stop(self, status: Status) -> None:
        """Removes all watchers, and ends the stream with `status`."""
        self._remove_all_watchers()
        self._stream.finish(status)

    def half_closed(self) -> None:
        """Does nothing: as in etcd, watchers continue after the client stops sending."""

    def closed(self) -> None:
        self._remove_all_watchers()

    def writable(self) -> None:
        self._hub.on_writable(self)

    def _remove_all_watchers(self) -> None:
        self._progress_requests = []
        self._release_reservation()
        self._service.streams.discard(self)
        watchers = self._watchers_by_id
        self._watchers_by_id = {}
        if watchers:
            self._charge(-self.watcher_bytes)
            self._hub.remove_all(self, watchers.values())

    def _create_watcher(self, request: WatchCreateRequest) -> None:
        key = request.key or b"\x00"
        end: bytes | None = request.range_end
        if not end:
            end = key + b"\x00"
        elif end == b"\x00":
            end = None
        reason = ""
        if request.start_revision < 0:
            reason = errors.COMPACTED.message
        elif self._auth_store.enabled and (
            permission_error := self._permission_error(key, request.range_end)
        ):
            reason = permission_error
        elif end is not None and end <= key:
            reason = _EMPTY_RANGE_REASON
        elif request.watch_id and request.watch_id in self._watchers_by_id:
            reason = _DUPLICATE_ID_REASON
        if reason:
            self._respond(
                WatchResponse(
                    watch_id=_NO_WATCH_ID, created=True, canceled=True, cancel_reason=reason
                )
            )
            return
        watcher = Watcher(
            self._allocate_watch_id(request.watch_id),
            WatchFilter(
                key,
                end,
                WatchCreateRequest.NOPUT not in request.filters,
                WatchCreateRequest.NODELETE not in request.filters,
                request.prev_kv,
            ),
            request.start_revision or self._keyspace.revision + 1,
            self,
            request.fragment,
            request.progress_notify,
        )
        self._watchers_by_id[watcher.id] = watcher
        if request.start_revision > self._hub.synced_revision:
            self._future_start_revisions[watcher.id] = request.start_revision
        self._last_created_at_revision = self._keyspace.revision
        self._respond(WatchResponse(watch_id=watcher.id, created=True))
        self._hub.add(watcher)
        self._charge(_watcher_bytes(watcher))
        self._service.enforce_memory_limit()

    def _charge(self, size: int) -> None:
        self.watcher_bytes += size
        self._service.watcher_bytes += size

    def _permission_error(self, key: bytes, range_end: bytes) -> str:
        """Returns the cancel reason if the stream's user may not watch a range, and
        otherwise "".
        """
        try:
            self._auth_store.check(self._user.identify_request(), READ, key, range_end)
        except AuthError as error:
            self._user.report_denial(error, WatchCreateRequest(key=key, range_end=range_end))
            return _cancel_reason(error)
        return ""

    def _allocate_watch_id(self, requested_id: int) -> int:
        if requested_id:
            return requested_id
        while self._next_watch_id in self._watchers_by_id:
            self._next_watch_id += 1
        self._next_watch_id += 1
        return self._next_watch_id - 1

    def _cancel_watcher(self, watch_id: int, reason: str = "") -> None:
        watcher = self._watchers_by_id.pop(watch_id, None)
        if watcher is None:
            return
        self._release(watcher)
        self._respond(WatchResponse(watch_id=watch_id, canceled=True, cancel_reason=reason))
        # Send the cancel response before removing the watcher from the hub. Removing a lagging
        # watcher can trigger a progress response for the whole stream. If that came first, the
        # client would conclude that this watcher has received events that it never got.
        self._hub.remove(watcher)

    def _release(self, watcher: Watcher) -> None:
        self._future_start_revisions.pop(watcher.id, None)
        self._charge(-_watcher_bytes(watcher))

    # --- called after a change to the auth store ---------------------------------------------

    def recheck_permissions(self, users: Container[str]) -> None:
        """Cancels the watchers whose ranges the stream's user may no longer read, if that is one of
        `users`. Clients treat the cancellation as permanent.

        If the token is invalid instead, the whole stream is ended, so that the client logs in again
        and resumes.
        """
        if not (self._auth_store.enabled and self._watchers_by_id and self._user.may_be_in(users)):
            return
        try:
            identity = self._user.identity()
            for watcher in list(self._watchers_by_id.values()):
                event_filter = watcher.event_filter
                end = b"\x00" if event_filter.end is None else event_filter.end
                try:
                    self._auth_store.check(identity, READ, event_filter.start, end)
                except PermissionDeniedError as error:
                    self._cancel_watcher(watcher.id, _cancel_reason(error))
        except AuthError:
            self.stop(errors.LOGIN_EXPIRED)

    def on_tokens_revoked(self, user: str, prefix: str) -> None:
        """Ends the stream if it authenticated with a token of `user` that begins with `prefix`."""
        if self._user.user_name == user and self._user.has_token(prefix):
            self.stop(errors.LOGIN_EXPIRED)

    # --- `WatchSink`, called by the watch hub to deliver events ------------------------------

    @property
    def congested(self) -> bool:
        """Whether the client has too much unread data to be sent more."""
        if not self._stream.congested:
            return False
        if not self.awaits_memory:
            # The stream is not waiting for memory, but may already have reserved some for its next
            # events. Those cannot be sent now, so release the reservation. Otherwise a client that
            # never reads would keep that memory from other clients indefinitely.
            self._release_reservation()
        return True

    @property
    def awaits_memory(self) -> bool:
        """Whether a large chunk of events waits in the memory budget."""
        return self._reservation is not None and self._reservation.waiter is not None

    def accepts(self, chunk: EventChunk, /) -> bool:
        """Returns whether `chunk` may be sent now. Like a response, it needs room in the memory
        budget only if it is large.
        """
        events = chunk.events
        return not self.congested and (len(events) <= UNRESERVED_BYTES or self._has_memory(events))

    def _has_memory(self, events: bytes) -> bool:
        """Returns whether `events` fit the budget. If not, `writable` is called later."""
        if self.awaits_memory:
            return False
        size = conversion_bytes(events) if self._stream.head.is_json else len(events)
        if self._reservation is None:
            remote, user = self.client
            self._reservation = Reservation(self._memory, (user, remote))
        try:
            self._reservation.take(size)
        except MemoryUnavailableError:
            self._reservation.wait(self.writable)
            return False
        # The reservation has shown that the events fit in the memory budget, and is not needed any
        # more. The caller sends them next, and the budget then counts them as part of the
        # connection's buffers.
        self._release_reservation()
        return True

    def _release_reservation(self) -> None:
        if self._reservation is not None:
            self._reservation.release()
            self._reservation = None

    def multicast(self, watchers: list[Watcher], chunk: EventChunk, /) -> None:
        """Sends the same events to several watchers."""
        header = self._headers.encode(chunk.revision)
        starts = [header + _watch_id_field(watcher) for watcher in watchers]
        self._stream.send_with_common_suffix(starts, chunk.events)

    def deliver(self, watcher: Watcher, chunk: EventChunk, /) -> None:
        """Sends a chunk of events to one watcher, in fragments if it is too large and the watcher
        allows that.
        """
        header = self._headers.encode(chunk.revision)
        id_field = _watch_id_field(watcher)
        if watcher.fragment and len(chunk.events) > self._service.max_response_bytes:
            *parts, last = split_into_fragments(chunk.events, self._service.max_response_bytes)
            for part in parts:
                self._stream.send(header, id_field, _FRAGMENT_FIELD, part)
            self._stream.send(header, id_field, last)
        else:
            self._stream.send(header, id_field, chunk.events)

    def on_compacted(self, watcher: Watcher, revision: int, /) -> None:
        """Cancels a watcher whose next events were compacted."""
        is_new = watcher.unsynced_at is None
        cause = "it asked for old revisions" if is_new else "it fell behind"
        remote, user = self.client
        self._service.throttle.event(
            "warn",
            "compacted watcher",
            f"canceled a watcher: {cause}, and its next events have been compacted",
            remote_addr=remote,
            user=user,
            watch_id=watcher.id,
            key=watcher.event_filter.start,
            next_revision=watcher.next_revision,
            compact_revision=revision,
            current_revision=self._keyspace.revision,
        )
        del self._watchers_by_id[watcher.id]
        self._release(watcher)
        # As in etcd, the header of a response that reports a compaction has revision 0.
        response = WatchResponse(watch_id=watcher.id, canceled=True, compact_revision=revision)
        self._respond(response, revision=0)

    def on_read_error(self, watcher: Watcher, error: Exception, /) -> None:
        """Cancels a watcher whose next events are corrupt in the backend. Any other error may be
        temporary, so it ends the whole stream instead, which clients resume after an I/O error.
        """
        if isinstance(error, CorruptBackendError):
            self._on_removed(watcher, errors.CORRUPT.message)
        else:
            self.stop(errors.READ_FAILED if isinstance(error, BackendError) else errors.INTERNAL)

    def on_too_large(self, watcher: Watcher, /) -> None:
        """Cancels a watcher whose next response would not fit into memory."""
        remote = self._stream.connection.remote
        self._memory.refusals.record(Limit.RESPONSE_SIZE, remote, _TOO_LARGE_REASON)
        self._on_removed(watcher, _TOO_LARGE_REASON)

    def _on_removed(self, watcher: Watcher, reason: str) -> None:
        del self._watchers_by_id[watcher.id]
        self._release(watcher)
        self._respond(WatchResponse(watch_id=watcher.id, canceled=True, cancel_reason=reason))

    def on_caught_up(self) -> None:
        """Responds to the client's pending progress request, if any, now that the stream's watchers
        may have caught up.
        """
        if not self._hub.has_unsynced(self):
            self._release_reservation()
        self._respond_to_progress_request()

    def notify_progress(self) -> Iterator[None]:
        """Sends a progress notification to each synced watcher that has `progress_notify` set and
        got no events in the last interval. Yields after each watcher, so that the caller can work
        in batches.
        """
        self._drop_reached_start_revisions(self._hub.synced_revision)
        for watcher in list(self._watchers_by_id.values()):
            synced_revision = self._hub.synced_revision
            if (
                watcher.progress_notify
                and watcher.synced
                and not watcher.sent_since_progress
                and watcher.next_revision <= synced_revision + 1
                and watcher.id not in self._future_start_revisions
            ):
                self._respond(WatchResponse(watch_id=watcher.id), synced_revision)
            watcher.sent_since_progress = False
            yield

    def _respond_to_progress_request(self) -> None:
        """Responds to a pending progress request, once all watchers have received all earlier
        events.
        """
        requests = self._progress_requests
        if not requests or self._hub.has_unsynced(self):
            return
        revision = self._hub.synced_revision
        if revision >= requests[0] and not self._hub.is_broadcasting:
            self._progress_requests = [each for each in requests if each > revision]
            self._send_progress(revision)
        if self._progress_requests:
            self._hub.notify_after_broadcast(self)

    def _send_progress(self, revision: int) -> None:
        """Reports that all events up to `revision` were sent, to no watcher that starts later."""
        self._drop_reached_start_revisions(revision)
        if revision < self._last_created_at_revision:
            # A watcher was created after `revision`. A progress response for the whole stream would
            # tell that watcher a revision from before its creation, so postpone the response. A
            # series of new watchers could keep postponing it, so send each older watcher an
            # individual progress response now.
            older = [each for each in self.watchers if each.next_revision <= revision + 1]
            older = [each for each in older if each.id not in self._future_start_revisions]
            self._progress_requests = [self._keyspace.revision]
            if older:
                self.multicast(older, EventChunk(revision, b"", 0))
        # A progress response for the whole stream applies to all its watchers. As in etcd, send
        # none while a watcher starts after `revision`, for example because its client has moved to
        # this lagging member. That client would be told a revision below one it has already seen.
        elif not self._future_start_revisions:
            self._respond(WatchResponse(watch_id=_NO_WATCH_ID), revision)

    def _drop_reached_start_revisions(self, revision: int) -> None:
        """Removes the watchers that start at or before `revision` from `_future_start_revisions`,
        so that they can get progress notifications.
        """
        if self._future_start_revisions:
            self._future_start_revisions = {
                watch_id: start
                for watch_id, start in self._future_start_revisions.items()
                if start > revision
            }

    def _respond(self, response: WatchResponse, revision: int | None = None) -> None:
        header = self._headers.encode(self._keyspace.revision if revision is None else revision)
        self._stream.send(header, response.SerializeToString())


def _watch_id_field(watcher: Watcher) -> bytes:
    return b"\x10" + signed_varint(watcher.id) if watcher.id else b""


def _watcher_bytes(watcher: Watcher) -> int:
    return _WATCHER_BYTES + len(watcher.event_filter.start) + len(watcher.event_filter.end or b"")


def _streams_of_heaviest_connection(streams: Iterable[WatchStream]) -> list[WatchStream]:
    """Returns the largest streams of the heaviest connection of the heaviest user."""
    by_user: Counter[str] = Counter()
    by_client: Counter[tuple[str, str]] = Counter()
    for stream in streams:
        _, user = client = stream.client
        by_user[user] += stream.watcher_bytes
        by_client[client] += stream.watcher_bytes
    heaviest = max(by_client, key=lambda each: (by_user[each[1]], by_client[each]))
    own = [stream for stream in streams if stream.client == heaviest]
    return nlargest(_MAX_STREAMS_ENDED_AT_ONCE, own, key=lambda stream: stream.watcher_bytes)


def _cancel_reason(error: AuthError) -> str:
    """Formats an error as Go's gRPC does, which is how etcd fills in a watcher's cancel reason."""
    status = errors.status_of(error)
    code = status.code.name.title().replace("_", "")
    return f"rpc error: code = {code} desc = {status.message}"
