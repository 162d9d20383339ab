"""Multiplexes a client's watches over one stream, and resumes them when the stream fails.

The invariant: every event of a subscription with a revision below `request.start_revision` has been
put into its buffer, exactly once and in order. A server-side watcher is always created from there,
whether after a failover or after a slow consumer has drained its buffer. So events may
arrive twice, and a slow stream can keep delivering while its replacement starts.
"""

import re
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from rusd.client import errors
from rusd.client.attempts import call_metadata
from rusd.client.clock import monotonic
from rusd.client.errors import (
    ClientError,
    CompactedError,
    RolledBackError,
    StatusError,
    TaskAbortedError,
    UnavailableError,
    final_error,
    is_transient,
)
from rusd.client.methods import RANGE, STATUS, WATCH
from rusd.client.rollback import Checkpoint
from rusd.client.runtime import Condition
from rusd.client.transport import OpenStream, Transport
from rusd.pb import rpc_pb2 as rpc

MAX_BUFFER_BYTES: Final = 4 << 20
"""The limit on one watch's unread responses. Above it, the client cancels the server-side watcher,
and recreates it once the consumer catches up. The buffer can exceed the limit by one response.
"""
_RESPONSE_OVERHEAD_BYTES: Final = 1024
"""What a parsed response costs in memory beyond its size on the wire."""
PROGRESS_INTERVAL_S: Final = 5.0
"""How often the client requests a watch progress notification. This advances the resume revision of
idle watches, so that it is not compacted before a reconnect.
"""
_MIN_VERSION_WITH_SAFE_PROGRESS: Final = (3, 5, 13)
"""The oldest etcd version whose watch progress notifications can be trusted. Earlier versions can
report a revision before they have sent its events.
"""
_BROADCAST_WATCH_ID: Final = -1
_FIRST_WATCH_ID: Final = 1 << 40
"""The watch ID that a stream requests for its first watcher, to detect `etcd grpc-proxy`.

The proxy ignores the requested ID. It needs special handling, because it confirms watchers out of
order, and keeps streams open across a restore.
"""
_MAX_LOGINS: Final = 3
_MAX_REPLACED_STREAMS: Final = 3
_REPLACEMENT_INTERVAL_S: Final = 10.0
"""How long a new stream is kept before it may be replaced, per replaced stream that is still open.

On a slow link all these streams are receiving the same large response, and one more would only take
bandwidth.
"""
_MAX_CONCURRENT_VERIFICATIONS: Final = 8
_PROGRESS_REQUEST: Final = rpc.WatchRequest(
    progress_request=rpc.WatchProgressRequest()
).SerializeToString()


class _BufferedResponse(NamedTuple):
    response: rpc.WatchResponse
    size: int


