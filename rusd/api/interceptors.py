"""Admission control: rejects calls before they reach their services.

It rejects calls that require a leader while there is none, most calls to a learner, nearly all
calls to a diverged member, and calls with an invalid token.
"""

import asyncio
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import Final
from weakref import WeakSet

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.api.authenticator import Identities
from rusd.node.linearizable_read import Reads
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import RangeRequest
from rusd.statemachine.membership import Membership
from rusd.wire.dispatcher import Turn
from rusd.wire.grpc import Status
from rusd.wire.service import (
    Call,
    RequestHead,
    ServerStream,
    StreamHandler,
    StreamMethod,
    UnaryMethod,
)

Method = UnaryMethod | StreamMethod

_HAS_LEADER: Final = b"hasleader"
_RANGE: Final = "/etcdserverpb.KV/Range"
_FOR_LEARNERS: Final = frozenset(
    (
        "/etcdserverpb.Maintenance/Status",
        "/etcdserverpb.Maintenance/Snapshot",
        "/rusd.Overview/Members",
    )
)
_OF_DIVERGED: Final = frozenset(
    (
        "/etcdserverpb.Maintenance/Status",
        "/etcdserverpb.Maintenance/Alarm",
        "/rusd.Overview/Members",
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
    )
)
"""The methods that a diverged member still serves, in order to report its state."""
_PATIENCE: Final = 3
"""A stream that requires a leader is ended after this many election timeouts without one."""
_MOST_HELD: Final = 16 << 10
"""What a pending stream may buffer, including five bytes of gRPC framing per message."""
_MAX_CATCHING_UP_STREAMS: Final = 1000
"""Limit on the streams that are pending because their tokens are ahead of this member."""


class _CatchUp(Enum):
    """Whether a stream has waited for this member to apply the entries that its token refers to."""

    NOT_TRIED = auto()
    DONE = auto()
    ABANDONED = auto()


class Gate:
    """Rejects calls that this member must not serve, and attaches an identity to the others.

    It intercepts unary calls in the dispatcher, and only while there is something to check.
    """

    def __init__(
        self,
        replica: Replica,
        reads: Reads,
        membership: Membership,
        identities: Identities,
        dispatcher: Turn,
        election_timeout: float,
    ) -> None:
        """`election_timeout` is in seconds."""
        self._replica, self._membership = replica, membership
        self._identities, self._reads = identities, reads
        self._catching_up: set[_Held] = set()
        """Streams whose tokens are ahead of this member. They move to `_pending_streams` for
        release.
        """
        self._turn = dispatcher
        self._loop = asyncio.get_running_loop()
        self._patience, self._grace = _PATIENCE * election_timeout, election_timeout
        self._held: WeakSet[_Held] = WeakSet()
        self._holding: asyncio.TimerHandle | None = None
        """Runs during the first election timeout without a leader, when new streams wait for one.

        Clients of the old leader arrive at exactly that time, and would treat a rejection as
        permanent.
        """
        self._guarded: WeakSet[_Guarded] = WeakSet()
        self._timer: asyncio.TimerHandle | None = None
        """Ends the streams that require a leader, once per leaderless period. None if there is a
        leader.
        """
        replica.on_leader_change.append(self._changed)
        replica.on_conf_change.append(self._changed)
        identities.store.on_change.append(self._changed)
        self._changed()

    def guard(self, methods: Sequence[Method]) -> list[Method]:
        """Returns `methods` with the streaming ones intercepted. The dispatcher intercepts unary
        ones.
        """
        return [
            self._guard(method) if isinstance(method, StreamMethod) else method
            for method in methods
        ]

    def stop(self) -> None:
        """Ends the pending streams at shutdown, so that their clients try another member."""
        for streams in (self._held, self._catching_up):
            while streams:
                streams.pop().stream.finish(errors.STOPPED)

    def _guard(self, method: StreamMethod) -> StreamMethod:
        return StreamMethod(method.path, partial(self._open, method, _CatchUp.NOT_TRIED))

    def _open(
        self, method: StreamMethod, catch_up: _CatchUp, stream: ServerStream
    ) -> StreamHandler:
        """Passes a stream to its service, rejects it, or holds it and is called again later."""
        if self._replica.divergence is not None and method.path not in _OF_DIVERGED:
            return _reject(stream, errors.DIVERGED)
        if self._membership.is_learner and method.path not in _FOR_LEARNERS:
            return _reject(stream, errors.NOT_SUPPORTED_FOR_LEARNER)
        wants_leader = _wants_leader(stream.head)
        if wants_leader and self._holding is not None:
            resume = partial(self._open, method, catch_up, stream)
            held = _Held(stream, resume, partial(_reject, stream, errors.NO_LEADER))
            self._held.add(held)
            return held
        if wants_leader and not self._replica.leader:
            return _reject(stream, errors.NO_LEADER)
        if (
            catch_up is _CatchUp.NOT_TRIED
            and len(self._catching_up) < _MAX_CATCHING_UP_STREAMS
            and self._identities.is_token_ahead(method.path, stream)
        ):
            return self._hold_until_caught_up(method, stream)
        refusal = self._identities.refusal(method.path, stream, caught_up=catch_up is _CatchUp.DONE)
        if refusal is not None:
            return _reject(stream, refusal)
        if not wants_leader:
            return method.open(stream)
        guarded = _Guarded(stream, method.open(stream))
        self._guarded.add(guarded)
        return guarded

    def _hold_until_caught_up(self, method: StreamMethod, stream: ServerStream) -> StreamHandler:
        """Holds a stream until this member has applied the leader's commit index (ReadIndex), which
        includes everything that the member that issued the stream's token had applied.
        """
        held = _Held(
            stream,
            partial(self._open, method, _CatchUp.DONE, stream),
            partial(self._open, method, _CatchUp.ABANDONED, stream),
        )

        def caught_up(error: Exception | None) -> None:
            self._catching_up.discard(held)
            if error is not None:
                self._loop.call_soon(held.abandon)
                return
            if not self._held:
                self._loop.call_soon(self._release_next)
            self._held.add(held)

        self._catching_up.add(held)
        self._reads.wait(caught_up)
        return held

    def _changed(self) -> None:
        leader = self._replica.leader
        idle = leader and not self._membership.is_learner and not self._identities.store.enabled
        self._turn.set_gate(None if idle else self._pass)
        if leader and self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._release()
        elif not leader and self._timer is None:
            self._timer = self._loop.call_later(self._patience, self._end_streams)
            self._holding = self._loop.call_later(self._grace, self._release)

    def _release(self) -> None:
        if self._holding is not None:
            self._holding.cancel()
            self._holding = None
            self._loop.call_soon(self._release_next)

    def _release_next(self) -> None:
        """Retries the admission of one pending stream per event loop iteration."""
        if self._held and self._holding is None:
            self._loop.call_soon(self._release_next)
            self._held.pop().release()

    def _pass(self, path: str, calls: list[Call]) -> list[Call]:
        """Fails the unary calls that are not admitted, and returns the others."""
        if self._replica.divergence is not None and path not in _OF_DIVERGED:
            for connection, stream, _, _ in calls:
                connection.fail(stream, errors.DIVERGED)
            return []
        if self._membership.is_learner or not self._replica.leader:
            calls = self._serve_little(path, calls)
        if self._identities.store.enabled:
            calls = self._identities.identify(path, calls)
        return calls

    def _serve_little(self, path: str, calls: list[Call]) -> list[Call]:
        passed = []
        for call in calls:
            connection, stream, head, message = call
            if self._membership.is_learner and not _learner_may(path, message):
                connection.fail(stream, errors.NOT_SUPPORTED_FOR_LEARNER)
            elif not self._replica.leader and _wants_leader(head):
                connection.fail(stream, errors.NO_LEADER)
            else:
                passed.append(call)
        return passed

    def _end_streams(self) -> None:
        for guarded in list(self._guarded):
            guarded.end()


