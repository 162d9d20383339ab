"""The Watch service: creates and cancels watchers, and streams their events and progress."""

import asyncio
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.api.authenticator import Identities, StreamUser
from rusd.auth.errors import AuthError, PermissionDeniedError
from rusd.mvcc.encoding import signed_varint
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.watch import Watcher, Watchers
from rusd.mvcc.watch_events import Piece, Selection, fragments
from rusd.node.response_header import Headers
from rusd.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from rusd.statemachine.authorizer import READ
from rusd.wire.grpc import Status
from rusd.wire.service import ServerStream, StreamMethod

_NO_ID: Final = -1
"""The watch ID in responses that are not for one particular watcher."""

_NOTIFIED: Final = 500
"""Watchers checked for a progress notification per event loop iteration: 2 ms."""
_FRAGMENT: Final = b"\x38\x01"
_EMPTY_RANGE: Final = "mvcc: watcher range is empty"
_DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"


class Watch:
    """Implements `etcdserverpb.Watch`, and sends periodic progress notifications."""

    def __init__(
        self,
        keyspace: Keyspace,
        watchers: Watchers,
        headers: Headers,
        max_response_bytes: int,
        progress_interval: float,
        identities: Identities,
    ) -> None:
        """Watchers that ask for fragments get them above `max_response_bytes`.

        `progress_interval` is in seconds.
        """
        self.keyspace, self.watchers, self.headers = keyspace, watchers, headers
        self.max_response_bytes = max_response_bytes
        self.identities = identities
        self.streams: set[WatchStream] = set()
        identities.store.on_change.append(self._check_again)
        identities.store.on_invalidate.append(self._invalidate)
        self._interval = progress_interval
        self._loop = asyncio.get_running_loop()
        self._loop.call_later(progress_interval, self._notify_progress)

    def methods(self) -> list[StreamMethod]:
        """Returns the service's gRPC methods."""
        return [StreamMethod("/etcdserverpb.Watch/Watch", self._open)]

    def stop(self) -> None:
        """Ends all streams at shutdown, so that their clients reconnect."""
        for stream in list(self.streams):
            stream.stop(errors.STOPPED)

    def _open(self, stream: ServerStream) -> "WatchStream":
        opened = WatchStream(self, stream)
        self.streams.add(opened)
        return opened

    def _check_again(self) -> None:
        """Cancels watchers whose users have lost read permission. etcd lets them continue."""
        for stream in list(self.streams):
            stream.check_again()

    def _invalidate(self, user: str) -> None:
        """Ends the streams of a user whose tokens were revoked."""
        for stream in list(self.streams):
            stream.invalidate(user)

    def _notify_progress(self) -> None:
        self._loop.call_later(self._interval, self._notify_progress)
        streams = list(self.streams)
        self._tell(chain.from_iterable(map(WatchStream.notify_progress, streams)))

    def _tell(self, watchers: Iterator[None]) -> None:
        """Sends one batch of progress notifications, and schedules the next if any remain."""
        if sum(1 for _ in islice(watchers, _NOTIFIED)) == _NOTIFIED:
            self._loop.call_soon(self._tell, watchers)