class Subscription:
    """The client-side state of one watch: the revision to resume from, and the responses that its
    consumer has not read yet.
    """

    def __init__(
        self, request: rpc.WatchCreateRequest, changed: Condition, *, reports_progress: bool
    ) -> None:
        self.request = request
        self.changed = changed
        self.reports_progress = reports_progress
        """Whether progress notifications that advance the watch's resume revision are passed on to
        the consumer.
        """
        self.awaits_progress = False
        """Whether the consumer has explicitly requested a progress notification. If so, the next
        one is delivered even if the revision has not advanced.
        """
        self.buffer: deque[_BufferedResponse] = deque()
        self.buffered_bytes = 0
        self.watcher: _Watcher | None = None
        self.is_established = False
        """Whether a server has confirmed the watch, which fixes its start revision."""
        self.first_revision = request.start_revision
        self.is_paused = False
        self.is_closed = False
        """Whether the watch was cancelled or garbage collected. The watch's finalizer sets this
        flag without taking a lock.
        """
        self.login_attempts = 0
        self.error: ClientError | None = None
        """The error that terminated the watch, if any. The consumer gets it after reading all
        buffered responses.
        """
        self.cancellation: rpc.WatchResponse | None = None
        """The response that caused `error`, if the server cancelled the watch."""
        self.on_change: Callable[[], None] | None = None
        """Called without a lock whenever the consumer is woken. It must not block."""
        self.checkpoint: Checkpoint | None = None
        """What the watch has seen; None if it does not detect rollbacks."""
        self.unverified: tuple[Checkpoint, ...] = ()
        """The first and the last checkpoint after which the cluster may have been restored. Later
        responses are held back until these have been verified.
        """
        self.verify_state: Callable[[float], Awaitable[bool]] | None = None

    def detect_rollbacks(
        self, revision: int, verify_state: Callable[[float], Awaitable[bool]] | None = None
    ) -> None:
        """Makes the watch fail with RolledBackError if the cluster loses what it has seen.

        Args:
            revision: A revision that the consumer has read, or 0.
            verify_state: Tells, within a timeout, whether the cluster has the consumer's state.
        """
        self.checkpoint = Checkpoint(revision, self.request.key)
        self.verify_state = verify_state

    def notify(self) -> None:
        """Wakes up the consumer."""
        self.changed.notify()
        if (on_change := self.on_change) is not None:
            on_change()

    @property
    def is_readable(self) -> bool:
        """Whether the consumer may take a response."""
        try:
            response, _ = self.buffer[0]
        except IndexError:
            return False
        if not (unverified := self.unverified):
            return True
        events = response.events
        revision = events[-1].kv.mod_revision if events else response.header.revision
        return revision <= unverified[0].revision


@dataclass(eq=False, slots=True)
class _Watcher:
    """One server-side watcher on the current stream. A client watch (`Subscription`) gets a new one
    after each reconnect or pause, which makes the previous one obsolete.
    """

    subscription: Subscription
    follows_progress_request: bool = False
    """Whether a progress request was still unanswered when this watcher's create request was sent.
    The response to that request says nothing about this watcher.
    """
    id: int | None = None
    created_at_revision: int = 0
    """The member's revision when it created the watcher."""


@dataclass(eq=False, slots=True)
class _Reader:
    """The state of the task that reads one stream."""

    stream: OpenStream
    opened_at: float
    finished: Condition
    watchers: dict[int, _Watcher] = field(default_factory=dict)
    has_served: bool = False
    failure: Exception | None = None

    def fail(self, error: Exception) -> None:
        self.failure = error
        self.finished.notify()
        self.stream.close()

    def abort(self, error: TaskAbortedError) -> None:
        self.fail(StatusError("UNAVAILABLE", str(error)))