class _Guarded:
    """Wraps the handler of a stream that requires a leader, so that it can be ended without one."""

    def __init__(self, stream: ServerStream, handler: StreamHandler) -> None:
        self._stream, self._handler = stream, handler

    def message(self, data: bytes) -> None:
        self._handler.message(data)

    def half_closed(self) -> None:
        self._handler.half_closed()

    def closed(self) -> None:
        self._handler.closed()

    def writable(self) -> None:
        self._handler.writable()

    def end(self) -> None:
        if _is_open(self._stream):
            self._handler.closed()
            self._stream.finish(errors.NO_LEADER)


class _Held:
    """A stream that waits for a leader, or for its token's entry. It buffers the client's
    messages.
    """

    def __init__(
        self,
        stream: ServerStream,
        on_release: Callable[[], StreamHandler],
        on_abandon: Callable[[], StreamHandler],
    ) -> None:
        """One of the two callbacks is called, once, and returns the handler that takes over."""
        self.stream, self._on_release, self._on_abandon = stream, on_release, on_abandon
        self._handler: StreamHandler | None = None
        self._messages: list[bytes] = []
        self._room = _MOST_HELD
        self._is_half_closed = False

    def message(self, data: bytes) -> None:
        if self._handler is not None:
            self._handler.message(data)
            return
        self._room -= 5 + len(data)
        self._messages.append(data)
        if self._room < 0:
            self.abandon()

    def half_closed(self) -> None:
        self._is_half_closed = True
        if self._handler is not None:
            self._handler.half_closed()

    def closed(self) -> None:
        if self._handler is not None:
            self._handler.closed()

    def writable(self) -> None:
        if self._handler is not None:
            self._handler.writable()

    def release(self) -> None:
        """Ends the wait because it has succeeded."""
        self._hand_over(self._on_release)

    def abandon(self) -> None:
        """Ends the wait because it has failed, or because the buffer is full."""
        self._hand_over(self._on_abandon)

    def _hand_over(self, open_: Callable[[], StreamHandler]) -> None:
        messages, self._messages = self._messages, []
        if self._handler is not None or not _is_open(self.stream):
            return
        try:
            self._handler = open_()
            for data in messages:
                if _is_open(self.stream):
                    self._handler.message(data)
            if self._is_half_closed and _is_open(self.stream):
                self._handler.half_closed()
        except Exception:
            self.closed()
            self.stream.finish(errors.INTERNAL)
            raise


class Refused:
    """The handler of a rejected stream, which ignores all further input."""

    def message(self, data: bytes) -> None:
        pass

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        pass

    def writable(self) -> None:
        pass


def _reject(stream: ServerStream, status: Status) -> StreamHandler:
    stream.finish(status)
    return Refused()


def _is_open(stream: ServerStream) -> bool:
    return not stream.closed and stream.ending is None


def _wants_leader(head: RequestHead) -> bool:
    return head.metadata.get(_HAS_LEADER) == b"true"


def _learner_may(path: str, message: bytes) -> bool:
    if path != _RANGE:
        return path in _FOR_LEARNERS
    try:
        return RangeRequest.FromString(message).serializable
    except DecodeError:
        return True  # it fails immediately with the parse error