class WatchStream:
    """The handler of one Watch stream, which may carry any number of watchers."""

    def __init__(self, service: Watch, stream: ServerStream) -> None:
        self._service, self._stream = service, stream
        self._keyspace, self._watchers = service.keyspace, service.watchers
        self._headers = service.headers
        self._user, self._auth = StreamUser(service.identities, stream), service.identities.store
        self._by_id: dict[int, Watcher] = {}
        self._id_fields: dict[int, bytes] = {}
        self._next_id = 0
        self._progress_since: int | None = None
        """The revision at which the client requested progress, while that request is pending."""
        self._future: dict[int, int] = {}
        """Start revisions, by watch ID, that were beyond the synced revision when last checked."""
        self._header_revision, self._header = 0, b""

    @property
    def client(self) -> tuple[str, str]:
        """The client's address with port, and its user name. Each is empty if unknown."""
        return getattr(self._stream.connection, "remote", ""), self._user.name

    @property
    def watchers(self) -> list[Watcher]:
        return list(self._by_id.values())

    # From the client.

    def message(self, data: bytes) -> None:
        try:
            request = WatchRequest.FromString(data)
        except DecodeError:
            self._end()
            self._stream.finish(errors.MALFORMED)
            return
        match request.WhichOneof("request_union"):
            case "create_request":
                self._create(request.create_request)
            case "cancel_request":
                self._cancel(request.cancel_request.watch_id)
            case "progress_request":
                if not self._auth.enabled or self._user.name:
                    self._progress_since = self._keyspace.revision
                    self._answer_progress()

    def stop(self, status: Status) -> None:
        """Removes all watchers, and ends the stream with `status`."""
        self._end()
        self._stream.finish(status)

    def half_closed(self) -> None:
        """Does nothing: as in etcd, watchers continue after the client stops sending."""

    def closed(self) -> None:
        self._end()

    def writable(self) -> None:
        self._watchers.writable(self)

    def _end(self) -> None:
        self._progress_since = None
        self._service.streams.discard(self)
        watchers, self._by_id = self._by_id, {}
        if watchers:
            self._watchers.remove_all(self, watchers.values())

    def _create(self, request: WatchCreateRequest) -> None:
        key = request.key or b"\x00"
        end: bytes | None = request.range_end
        if not end:
            end = key + b"\x00"
        elif end == b"\x00":
            end = None
        reason = ""
        if request.start_revision < 0:
            reason = errors.COMPACTED.message
        elif self._auth.enabled and (refusal := self._refusal(key, request.range_end)):
            reason = refusal
        elif end is not None and end <= key:
            reason = _EMPTY_RANGE
        elif request.watch_id and request.watch_id in self._by_id:
            reason = _DUPLICATE_ID
        if reason:
            self._respond(
                WatchResponse(watch_id=_NO_ID, created=True, canceled=True, cancel_reason=reason)
            )
            return
        watcher = Watcher(
            self._new_id(request.watch_id),
            Selection(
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
        self._by_id[watcher.id] = watcher
        self._id_fields[watcher.id] = b"\x10" + signed_varint(watcher.id) if watcher.id else b""
        if request.start_revision > self._watchers.settled:
            self._future[watcher.id] = request.start_revision
        self._respond(WatchResponse(watch_id=watcher.id, created=True))
        self._watchers.add(watcher)

    def _refusal(self, key: bytes, range_end: bytes) -> str:
        """Returns the cancel reason if the stream's user may not watch a range, and
        otherwise "".
        """
        try:
            self._auth.check(self._user.identity(), READ, key, range_end)
        except AuthError as error:
            return _reason(error)
        return ""

    def _new_id(self, wanted: int) -> int:
        if wanted:
            return wanted
        while self._next_id in self._by_id:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int, reason: str = "") -> None:
        watcher = self._by_id.pop(watch_id, None)
        if watcher is None:
            return
        self._forget(watch_id)
        self._watchers.remove(watcher)
        self._respond(WatchResponse(watch_id=watch_id, canceled=True, cancel_reason=reason))

    def _forget(self, watch_id: int) -> None:
        del self._id_fields[watch_id]
        self._future.pop(watch_id, None)

    # From the auth store.

    def check_again(self) -> None:
        """Cancels the watchers whose user has lost read permission, which clients treat as
        permanent.

        If a new login may help, it ends the stream instead, and the client resumes.
        """
        if not self._auth.enabled or not self._by_id:
            return
        try:
            identity = self._user.identity()
            for watcher in list(self._by_id.values()):
                selection = watcher.selection
                end = b"\x00" if selection.end is None else selection.end
                try:
                    self._auth.check(identity, READ, selection.start, end)
                except PermissionDeniedError as error:
                    self._cancel(watcher.id, _reason(error))
        except AuthError:
            self.stop(errors.LOGIN_ENDED)

    def invalidate(self, user: str) -> None:
        """Ends the stream if it authenticated with a token of `user`, whose tokens were revoked."""
        if self._user.name == user and self._user.has_token:
            self.stop(errors.LOGIN_ENDED)

    # From the keyspace.

    @property
    def congested(self) -> bool:
        """Whether the client has too much unread data to be sent more."""
        return self._stream.congested

    def _header_at(self, revision: int) -> bytes:
        if revision != self._header_revision:
            self._header_revision = revision
            self._header = self._headers.at(revision)
        return self._header

    def deliver_alike(self, watchers: list[Watcher], piece: Piece, /) -> None:
        """Sends the same events to several watchers."""
        if len(piece.events) > self._service.max_response_bytes:
            for watcher in watchers:
                self.deliver(watcher, piece)
            return
        header, id_fields = self._header_at(piece.revision), self._id_fields
        starts = [header + id_fields[watcher.id] for watcher in watchers]
        self._stream.send_alike(starts, piece.events)

    def deliver(self, watcher: Watcher, piece: Piece, /) -> None:
        header = self._header_at(piece.revision)
        id_field = self._id_fields[watcher.id]
        if watcher.fragment and len(piece.events) > self._service.max_response_bytes:
            *parts, last = fragments(piece.events, self._service.max_response_bytes)
            for part in parts:
                self._stream.send(header, id_field, _FRAGMENT, part)
            self._stream.send(header, id_field, last)
        else:
            self._stream.send(header, id_field, piece.events)

    def compacted(self, watcher: Watcher, revision: int, /) -> None:
        """Cancels a watcher whose next events were compacted."""
        del self._by_id[watcher.id]
        self._forget(watcher.id)
        # etcd's header has no revision here.
        response = WatchResponse(watch_id=watcher.id, canceled=True, compact_revision=revision)
        self._respond(response, at=0)

    def damaged(self, watcher: Watcher, /) -> None:
        """Cancels a watcher whose next events are corrupt in the backend."""
        del self._by_id[watcher.id]
        self._forget(watcher.id)
        reason = errors.CORRUPT.message
        self._respond(WatchResponse(watch_id=watcher.id, canceled=True, cancel_reason=reason))

    def caught_up(self) -> None:
        """Retries a progress request that was waiting for the stream's watchers, if any."""
        self._answer_progress()

    def notify_progress(self) -> Iterator[None]:
        """Sends the synced revision to each idle watcher with `progress_notify`. Yields per
        watcher.
        """
        self._pass_starts(self._watchers.settled)
        for watcher in list(self._by_id.values()):
            settled = self._watchers.settled
            if (
                watcher.progress
                and watcher.live
                and not watcher.active
                and watcher.next_revision <= settled + 1
                and watcher.id not in self._future
            ):
                self._respond(WatchResponse(watch_id=watcher.id), settled)
            watcher.active = False
            yield

    def _answer_progress(self) -> None:
        """Responds to a pending progress request, once all watchers have received all earlier
        events.
        """
        if self._progress_since is None or self._watchers.lags(self):
            return
        settled = self._watchers.settled
        if settled < self._progress_since or self._watchers.delivering:
            self._watchers.ask(self)
            return
        self._progress_since = None
        self._pass_starts(settled)
        # The response applies to all watchers. One may start at a later revision, for example after
        # its client moved to a lagging member, and the response would then be below what that
        # client has seen. etcd sends no response in that case.
        if not self._future:
            self._respond(WatchResponse(watch_id=_NO_ID), settled)

    def _pass_starts(self, revision: int) -> None:
        """Stops tracking the future start revisions that `revision` has reached."""
        if self._future:
            self._future = {
                watch_id: start for watch_id, start in self._future.items() if start > revision
            }

    def _respond(self, response: WatchResponse, at: int | None = None) -> None:
        header = self._headers.at(self._keyspace.revision if at is None else at)
        self._stream.send(header, response.SerializeToString())


def _reason(error: AuthError) -> str:
    """Formats an error as Go's gRPC does, which is how etcd fills in a watcher's cancel reason."""
    status = errors.status_of(error)
    code = status.code.name.title().replace("_", "")
    return f"rpc error: code = {code} desc = {status.message}"
