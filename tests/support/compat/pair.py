"""Runs the same steps on etcd (the reference) and the server under test (the subject).

Unary responses are compared one by one. Watch responses arrive asynchronously, so the comparison
covers each stream's sequence of control responses and each watcher's sequence of events. Events are
also checked against a watcher of all keys on the reference.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import grpc
from google.protobuf.message import Message

from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from tests.support.compat.client import (
    RESPONSE_TIMEOUT_S,
    CompatClient,
    WatchRecorder,
    one_line,
)
from tests.support.compat.steps import (
    CallStep,
    CloseStreamStep,
    CompatStep,
    KeepAliveStep,
    SettleStep,
    WatchStep,
)
from tests.support.members import wait_for

_FILTER_BY_EVENT_TYPE = {
    kv.Event.PUT: rpc.WatchCreateRequest.NOPUT,
    kv.Event.DELETE: rpc.WatchCreateRequest.NODELETE,
}


class DifferenceError(AssertionError):
    """The two servers responded differently, or one violated an API guarantee."""


@dataclass(slots=True)
class _WatcherModel:
    """Models an active watcher, to predict which events it must receive."""

    create: rpc.WatchCreateRequest
    start_revision: int
    compacted: int
    """The compact revision at creation. Events up to it have no prev_kv."""

    def expected_event(self, event: kv.Event) -> kv.Event | None:
        """Returns `event` as this watcher must receive it, or None if it must not."""
        key = self.create.key or b"\0"
        end = self.create.range_end
        inside = event.kv.key == key if not end else event.kv.key >= key
        if not inside or (end not in (b"", b"\0") and event.kv.key >= end):
            return None
        if (
            event.kv.mod_revision < self.start_revision
            or _FILTER_BY_EVENT_TYPE[event.type] in self.create.filters
        ):
            return None
        if self.create.prev_kv and event.kv.mod_revision > self.compacted:
            return event
        without_prev_kv = kv.Event()
        without_prev_kv.CopyFrom(event)
        without_prev_kv.ClearField("prev_kv")
        return without_prev_kv


class _StreamPair:
    """The same Watch stream on both servers."""

    def __init__(self, reference: WatchRecorder, subject: WatchRecorder) -> None:
        self.streams = (reference, subject)
        self.watchers: dict[int, _WatcherModel] = {}
        self.compacted_ids: set[int] = set()
        """Watchers cancelled by compaction. etcd 3.5 keeps their IDs and withholds progress."""

    def send(self, request: rpc.WatchRequest) -> None:
        for stream in self.streams:
            stream.send(request)

    def close(self) -> None:
        for stream in self.streams:
            stream.close()


class ServerPair:
    """Runs KV, lease and watch steps on both servers, and compares the results."""

    skipped_count = 0
    client_class = CompatClient
    """The client class used for both servers."""

    def __init__(
        self, reference: grpc.Channel, subject: grpc.Channel, seconds: float = RESPONSE_TIMEOUT_S
    ) -> None:
        """Takes ownership of channels to two fresh servers. `seconds` limits each wait."""
        self._timeout_s = seconds
        self.revision = 1
        self.compacted = 0
        self._clients = (self.client_class(reference), self.client_class(subject))
        self._streams: dict[int, _StreamPair] = {}
        self._history = self._clients[0].watch_stream(seconds)
        everything = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", prev_kv=True)
        self._history.send(rpc.WatchRequest(create_request=everything))
        if not self._history.wait(lambda: bool(self._history.controls)):
            raise DifferenceError("the reference did not create the history watcher")

    def close(self) -> None:
        for pair in self._streams.values():
            pair.close()
        self._history.close()
        for client in self._clients:
            client.close()

    def watch_ids(self, stream: int) -> list[int]:
        """Returns the IDs of a stream's active watchers."""
        return sorted(self._streams[stream].watchers) if stream in self._streams else []

    def run(self, step: CompatStep) -> None:
        """Runs one step on both servers. Raises DifferenceError if the results differ."""
        match step:
            case CallStep():
                self._call(step)
            case KeepAliveStep(lease):
                responses = [client.keep_alive(lease) for client in self._clients]
                assert_same(*responses)
            case WatchStep(stream, request):
                self._watch(stream, request)
            case CloseStreamStep(stream):
                if stream in self._streams:
                    self._streams.pop(stream).close()
            case SettleStep():
                self.settle()

    def _call(self, call: CallStep) -> None:
        if call.method == "Compact":
            self._sync_watchers()
        pending = [client.start_call(call.method, call.request) for client in self._clients]
        expected, actual = (response() for response in pending)
        assert_same(expected, actual)
        if expected.response is not None:
            header: rpc.ResponseHeader = getattr(expected.response, "header")  # noqa: B009
            self.revision = max(self.revision, header.revision)
            if isinstance(call.request, rpc.CompactionRequest):
                self.compacted = call.request.revision

    def _watch(self, number: int, request: rpc.WatchRequest) -> None:
        if number not in self._streams:
            reference, subject = self._clients
            self._streams[number] = _StreamPair(
                reference.watch_stream(self._timeout_s), subject.watch_stream(self._timeout_s)
            )
        pair = self._streams[number]
        match request.WhichOneof("request_union"):
            case "create_request":
                self._create_watcher(pair, request)
            case "cancel_request":
                self._cancel_watcher(pair, request)
            case _:
                self._check_progress(pair)

    def _create_watcher(self, pair: _StreamPair, request: rpc.WatchRequest) -> None:
        create = request.create_request
        if create.watch_id in pair.compacted_ids:
            return
        known = len(pair.streams[0].controls)
        compacted = 0 < create.start_revision < self.compacted
        pair.send(request)
        first, *rest = _compare_controls(pair, known, at_most=2 if compacted else 1)
        if rest:
            pair.compacted_ids.add(first.watch_id)
        if first.canceled or rest:
            return
        start = create.start_revision or first.header.revision + 1
        pair.watchers[first.watch_id] = _WatcherModel(create, start, self.compacted)

    def _cancel_watcher(self, pair: _StreamPair, request: rpc.WatchRequest) -> None:
        watch_id = request.cancel_request.watch_id
        if watch_id in pair.compacted_ids:
            return
        if watch_id not in pair.watchers:
            pair.send(request)  # gets no response, which later comparisons verify
            return
        self.settle()
        known = len(pair.streams[0].controls)
        pair.send(request)
        _compare_controls(pair, known, at_most=1)
        del pair.watchers[watch_id]

    def _sync_watchers(self) -> None:
        """Ensures that no watcher is unsynced, since compaction would race with it.

        A response to a progress request proves that a stream is synced. Streams that may not
        respond to one are closed.
        """
        for number, pair in list(self._streams.items()):
            if pair.watchers and not self._responds_to_progress(pair):
                self._streams.pop(number).close()
            else:
                self._check_progress(pair)

    def _responds_to_progress(self, pair: _StreamPair) -> bool:
        """Returns True if etcd 3.5 responds to a progress request once synced.

        It does not if the stream has no watcher, a watcher that starts in the future, or one that
        compaction cancelled.
        """
        starts = [watcher.create.start_revision for watcher in pair.watchers.values()]
        return bool(starts) and max(starts) <= self.revision and not pair.compacted_ids

    def _check_progress(self, pair: _StreamPair) -> None:
        if not self._responds_to_progress(pair):
            return
        self.settle()
        # A client cannot tell whether a watcher is unsynced, so retry until there is a response.
        for stream in pair.streams:
            stream.progress.clear()
            try:
                wait_for(partial(_request_progress, stream), self._timeout_s, "a progress response")
            except TimeoutError as error:
                raise DifferenceError(str(error)) from None
            response = stream.progress[-1]
            if (response.watch_id, response.header.revision) != (-1, self.revision):
                raise DifferenceError(f"progress at {self.revision}: {one_line(response)}")

    def settle(self) -> None:
        """Waits until every watcher on both servers has exactly its expected events."""

        def caught_up() -> bool:
            events = self._history.events[0]
            return self.revision == 1 or (
                bool(events) and events[-1].kv.mod_revision >= self.revision
            )

        if not self._history.wait(caught_up):
            raise DifferenceError(f"the reference's history watcher did not reach {self.revision}")
        history = list(self._history.events[0])
        for number, pair in self._streams.items():
            _assert_same_messages(
                "control responses", pair.streams[0].controls, pair.streams[1].controls
            )
            for watch_id, watcher in pair.watchers.items():
                expected = [
                    actual for event in history if (actual := watcher.expected_event(event))
                ]
                for name, stream in zip(("reference", "subject"), pair.streams, strict=True):
                    label = f"{name}, stream {number}, watcher {watch_id}"
                    _assert_same_messages(
                        label, expected, stream.await_events(watch_id, len(expected))
                    )
                    if stream.errors:
                        raise DifferenceError(f"{name}, stream {number}: {stream.errors}")


