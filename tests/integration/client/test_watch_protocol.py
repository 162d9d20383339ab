"""Tests watches against a scripted server, for responses that real etcd sends only in
rare races.
"""

import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from rusd.client import Client, RolledBackError, errors, watch_stream
from rusd.pb import kv_pb2
from rusd.pb import rpc_pb2 as rpc
from tests.integration.client.conftest import WAIT_S
from tests.support.members import wait_for


class ScriptedWatchServer:
    """A fake Watch service that confirms each watcher at revision 100 and sends what the test
    queues.
    """

    def __init__(self) -> None:
        self.version = "3.7.0"
        self.status_calls = self.progress_requests = 0
        self.created_watchers = 0
        self.revision = 1000
        """The cluster's revision, which a linearizable read waits for."""
        self._responses: queue.SimpleQueue[rpc.WatchResponse | None] = queue.SimpleQueue()
        self._threads = ThreadPoolExecutor(6)
        self.server = grpc.server(self._threads)
        serialize = lambda message: message.SerializeToString()  # noqa: E731
        watch = grpc.stream_stream_rpc_method_handler(
            self._watch, rpc.WatchRequest.FromString, serialize
        )
        status = grpc.unary_unary_rpc_method_handler(self._status, None, serialize)
        read = grpc.unary_unary_rpc_method_handler(
            self._range, rpc.RangeRequest.FromString, serialize
        )
        self.server.add_generic_rpc_handlers(
            [
                grpc.method_handlers_generic_handler("etcdserverpb.KV", {"Range": read}),
                grpc.method_handlers_generic_handler("etcdserverpb.Watch", {"Watch": watch}),
                grpc.method_handlers_generic_handler(
                    "etcdserverpb.Maintenance", {"Status": status}
                ),
            ]
        )
        self.endpoint = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def send(self, watch_id: int, revision: int, *events: int, created: bool = False) -> None:
        self._responses.put(
            rpc.WatchResponse(
                header=rpc.ResponseHeader(revision=revision),
                watch_id=watch_id,
                created=created,
                events=[kv_pb2.Event(kv=kv_pb2.KeyValue(mod_revision=each)) for each in events],
            )
        )

    def cancel(self, watch_id: int, reason: str) -> None:
        self._responses.put(
            rpc.WatchResponse(watch_id=watch_id, canceled=True, cancel_reason=reason)
        )

    def _range(self, request: rpc.RangeRequest, context: Any) -> rpc.RangeResponse:
        revision = 100 if request.serializable else self.revision
        if request.revision > revision:
            context.abort(grpc.StatusCode.OUT_OF_RANGE, errors.FUTURE_REVISION)
        return rpc.RangeResponse(header=rpc.ResponseHeader(revision=revision))

    def _status(self, *_: object) -> rpc.StatusResponse:
        self.status_calls += 1
        return rpc.StatusResponse(version=self.version)

    def _watch(self, requests: Iterator[rpc.WatchRequest], context: Any) -> Iterator[Any]:
        # The end of an earlier stream must not end this one.
        responses = self._responses = queue.SimpleQueue()

        def read() -> None:
            watchers = 0
            for request in requests:
                if request.HasField("create_request"):
                    self.send(watchers, 100, created=True)
                    watchers += 1
                    self.created_watchers += 1
                self.progress_requests += request.HasField("progress_request")

        context.add_callback(lambda: responses.put(None))
        self._threads.submit(read)
        return iter(responses.get, None)


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedWatchServer]:
    monkeypatch.setattr(watch_stream, "PROGRESS_INTERVAL_S", 0.02)
    script = ScriptedWatchServer()
    yield script
    script.server.stop(None).wait()


@pytest.fixture
def client(script: ScriptedWatchServer) -> Iterator[Client]:
    with Client(script.endpoint, timeout=WAIT_S, keepalive_timeout=WAIT_S) as client:
        yield client


def test_lagging_member_does_not_move_a_watch_back(
    script: ScriptedWatchServer, client: Client
) -> None:
    watch = client.watch("k", start_revision=200)
    script.send(0, 150)
    script.send(0, 160, 160)
    script.send(0, 201, 199, 200, 201)
    assert [event.revision for event in watch.poll(WAIT_S)] == [200, 201]


def test_progress_from_before_a_watch_does_not_skip_its_events(
    script: ScriptedWatchServer, client: Client
) -> None:
    with client.watch("other"):
        wait_for(lambda: script.progress_requests > 0, WAIT_S, "a progress request")
        watch = client.watch("k", start_revision=50)
        script.send(-1, 100)
        script.send(1, 100, 60)
        script.send(1, 101, 101)
        assert [event.revision for event in watch.poll(WAIT_S)] == [60]


def test_progress_requested_after_a_watch_advances_it_in_a_quiet_store(
    script: ScriptedWatchServer, client: Client
) -> None:
    watch = client.watch("k", start_revision=50)
    script.send(-1, 100)
    wait_for(lambda: not watch.poll(0) and watch.revision == 100, WAIT_S, "the progress")


def test_progress_does_not_fill_the_buffer_of_a_quiet_watch(
    script: ScriptedWatchServer, client: Client
) -> None:
    quiet = client.watch("quiet")
    marker = client.watch("marker")
    for revision in range(101, 110):
        script.send(0, revision)
    script.send(1, 110, 110)
    assert marker.poll(WAIT_S)
    assert quiet._core._subscription is not None
    assert len(quiet._core._subscription.buffer) == 1
    assert (quiet.poll(0), quiet.revision) == ([], 109)


def test_progress_is_not_requested_from_a_release_that_reports_it_early(
    script: ScriptedWatchServer, client: Client
) -> None:
    script.version = "3.5.12"
    watches = client._core._watches
    with client.watch("k"):
        wait_for(lambda: script.status_calls > 0, WAIT_S, "the version check")
        for _ in range(2):  # the second request starts only after the first has been handled
            watches.request_progress()
            wait_for(lambda: not watches._needs_progress, WAIT_S, "the next round")
        client.watch("ordered after any progress request").close()
    assert script.progress_requests == 0


def test_rollback_behind_an_unbroken_stream_is_told_apart_from_lag(
    script: ScriptedWatchServer, client: Client
) -> None:
    watch = client.watch("k")
    script.send(0, 200)
    wait_for(lambda: not watch.poll(0.01) and watch.revision == 200, WAIT_S, "the progress")
    client._core._watches._suspect_rollback()  # as after a reconnect to this lagging member
    script.send(0, 201)
    wait_for(lambda: not watch.poll(0.01) and watch.revision == 201, WAIT_S, "the verification")
    script.revision = 150
    with pytest.raises(RolledBackError):
        watch.poll(WAIT_S / 2)


def test_watch_without_a_token_resumes_after_an_old_auth_revision(
    script: ScriptedWatchServer, client: Client
) -> None:
    watch = client.watch("k")
    reason = "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old"
    script.cancel(0, reason)
    wait_for(lambda: script.created_watchers == 2, WAIT_S, "a new watcher")
    script.send(0, 201, 201)
    assert [event.revision for event in watch.poll(WAIT_S)] == [201]
