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
from tests.compat.client import Answer, Client
from tests.conftest import StartMember
from tests.members import Member, running_cluster, wait_for
from tests.methods import KEEP_ALIVE, WATCH

SECONDS = 30.0
CLIENTS = 5
WINDOW = 20
"""Number of concurrent requests per client."""


@pytest.fixture(params=["etcd", "subject"], name="member")
def each_member(request: pytest.FixtureRequest, start_member: StartMember) -> Member:
    """A fresh etcd, to validate the test, then a fresh server under test."""
    command: Sequence[str] = request.getfixturevalue(f"{request.param}_command")
    return start_member(command)


class Writer:
    """Puts unique keys from `REQUESTS_PER_CLIENT` threads, until a put fails."""

    def __init__(self, member: Member, number: int) -> None:
        self.answers: dict[bytes, Answer] = {}
        self._client = Client(member.channel())
        wait_for(self._connected, SECONDS, "a connection")
        self._number = number
        self._failed = threading.Event()
        self._threads = [threading.Thread(target=self._put, args=(each,)) for each in range(WINDOW)]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def join(self) -> None:
        for thread in self._threads:
            thread.join(SECONDS)
            assert not thread.is_alive()
        self._client.close()

    def _connected(self) -> bool:
        return self._client.call("Status", rpc.StatusRequest()).code == "OK"

    def _put(self, lane: int) -> None:
        number = 0
        while not self._failed.is_set():
            key = b"%d-%d-%d" % (self._number, lane, number)
            answer = self._client.call("Put", rpc.PutRequest(key=key, value=b"v" * 100))
            self.answers[key] = answer
            number += 1
            if answer.code != "OK":
                self._failed.set()


def keys_of(member: Member) -> set[bytes]:
    client = Client(member.channel())
    everything = rpc.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)
    found = client.call("Range", everything).response
    client.close()
    assert isinstance(found, rpc.RangeResponse)
    return {pair.key for pair in found.kvs}


def stopped_under_load(member: Member) -> dict[str, set[bytes]]:
    """Sends SIGTERM while clients write. Returns the keys of their puts by status code."""
    writers = [Writer(member, number) for number in range(CLIENTS)]
    for writer in writers:
        writer.start()
    wait_for(lambda: all(len(each.answers) > 100 for each in writers), SECONDS, "load")
    begin = time.monotonic()
    member.terminate()
    assert member.wait_exit(SECONDS) == -signal.SIGTERM
    print("exited after", time.monotonic() - begin, "s")
    found: defaultdict[str, set[bytes]] = defaultdict(set)
    for writer in writers:
        writer.join()
        for key, answer in writer.answers.items():
            found[answer.code].add(key)
    assert found.keys() == {"OK", "UNAVAILABLE"}
    return found


def test_what_was_taken_is_answered_and_what_was_not_is_not_done(member: Member) -> None:
    """The status of every put says whether it was applied."""
    with pytest.raises(TimeoutError, match="did not end"):
        member.wait_exit(0.01)
    answered = stopped_under_load(member)
    member.start()
    assert keys_of(member) == answered["OK"]


def test_a_leader_hands_over_and_answers_what_it_took(
    tmp_path: Path, subject_command: Sequence[str]
) -> None:
    """Every put gets a response despite the leader transfer, and no acknowledged put is lost."""
    with running_cluster(subject_command, tmp_path) as cluster:
        answered = stopped_under_load(cluster.leader())
        assert keys_of(cluster.leader()) >= answered["OK"]


def test_streams_end_with_an_error_that_clients_try_again(
    start_member: StartMember, subject_command: Sequence[str]
) -> None:
    """Watchers get all acknowledged events, then UNAVAILABLE. Keep-alives get UNAVAILABLE too.

    A client that immediately opens another stream does not delay shutdown. etcd 3.5 closes streams
    the same way, but waits for its request timeout of 7 s while one is open.
    """
    member = start_member(subject_command)
    with ExitStack() as stack:
        channel = stack.enter_context(member.channel())
        client = Client(channel)
        stream = client.watch_stream()
        create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0")
        stream.send(rpc.WatchRequest(create_request=create))
        assert stream.await_controls(0, 1)
        lease = client.call("LeaseGrant", rpc.LeaseGrantRequest(TTL=600)).response
        assert isinstance(lease, rpc.LeaseGrantResponse)
        ended: queue.Queue[grpc.RpcError] = queue.Queue()
        keeper = threading.Thread(target=partial(_keep_alive, channel, lease.ID, ended))
        keeper.start()
        again = threading.Thread(target=partial(_watch_again, channel))
        again.start()
        for number in range(20):
            assert client.call("Put", rpc.PutRequest(key=b"%d" % number)).code == "OK"
        begin = time.monotonic()
        member.terminate()
        assert member.wait_exit(SECONDS) == -signal.SIGTERM
        print("exited after", time.monotonic() - begin, "s")
        assert stream.wait(lambda: bool(stream.faults), SECONDS)
        assert len(stream.events[0]) == 20
        (fault,) = stream.faults
        assert fault.startswith("the stream ended: UNAVAILABLE")
        error = ended.get(timeout=SECONDS)
        assert error.code() is grpc.StatusCode.UNAVAILABLE
        for thread in (keeper, again):
            thread.join(SECONDS)
            assert not thread.is_alive()


def _keep_alive(channel: grpc.Channel, lease: int, ended: "queue.Queue[grpc.RpcError]") -> None:
    done = threading.Event()

    def requests() -> Iterator[rpc.LeaseKeepAliveRequest]:
        yield rpc.LeaseKeepAliveRequest(ID=lease)
        done.wait(SECONDS)

    call = KEEP_ALIVE.on(channel)(requests())
    try:
        for _ in call:
            pass
    except grpc.RpcError as error:
        ended.put(error)
    done.set()


def _watch_again(channel: grpc.Channel) -> None:
    """Reopens a watch whenever it fails, as clients do, until the server is unreachable."""
    while True:
        done = threading.Event()

        def requests(done: threading.Event = done) -> Iterator[rpc.WatchRequest]:
            yield rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"again"))
            done.wait(SECONDS)

        call = WATCH.on(channel)(requests())
        try:
            for _ in call:
                pass
        except grpc.RpcError as error:
            if "onnect" in (error.details() or ""):
                return
        finally:
            done.set()


def test_the_status_is_the_signals(member: Member) -> None:
    """The parent process sees which signal ended the member, as with etcd."""
    os.kill(member.pid, signal.SIGINT)
    assert member.wait_exit(SECONDS) == -signal.SIGINT


def test_a_second_signal_ends_it_at_once(
    start_member: StartMember, subject_command: Sequence[str]
) -> None:
    """An operator does not need SIGKILL, and acknowledged writes survive."""
    member = start_member(subject_command)
    client = Client(member.channel())
    assert client.call("Put", rpc.PutRequest(key=b"k")).code == "OK"
    # An unresponsive client delays the graceful shutdown.
    with socket.create_connection(("127.0.0.1", member.port)) as silent:
        silent.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\4" + bytes(5))
        assert silent.recv(100)
        member.terminate()
        wait_for(lambda: "shutting down" in member.log, SECONDS, "the first signal")
        member.terminate()
        assert member.wait_exit(SECONDS) == -signal.SIGTERM
        assert "closed etcd server" not in member.log, "it finished its graceful shutdown"
    client.close()
    member.start()
    client = Client(member.channel())
    answer = client.call("Range", rpc.RangeRequest(key=b"k")).response
    assert isinstance(answer, rpc.RangeResponse)
    assert answer.count == 1
    client.close()


def test_who_watches_hears_that_the_member_stops(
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
