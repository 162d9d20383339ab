"""Graceful shutdown: accepted calls get a response, and rejected calls have no effect.

Streams close with a retryable error, and the exit status matches etcd's.
"""

import os
import queue
import signal
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from rusd.pb import rpc_pb2 as rpc
from tests.conftest import StartMember
from tests.support.compat.client import CallResult, CompatClient
from tests.support.members import Member, running_cluster, wait_for
from tests.support.methods import KEEP_ALIVE_METHOD, WATCH_METHOD

TIMEOUT_S = 30.0
CLIENT_COUNT = 5
REQUESTS_PER_CLIENT = 20
"""Number of concurrent requests per client."""


@pytest.fixture(params=["etcd", "subject"], name="member")
def each_member(request: pytest.FixtureRequest, start_member: StartMember) -> Member:
    """A fresh etcd, to validate the test, then a fresh server under test."""
    command: Sequence[str] = request.getfixturevalue(f"{request.param}_command")
    return start_member(command)


class PutLoad:
    """Puts unique keys from `REQUESTS_PER_CLIENT` threads, until a put fails."""

    def __init__(self, member: Member, number: int) -> None:
        self.results: dict[bytes, CallResult] = {}
        self._client = CompatClient(member.channel())
        wait_for(self._is_connected, TIMEOUT_S, "a connection")
        self._number = number
        self._failed = threading.Event()
        self._threads = [
            threading.Thread(target=self._put, args=(each,)) for each in range(REQUESTS_PER_CLIENT)
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def join(self) -> None:
        for thread in self._threads:
            thread.join(TIMEOUT_S)
            assert not thread.is_alive()
        self._client.close()

    def _is_connected(self) -> bool:
        return self._client.call("Status", rpc.StatusRequest()).code == "OK"

    def _put(self, thread_index: int) -> None:
        number = 0
        while not self._failed.is_set():
            key = b"%d-%d-%d" % (self._number, thread_index, number)
            response = self._client.call("Put", rpc.PutRequest(key=key, value=b"v" * 100))
            self.results[key] = response
            number += 1
            if response.code != "OK":
                self._failed.set()


def all_keys(member: Member) -> set[bytes]:
    client = CompatClient(member.channel())
    everything = rpc.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)
    found = client.call("Range", everything).response
    client.close()
    assert isinstance(found, rpc.RangeResponse)
    return {pair.key for pair in found.kvs}


def stop_under_load(member: Member) -> dict[str, set[bytes]]:
    """Sends SIGTERM while clients write. Returns the keys of their puts by status code."""
    writers = [PutLoad(member, number) for number in range(CLIENT_COUNT)]
    for writer in writers:
        writer.start()
    wait_for(lambda: all(len(each.results) > 100 for each in writers), TIMEOUT_S, "load")
    start = time.monotonic()
    member.terminate()
    assert member.wait_exit(TIMEOUT_S) == -signal.SIGTERM
    print("exited after", time.monotonic() - start, "s")
    found: defaultdict[str, set[bytes]] = defaultdict(set)
    for writer in writers:
        writer.join()
        for key, response in writer.results.items():
            found[response.code].add(key)
    assert found.keys() == {"OK", "UNAVAILABLE"}
    return found


def test_shutdown_applies_exactly_the_acknowledged_puts(member: Member) -> None:
    """The status of every put says whether it was applied."""
    with pytest.raises(TimeoutError, match="did not exit"):
        member.wait_exit(0.01)
    keys_by_code = stop_under_load(member)
    member.start()
    assert all_keys(member) == keys_by_code["OK"]


@pytest.mark.soak
def test_leader_shutdown_loses_no_acknowledged_put(
    tmp_path: Path, subject_command: Sequence[str]
) -> None:
    """Every put gets a response despite the leader transfer, and no acknowledged put is lost."""
    # An election during the load would fail puts, and stop their writers before the shutdown.
    with running_cluster(subject_command, tmp_path, flags=("--election-timeout=5000",)) as cluster:
        keys_by_code = stop_under_load(cluster.leader())
        assert all_keys(cluster.leader()) >= keys_by_code["OK"]