def _request_progress(stream: WatchRecorder) -> bool:
    stream.send(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()))
    return stream.wait(lambda: bool(stream.progress), 0.2)


def _compare_controls(pair: _StreamPair, known: int, at_most: int) -> list[rpc.WatchResponse]:
    """Waits for the control responses after the first `known`, and compares both servers'.

    A response that cancels the watcher is the last one awaited.
    """
    reference, subject = (stream.await_controls(known, at_most) for stream in pair.streams)
    _assert_same_messages("control responses", reference, subject)
    if not reference:
        raise DifferenceError("no control response")
    return reference


def assert_same(expected: object, actual: object) -> None:
    """Raises DifferenceError unless both servers have responded, and their results are equal."""
    text = str(expected) if getattr(expected, "response", None) is None else ""
    if text.startswith("UNAVAILABLE") and "etcdserver" not in text:
        raise DifferenceError(f"the reference is down: {text}")
    if expected != actual:
        raise DifferenceError(f"\n  reference: {expected}\n  subject:   {actual}")


def _assert_same_messages(
    label: str, expected: Sequence[Message], actual: Sequence[Message]
) -> None:
    if expected == actual:
        return
    index = next(
        (i for i, (a, b) in enumerate(zip(expected, actual, strict=False)) if a != b),
        min(len(expected), len(actual)),
    )
    texts = [
        one_line(each[index]) if index < len(each) else "nothing" for each in (expected, actual)
    ]
    raise DifferenceError(
        f"{label}: item {index} of {len(expected)} and {len(actual)} differs"
        f"\n  expected: {texts[0]}\n  actual:   {texts[1]}"
    )