class WatchMultiplexer:
    """Multiplexes all watches of one client over one gRPC stream, which is open while any exist."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._lock = threading.Lock()
        self._subscriptions: set[Subscription] = set()
        self._is_running = False
        self._stream: OpenStream | None = None
        self._unconfirmed_watchers: deque[_Watcher] = deque()
        """The watchers whose create requests the server has not confirmed yet, oldest first.
        Servers confirm them in request order.
        """
        self._watchers: dict[int, _Watcher] = {}
        self._pending_progress_requests = 0
        self._changed = transport.condition()
        self._needs_progress = False
        self._unsent_watchers: deque[_Watcher] = deque()
        self._is_proxied: bool | None = None
        """Whether the stream ends at `etcd grpc-proxy`; None until a watcher is confirmed."""
        self._replaced_streams: deque[OpenStream] = deque()
        self._verification_queue: set[Subscription] = set()
        self._verifiers = 0
        transport.regression_listeners.append(self._suspect_rollback)

    def add(self, subscription: Subscription) -> None:
        """Starts a watch without waiting for its confirmation."""
        if self.transport.closed:
            return
        with self._lock:
            self._subscriptions.add(subscription)
            self._create_watcher(subscription)
            needs_start = not self._is_running
            self._is_running = True
        if needs_start:
            self.transport.runtime.spawn(self._run(), "watch stream", self._on_abort)

    def _on_abort(self, error: TaskAbortedError) -> None:
        """Fails all watches after the stream's task was cancelled or has failed.

        Resuming them would keep the application from stopping its tasks.
        """
        self._is_running = False
        self._fail_all(error)

    async def subscribe(
        self,
        request: rpc.WatchCreateRequest,
        timeout: float | None = None,
        *,
        is_raw: bool = True,
    ) -> Subscription:
        """Starts a watch, and waits until a member has confirmed or rejected it. A rejection is in
        the subscription's `error`. Raises UnavailableError and ClientClosedError.

        A raw watch behaves like etcdctl's: it neither reports progress nor detects rollbacks.
        """
        transport = self.transport
        transport.check_open()
        deadline = transport.deadline(timeout)
        subscription = Subscription(request, transport.condition(), reports_progress=not is_raw)
        if not is_raw:
            subscription.detect_rollbacks(0)
        self.add(subscription)
        try:
            is_settled = await subscription.changed.wait_for(
                lambda: subscription.is_established or subscription.error or transport.closed,
                deadline - monotonic(),
            )
            transport.check_open()
            if not is_settled:
                raise transport.deadline_error()
        except BaseException:
            self.unsubscribe(subscription)
            raise
        error = subscription.error
        is_cancelled = isinstance(error, TaskAbortedError) and error.is_cancellation
        # If the application has just cancelled all asyncio tasks, that included the task of the
        # shared watch stream. A watch that joined the stream before it ended fails with it,
        # although nothing cancelled this caller. Subscribe again, on a new stream.
        if is_cancelled and not subscription.is_established:
            return await self.subscribe(request, deadline - monotonic(), is_raw=is_raw)
        return subscription

    def unsubscribe(self, subscription: Subscription) -> None:
        """Cancels a watch, discards its buffer, and wakes up its consumer."""
        if self.transport.pool.is_detached:
            return
        with self._lock:
            subscription.is_closed = True
            subscription.buffer.clear()
            self._remove_subscription(subscription)
        subscription.notify()

    async def take(
        self, subscription: Subscription, timeout: float | None
    ) -> rpc.WatchResponse | None:
        """Removes and returns the next buffered watch response of `subscription`, waiting up to
        `timeout` seconds.

        Returns None on timeout, or if the watch or the client is closed. If the watch has failed,
        raises its error once the buffer is empty.
        """
        transport = self.transport
        if not subscription.is_readable:
            await subscription.changed.wait_for(
                lambda: (
                    subscription.is_readable
                    or subscription.error
                    or subscription.is_closed
                    or transport.closed
                ),
                timeout,
            )
        if transport.closed:
            transport.check_process()
            return None
        with self._lock:
            if subscription.is_closed:
                return None
            if not subscription.is_readable:
                if subscription.error is not None:
                    raise subscription.error
                return None
            response, size = subscription.buffer.popleft()
            subscription.buffered_bytes -= size
            if subscription.is_paused and subscription.buffered_bytes <= MAX_BUFFER_BYTES // 2:
                subscription.is_paused = False
                self._create_watcher(subscription)
            return response

    def request_progress(self, subscription: Subscription | None = None) -> None:
        """Requests a progress notification for all watches on the stream.

        Without `subscription`, the request is skipped on etcd versions whose notifications are
        unreliable. With it, the request is always sent, and the response is delivered to that
        subscription.
        """
        if subscription is None:
            self._needs_progress = True
            self._changed.notify()
            return
        with self._lock:
            subscription.awaits_progress = True
            self._send_progress_request()

    # The methods from here to `_run` are called with the lock held.

    def _send_progress_request(self) -> None:
        if self._stream is not None:
            self._pending_progress_requests += 1
            self._stream.send(_PROGRESS_REQUEST)

    def _create_watcher(self, subscription: Subscription) -> None:
        if self._stream is None or subscription.is_paused or subscription.error is not None:
            return
        subscription.watcher = _Watcher(subscription)
        self._unsent_watchers.append(subscription.watcher)
        self._send_create_requests()

    def _send_create_requests(self) -> None:
        while self._stream is not None and self._unsent_watchers:
            if self._unconfirmed_watchers and self._is_proxied is not False:
                return
            watcher = self._unsent_watchers.popleft()
            if watcher.subscription.watcher is watcher:
                watcher.follows_progress_request = self._pending_progress_requests > 0
                request = rpc.WatchRequest(create_request=watcher.subscription.request)
                if self._is_proxied is None:
                    request.create_request.watch_id = _FIRST_WATCH_ID
                self._unconfirmed_watchers.append(watcher)
                self._stream.send(request.SerializeToString())

    def _cancel_watcher(self, watcher: _Watcher | None) -> None:
        """Sends a cancel request for a server-side watcher. If the server has not confirmed the
        watcher yet, `_on_created` cancels it later.
        """
        if watcher is None or watcher.id is None or self._stream is None:
            return
        if self._watchers.get(watcher.id) is watcher:
            del self._watchers[watcher.id]
            cancel = rpc.WatchCancelRequest(watch_id=watcher.id)
            self._stream.send(rpc.WatchRequest(cancel_request=cancel).SerializeToString())

    def _detach_watcher(self, subscription: Subscription) -> None:
        self._cancel_watcher(subscription.watcher)
        subscription.watcher = None

    def _remove_subscription(self, subscription: Subscription) -> None:
        self._subscriptions.discard(subscription)
        self._detach_watcher(subscription)

    def _dispatch(self, response: rpc.WatchResponse, size: int) -> list[Subscription]:
        """Handles a response, and returns the subscriptions that changed. Raises StatusError if
        the stream has to be reopened.
        """
        if response.created:
            return self._on_created(response)
        if response.watch_id == _BROADCAST_WATCH_ID and not response.canceled:
            return self._on_progress(response, size)
        watcher = self._watchers.get(response.watch_id)
        if watcher is None:
            return []
        subscription = watcher.subscription
        if response.canceled or response.compact_revision:
            self._on_cancelled(subscription, response)
        elif response.events:
            self._on_events(subscription, response, size)
        elif (
            self._advance_resume_revision(subscription, response)
            or subscription.request.progress_notify
        ):
            self._buffer_response(subscription, response, size)
        return [subscription]

    def _dispatch_late(
        self, reader: _Reader, response: rpc.WatchResponse, size: int
    ) -> list[Subscription]:
        """Handles a response of a stream that has been replaced. Only its events count."""
        if not response.events or (watcher := reader.watchers.get(response.watch_id)) is None:
            return []
        subscription = watcher.subscription
        if subscription.is_paused or subscription not in self._subscriptions:
            # The watch was removed, or is paused because its buffer is full, so these events are
            # dropped. Ignore all further events that this replaced stream has for the watch too. If
            # they were delivered, the consumer would silently miss the dropped ones.
            del reader.watchers[response.watch_id]
            return []
        self._on_events(subscription, response, size)
        return [subscription]

    def _on_created(self, response: rpc.WatchResponse) -> list[Subscription]:
        watcher = self._unconfirmed_watchers.popleft()
        subscription = watcher.subscription
        if not response.canceled:
            watcher.id = response.watch_id
            watcher.created_at_revision = response.header.revision
            self._watchers[watcher.id] = watcher
            if self._is_proxied is None:
                self._is_proxied = watcher.id != _FIRST_WATCH_ID
        self._send_create_requests()
        if subscription.watcher is not watcher:
            self._cancel_watcher(watcher)
            return []
        if response.canceled:
            self._on_cancelled(subscription, response)
            return [subscription]
        # Safety: replace a start revision of 0, which means "from now on", by the actual revision.
        # Resuming with 0 would skip the events that happen while the watch is disconnected.
        if not subscription.request.start_revision:
            subscription.request.start_revision = response.header.revision + 1
            subscription.first_revision = subscription.request.start_revision
        # Remember a revision that the cluster has reached. If the cluster later reports a lower
        # one, it may have been restored from a backup. Skip this if the response comes through
        # `etcd grpc-proxy` and its revision equals the watch's start revision: the proxy may only
        # be echoing the requested revision, which the cluster need not have reached.
        start = subscription.request.start_revision
        revision = response.header.revision
        if not subscription.is_established and not (self._is_proxied and revision == start):
            self._record_revision(subscription, min(start - 1, revision))
        subscription.is_established = True
        subscription.login_attempts = 0
        return [subscription]

    def _record_revision(self, subscription: Subscription, revision: int) -> None:
        self.transport.newest_revision = max(self.transport.newest_revision, revision)
        if subscription.checkpoint is not None and subscription.checkpoint.revision < revision:
            subscription.checkpoint = subscription.checkpoint._replace(revision=revision)

    def _on_events(
        self, subscription: Subscription, response: rpc.WatchResponse, size: int
    ) -> None:
        events = response.events
        start = subscription.request.start_revision
        # Safety: drop events from before the start revision, which the consumer must not get. A
        # lagging etcd member can send them (etcd issue 20221).
        if events[0].kv.mod_revision < start:
            del events[: sum(each.kv.mod_revision < start for each in events)]
        if events:
            # Safety: resume after the last event's revision. That skips nothing, because
            # fragmentation is not requested, so a response has all events of its revisions.
            subscription.request.start_revision = events[-1].kv.mod_revision + 1
            if subscription.checkpoint is not None:
                is_filtered = bool(subscription.request.filters)
                subscription.checkpoint = Checkpoint.after(events[-1], is_filtered=is_filtered)
            self._record_revision(subscription, subscription.request.start_revision - 1)
            self._buffer_response(subscription, response, size)

    def _on_progress(self, response: rpc.WatchResponse, size: int) -> list[Subscription]:
        self._pending_progress_requests = max(self._pending_progress_requests - 1, 0)
        changed = []
        for watcher in list(self._watchers.values()):
            # In etcd, the response that confirms a new watcher can overtake the response to a
            # progress request that was sent before the watcher existed. Such a progress response is
            # recognized by its revision, which is no newer than that of the watcher's creation.
            if (
                # Safety: ignore the response to a progress request from before this watcher
                # existed. The watcher may still have older events to receive, and resuming the
                # watch from the response's revision would skip them.
                watcher.follows_progress_request
                and response.header.revision <= watcher.created_at_revision
            ):
                continue
            subscription = watcher.subscription
            if (
                self._advance_resume_revision(subscription, response)
                or subscription.awaits_progress
            ):
                subscription.awaits_progress = False
                self._buffer_response(subscription, response, size)
                changed.append(subscription)
        return changed

    def _advance_resume_revision(
        self, subscription: Subscription, progress: rpc.WatchResponse
    ) -> bool:
        """Advances a watch's resume revision to just after that of the progress notification
        `progress`, never backwards. Returns whether to deliver the notification to the consumer.
        """
        # Safety: never move the resume revision backwards. A lagging member reports an older
        # revision, and resuming from there would repeat events.
        if progress.header.revision < subscription.request.start_revision:
            return False
        subscription.request.start_revision = progress.header.revision + 1
        self._record_revision(subscription, progress.header.revision)
        return subscription.reports_progress

    def _buffer_response(
        self, subscription: Subscription, response: rpc.WatchResponse, size: int
    ) -> None:
        buffer = subscription.buffer
        # A new response supersedes a progress notification at the end of the buffer. Drop that
        # notification, or a quiet watch that is not read would fill its buffer.
        if subscription.reports_progress and buffer and not buffer[-1].response.events:
            subscription.buffered_bytes -= buffer.pop().size
        buffer.append(_BufferedResponse(response, size))
        subscription.buffered_bytes += size
        # Safety: when the buffer is full, cancel this watch's server-side watcher until the
        # consumer has caught up. Not reading the shared stream instead would stall the client's
        # other watches, including those with which its locks wait.
        if subscription.buffered_bytes > MAX_BUFFER_BYTES:
            subscription.is_paused = True
            self._detach_watcher(subscription)

    def _on_cancelled(self, subscription: Subscription, response: rpc.WatchResponse) -> None:
        reason = response.cancel_reason
        # `etcd grpc-proxy` checks a watch's permission with a read, and cancels the watch with any
        # error of that read. If the error is transient, reopen the stream and keep the watch.
        if is_transient(StatusError("UNKNOWN", reason)):
            raise StatusError("UNAVAILABLE", reason.rpartition(" desc = ")[2])
        # A certificate identifies its user anew for each watch, so no login is needed.
        options = self.transport.options
        if reason.endswith(errors.OLD_AUTH_REVISION_ERRORS) and not (options.user or options.token):
            raise StatusError("UNAVAILABLE", "a user or a role changed while a watch was created")
        # A stream keeps the token that it was opened with, so an expired token needs a new login
        # and a new stream. Early etcd 3.5 releases report an expired token as "permission denied".
        may_be_stale = reason.endswith(errors.STALE_TOKEN_ERRORS) or (
            response.created and reason.endswith(errors.PERMISSION_DENIED)
        )
        if may_be_stale and options.user and subscription.login_attempts < _MAX_LOGINS:
            subscription.login_attempts += (
                1 if reason.endswith(errors.STALE_TOKEN_ERRORS) else _MAX_LOGINS
            )
            raise StatusError("UNAUTHENTICATED", errors.STALE_TOKEN_ERRORS[0])
        if response.compact_revision:
            error = CompactedError(
                f"the watch needs revision {subscription.request.start_revision}, but revisions"
                f" before {response.compact_revision} were compacted; read the keys again",
                "OUT_OF_RANGE",
                errors.COMPACTED,
            )
            error.compact_revision = response.compact_revision
            subscription.error = error
        else:
            status = StatusError("", reason or "the server cancelled the watch")
            subscription.error = final_error(status, is_write=False)
        subscription.cancellation = response
        self._remove_subscription(subscription)

    async def _run(self) -> None:
        """Keeps a Watch stream open while any watch exists, and reopens it after a failure."""
        transport = self.transport
        transport.pool.add_user(changed := transport.condition())
        try:
            await self._reopen_streams(changed)
        finally:
            transport.pool.remove_user(changed)
            self._cancel_replaced_streams(keep=0)

    async def _reopen_streams(self, changed: Condition) -> None:
        transport = self.transport
        failures = logins = 0
        unbroken = transport.pool.current
        while self._should_run():
            try:
                stream = await transport.open(WATCH, transport.deadline(None))
            except ClientError as error:
                if not isinstance(error, UnavailableError):
                    self._fail_all(error, keep_resumable=transport.is_temporary(error))
                failures += 1
                await transport.back_off(failures)
                continue
            is_resumed = stream.connection is not unbroken
            unbroken = None
            reader = _Reader(stream, monotonic(), changed)
            status = await self._serve(reader, is_resumed)
            has_served = reader.has_served
            failures, logins = (1, 0) if has_served else (failures + 1, logins)
            if status is None:
                continue
            # Any exception other than a gRPC status is unexpected, as when the server's responses
            # violate the watch protocol. Fail all watches instead of retrying.
            if not isinstance(status, StatusError):
                self._fail_all(ClientError(f"the watch stream failed: {status!r}"))
            elif status.details in errors.STALE_TOKEN_ERRORS:
                logins += 1
                if logins > 2 * _MAX_LOGINS or not transport.discard_token(stream.token):
                    self._fail_all(final_error(status, is_write=False))
            elif transport.should_fail_over(status) or status.code in ("UNKNOWN", "INTERNAL"):
                transport.pool.fail_over(stream.connection, status)
            else:
                self._fail_all(final_error(status, is_write=False))
            await transport.back_off(failures)

    def _should_run(self) -> bool:
        if self.transport.closed:
            return False
        with self._lock:
            self._remove_abandoned()
            is_running = self._is_running = bool(self._subscriptions)
        return is_running

    def _remove_abandoned(self) -> None:
        for subscription in [each for each in self._subscriptions if each.is_closed]:
            self._remove_subscription(subscription)

    def _fail_all(self, error: ClientError, *, keep_resumable: bool = False) -> None:
        with self._lock:
            failed = [
                each
                for each in self._subscriptions
                if not (keep_resumable and each.request.start_revision)
            ]
        for subscription in failed:
            self._fail(subscription, error)

    def _fail(self, subscription: Subscription, error: ClientError) -> None:
        with self._lock:
            subscription.error = error
            self._remove_subscription(subscription)
        subscription.notify()

    async def _serve(self, reader: _Reader, is_resumed: bool) -> Exception | None:
        """Creates all watches on a stream, and waits until it fails, no watch remains, or the
        client has moved to another connection. Returns the failure, if any.
        """
        stream = reader.stream
        runtime = self.transport.runtime
        with self._lock:
            self._stream = stream
            self._watchers = reader.watchers
            self._is_proxied = None
            for subscription in self._subscriptions:
                self._create_watcher(subscription)
        if is_resumed:
            self._suspect_rollback()
        runtime.spawn(self._read(reader), "watch reader", reader.abort)
        runtime.spawn(self._request_progress_until_idle(stream), "watch progress", self._reopen)
        try:
            await self._wait_until_obsolete(reader)
        finally:
            failure = self._retire(reader)
        return failure

    def _reopen(self, _error: TaskAbortedError) -> None:
        """Replaces the stream, which also restarts all tasks that belong to it."""
        if (stream := self._stream) is not None:
            stream.cancel()

    def _retire(self, reader: _Reader) -> Exception | None:
        stream = reader.stream
        with self._lock:
            failure = reader.failure if self._stream is stream else None
            self._stream = None
            self._pending_progress_requests = 0
            self._watchers = {}
            self._unconfirmed_watchers.clear()
            self._unsent_watchers.clear()
        self._suspect_rollback()
        self._changed.notify()
        if reader.failure is None:
            self._replaced_streams.append(stream)
            self._cancel_replaced_streams(keep=_MAX_REPLACED_STREAMS)
        return failure

    async def _wait_until_obsolete(self, reader: _Reader) -> None:
        pool = self.transport.pool
        connection = reader.stream.connection
        interval = self.transport.options.keepalive_time

        def is_obsolete() -> bool:
            if reader.failure is not None or pool.closed:
                return True
            current = pool.current
            age = monotonic() - reader.opened_at
            has_moved = current is not None and current is not connection and current.has_leader
            return has_moved and age >= len(self._replaced_streams) * _REPLACEMENT_INTERVAL_S

        while not await reader.finished.wait_for(is_obsolete, interval):
            # Make sure that the connection pool's monitor, which detects a dead member, is running.
            # An earlier attempt to start its thread may have failed.
            pool.ensure_monitored()
            # After a failover, the previous watch streams stay open, because on a congested link
            # they may deliver events before the new stream does. Cancel them once the new
            # connection has had a response more than `interval` seconds after the new stream
            # opened.
            if connection.responded_at > reader.opened_at + interval:
                self._cancel_replaced_streams(keep=0)

    def _cancel_replaced_streams(self, keep: int) -> None:
        with suppress(IndexError):
            while len(self._replaced_streams) > keep:
                self._replaced_streams.popleft().cancel()

    async def _read(self, reader: _Reader) -> None:
        stream = reader.stream
        try:
            while (message := await stream.receive()) is not None:
                response = rpc.WatchResponse.FromString(message)
                size = len(message) + _RESPONSE_OVERHEAD_BYTES
                stream.connection.record_response(bool(response.events) or None)
                with self._lock:
                    if self._stream is stream:
                        changed = self._dispatch(response, size)
                    else:
                        changed = self._dispatch_late(reader, response, size)
                reader.has_served = True
                for subscription in changed:
                    subscription.notify()
            raise StatusError("UNAVAILABLE", "the member closed the watch stream")
        except Exception as error:
            # Catch every exception, not only gRPC errors, so that a protocol violation fails the
            # watches. Otherwise the stream would just be reopened, perhaps forever.
            reader.fail(error)

    def _suspect_rollback(self) -> None:
        """Holds back new responses until each watch's checkpoint has been verified.

        Verification starts only once a stream is open. While the client is disconnected, the
        cluster may yet be restored.
        """
        with self._lock:
            for each in self._subscriptions:
                if each.checkpoint is not None and each.checkpoint.revision:
                    each.unverified = (*each.unverified[:1], each.checkpoint)
                    if self._stream is not None:
                        self._verification_queue.add(each)
            count = min(
                len(self._verification_queue), _MAX_CONCURRENT_VERIFICATIONS - self._verifiers
            )
            self._verifiers += count
        for _ in range(count):
            self.transport.runtime.spawn(self._verify_queued(), "rollback check", self._recheck)

    def _recheck(self, error: TaskAbortedError) -> None:
        with self._lock:
            self._verifiers -= 1
        self._reopen(error)

    async def _verify_queued(self) -> None:
        while not self.transport.closed:
            with self._lock:
                if not self._verification_queue or self._stream is None:
                    self._verification_queue.clear()
                    self._verifiers -= 1
                    return
                subscription = self._verification_queue.pop()
                checkpoints = subscription.unverified
            if not checkpoints:
                continue
            if await self._is_history_intact(subscription, checkpoints):
                with self._lock:
                    if subscription.unverified is checkpoints:
                        subscription.unverified = ()
                subscription.notify()
            else:
                text = (
                    f"the cluster has lost the history up to revision {checkpoints[0].revision}"
                    " that this watch has seen, as after a restore; read the keys again"
                )
                self._fail(subscription, RolledBackError(text))

    async def _is_history_intact(
        self, subscription: Subscription, checkpoints: tuple[Checkpoint, ...]
    ) -> bool:
        transport = self.transport
        failures = 0
        while not subscription.is_closed and not transport.closed:
            timeout = transport.options.timeout * (1 + failures)
            try:
                for checkpoint in set(checkpoints):
                    if not await checkpoint.is_in_history(transport, timeout):
                        return False
                return subscription.verify_state is None or await subscription.verify_state(timeout)
            except ClientError as error:
                if not transport.is_temporary(error):
                    # A permanent error does not show that the cluster was restored from a backup,
                    # so the history counts as intact. If the error is a missing permission, the
                    # server rejects the watch itself too, the next time that it is resumed.
                    break
            failures += 1
            await transport.back_off(failures)
        return True

    async def _request_progress_until_idle(self, stream: OpenStream) -> None:
        """Sends periodic progress requests on the Watch stream, and cancels the stream once no
        watch remains.
        """
        has_safe_progress: bool | None = None
        while True:
            await self._changed.wait_for(
                lambda: self._stream is not stream or self._needs_progress, PROGRESS_INTERVAL_S
            )
            with self._lock:
                if self._stream is not stream:
                    return
                self._needs_progress = False
                self._remove_abandoned()
                if not self._subscriptions:
                    self._stream = None
                    break
            if has_safe_progress is None:
                has_safe_progress = await self._has_safe_progress(stream)
            with self._lock:
                if has_safe_progress and self._stream is stream:
                    self._send_progress_request()
                keys = (each.request.key for each in self._subscriptions if each.checkpoint)
                key = next(keys, None) if self._is_proxied else None
            # `etcd grpc-proxy` keeps the watch stream open while the cluster is restored from a
            # backup, so the restore would go unnoticed. Poll with a read: if its revision has gone
            # backwards, the transport calls `_suspect_rollback`, which checks whether the watches'
            # history still exists.
            if key is not None:
                with suppress(ClientError):
                    await self.transport.call(RANGE, rpc.RangeRequest(key=key, count_only=True))
        stream.cancel()

    async def _has_safe_progress(self, stream: OpenStream) -> bool | None:
        """Returns whether the member behind `stream` reports etcd 3.5.13 or later, whose progress
        notifications can be trusted. Returns None if the status request fails transiently.
        """
        metadata = call_metadata(stream.token, requires_leader=False)
        changed = self._changed
        try:
            call = stream.connection.channel.start(STATUS.path, b"", metadata, changed.notify)
            if not await changed.wait_for(lambda: call.is_done, self.transport.options.timeout):
                call.cancel()
                return None
            response = await call.result()
        except StatusError as status:
            return None if is_transient(status) else False
        version = rpc.StatusResponse.FromString(response).version
        return tuple(map(int, re.findall(r"\d+", version)[:3])) >= _MIN_VERSION_WITH_SAFE_PROGRESS