def test_shutdown_closes_streams_with_unavailable(
    start_member: StartMember, subject_command: Sequence[str]
) -> None:
    """Watchers get all acknowledged events, then UNAVAILABLE. Keep-alives get UNAVAILABLE too.

    A client that immediately opens another stream does not delay shutdown. etcd 3.5 closes streams
    the same way, but waits for its request timeout of 7 s while one is open.
    """
    member = start_member(subject_command)
    with ExitStack() as stack:
        channel = stack.enter_context(member.channel())
        client = CompatClient(channel)
        stream = client.watch_stream()
        create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0")
        stream.send(rpc.WatchRequest(create_request=create))
        assert stream.await_controls(0, 1)
        lease = client.call("LeaseGrant", rpc.LeaseGrantRequest(TTL=600)).response
        assert isinstance(lease, rpc.LeaseGrantResponse)
        errors: queue.Queue[grpc.RpcError] = queue.Queue()
        keep_alive_thread = threading.Thread(target=partial(_keep_alive, channel, lease.ID, errors))
        keep_alive_thread.start()
        rewatch_thread = threading.Thread(target=partial(_rewatch_until_unreachable, channel))
        rewatch_thread.start()
        for number in range(20):
            assert client.call("Put", rpc.PutRequest(key=b"%d" % number)).code == "OK"
        start = time.monotonic()
        member.terminate()
        assert member.wait_exit(TIMEOUT_S) == -signal.SIGTERM
        print("exited after", time.monotonic() - start, "s")
        assert stream.wait(lambda: bool(stream.errors), TIMEOUT_S)
        assert len(stream.events[0]) == 20
        (stream_error,) = stream.errors
        assert stream_error.startswith("the stream ended: UNAVAILABLE")
        error = errors.get(timeout=TIMEOUT_S)
        assert error.code() is grpc.StatusCode.UNAVAILABLE
        for thread in (keep_alive_thread, rewatch_thread):
            thread.join(TIMEOUT_S)
            assert not thread.is_alive()


def _keep_alive(channel: grpc.Channel, lease: int, errors: "queue.Queue[grpc.RpcError]") -> None:
    done = threading.Event()

    def requests() -> Iterator[rpc.LeaseKeepAliveRequest]:
        yield rpc.LeaseKeepAliveRequest(ID=lease)
        done.wait(TIMEOUT_S)

    call = KEEP_ALIVE_METHOD.bind(channel)(requests())
    try:
        for _ in call:
            pass
    except grpc.RpcError as error:
        errors.put(error)
    done.set()


def _rewatch_until_unreachable(channel: grpc.Channel) -> None:
    """Reopens a watch whenever it fails, as clients do, until the server is unreachable."""
    while True:
        done = threading.Event()

        def requests(done: threading.Event = done) -> Iterator[rpc.WatchRequest]:
            yield rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"again"))
            done.wait(TIMEOUT_S)

        call = WATCH_METHOD.bind(channel)(requests())
        try:
            for _ in call:
                pass
        except grpc.RpcError as error:
            if "onnect" in (error.details() or ""):
                return
        finally:
            done.set()


def test_exit_status_reports_the_signal(member: Member) -> None:
    """The parent process sees which signal ended the member, as with etcd."""
    os.kill(member.pid, signal.SIGINT)
    assert member.wait_exit(TIMEOUT_S) == -signal.SIGINT


def test_second_signal_exits_immediately(
    start_member: StartMember, subject_command: Sequence[str]
) -> None:
    """An operator does not need SIGKILL, and acknowledged writes survive."""
    member = start_member(subject_command)
    client = CompatClient(member.channel())
    assert client.call("Put", rpc.PutRequest(key=b"k")).code == "OK"
    # An unresponsive client delays the graceful shutdown.
    with socket.create_connection(("127.0.0.1", member.port)) as silent:
        silent.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\4" + bytes(5))
        assert silent.recv(100)
        member.terminate()
        wait_for(lambda: "shutting down" in member.log, TIMEOUT_S, "the first signal")
        member.terminate()
        assert member.wait_exit(TIMEOUT_S) == -signal.SIGTERM
        assert "closed etcd server" not in member.log, "it finished its graceful shutdown"
    client.close()
    member.start()
    client = CompatClient(member.channel())
    response = client.call("Range", rpc.RangeRequest(key=b"k")).response
    assert isinstance(response, rpc.RangeResponse)
    assert response.count == 1
    client.close()


def test_health_watch_reports_not_serving_on_shutdown(
    start_member: StartMember, subject_command: Sequence[str]
) -> None:
    member = start_member(subject_command)
    with member.channel() as channel:
        watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        assert next(watch).status == health_pb2.HealthCheckResponse.SERVING
        member.terminate()
        assert next(watch).status == health_pb2.HealthCheckResponse.NOT_SERVING
        with pytest.raises(grpc.RpcError) as caught:
            next(watch)
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
