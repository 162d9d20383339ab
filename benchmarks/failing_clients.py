"""Measures how a member serves a healthy client while many others freeze or reconnect."""

import socket
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from random import Random
from typing import Final

from hpack import Encoder

from benchmarks import requests
from benchmarks.load import LoadError
from benchmarks.machine import threads
from benchmarks.testbed import (
    BenchmarkTestbed,
    Workload,
    WorkloadGroup,
    memory_environment,
    no_data,
    single_row,
)
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.fd_limit import raise_limit
from rusd.wire.http2 import frames
from tests.support.methods import UNARY_METHODS
from tests.support.overload import KV, MIB, WATCH

_TIMEOUT_S: Final = 120.0
_FROZEN_CLIENTS: Final = 300
_UNREAD_PUTS: Final = 400
_UNREAD_VALUE_BYTES: Final = 5000
_VERSIONS: Final = 20
"""Of each resuming client's key. They fit into one HTTP/2 frame, which so splits no value."""
_OLD_VALUE: Final = requests.RANDOM * 500
_LAST_VALUE: Final = b"the last version"
_WATCH_HEADERS: Final = {
    ":method": "POST",
    ":scheme": "http",
    ":path": WATCH,
    ":authority": "bench",
    "content-type": "application/grpc",
}
_OPEN_WATCH_STREAM: Final = (
    frames.PREFACE
    + frames.encode_settings({})
    + frames.encode_frame(frames.SETTINGS, frames.ACK, 0, b"")
    + frames.encode_frame(
        frames.HEADERS, frames.END_HEADERS, 1, Encoder().encode(_WATCH_HEADERS.items())
    )
)


def _open_watch(sockets: ExitStack, testbed: BenchmarkTestbed, request: bytes) -> socket.socket:
    """Sends a watch request on a new connection. A bare socket costs the machine almost nothing."""
    connection = sockets.enter_context(
        socket.create_connection((testbed.member.host, testbed.port), _TIMEOUT_S)
    )
    connection.sendall(_OPEN_WATCH_STREAM + frames.encode_frame(frames.DATA, 0, 1, request))
    return connection


def _read_until(connection: socket.socket, value: bytes) -> None:
    received = b""
    while value not in received:
        if not (data := connection.recv(MIB)):
            raise LoadError("the member closed a watcher's connection")
        received += data


def _limit_memory(testbed: BenchmarkTestbed) -> None:
    testbed.member.environment = memory_environment(512 * MIB)


def _event_beside_frozen_clients(testbed: BenchmarkTestbed) -> float:
    """Returns the longest time in ms from sending a small put to its event.

    Each follows a put that the frozen clients watch, and do not read.
    """
    random = Random(0)
    with ExitStack() as sockets, testbed.member.channel() as channel:
        put = UNARY_METHODS[rpc.PutRequest].bind(channel)
        frozen = [
            _open_watch(sockets, testbed, requests.watch_group("busy"))
            for _ in range(_FROZEN_CLIENTS)
        ]
        create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"own"))
        watch = channel.stream_stream(WATCH, response_deserializer=rpc.WatchResponse.FromString)
        responses = watch(iter([create.SerializeToString()]), timeout=_TIMEOUT_S)
        next(responses)
        for connection in frozen:
            _read_until(connection, b"\x18\x01")  # WatchResponse.created
        longest_s = 0.0
        for number in range(_UNREAD_PUTS):
            value = random.randbytes(_UNREAD_VALUE_BYTES)
            put(rpc.PutRequest(key=requests.key("busy", number), value=value), timeout=_TIMEOUT_S)
            started_at = time.monotonic()
            put(rpc.PutRequest(key=b"own", value=requests.VALUE), timeout=_TIMEOUT_S)
            if not next(responses).events:
                raise LoadError("the healthy client's watch was cancelled")
            longest_s = max(longest_s, time.monotonic() - started_at)
    return 1000 * longest_s


def _write_history(testbed: BenchmarkTestbed) -> None:
    keys = testbed.sizes.resuming_clients
    for value, versions in ((_OLD_VALUE, _VERSIONS - 1), (_LAST_VALUE, 1)):
        puts = [requests.put("resumed", number, value) for number in range(keys)]
        testbed.generators.closed_loop(testbed.port, KV + "Put", puts, 4, 16, count=keys * versions)


def _resume_watches(testbed: BenchmarkTestbed) -> Mapping[str, float]:
    """Returns the seconds that a new connection waits for /health behind the resuming clients, and
    the member's CPU seconds until all have caught up.
    """

    def cpu_seconds() -> float:
        return sum(seconds for _, _, seconds in threads(testbed.member.pid))

    raise_limit()
    random = Random(0)
    clients = testbed.sizes.resuming_clients
    creates = (
        rpc.WatchCreateRequest(
            key=requests.key("resumed", number),
            start_revision=random.randrange(2, clients * (_VERSIONS - 1)),
        )
        for number in range(clients)
    )
    bodies = [requests.framed(rpc.WatchRequest(create_request=each)) for each in creates]
    used_before = cpu_seconds()
    with ExitStack() as sockets:
        connections = [_open_watch(sockets, testbed, body) for body in bodies]
        started_at = time.monotonic()
        with closing(HTTPConnection(testbed.member.endpoint, timeout=_TIMEOUT_S)) as client:
            client.request("GET", "/health")
            if b'"true"' not in (health := client.getresponse().read()):
                raise LoadError(f"/health returned {health!r}")
        waited_s = time.monotonic() - started_at
        for connection in connections:
            _read_until(connection, _LAST_VALUE)
        return {"resume-wait": waited_s, "resume-cpu": cpu_seconds() - used_before}


GROUPS: tuple[WorkloadGroup, ...] = (
    WorkloadGroup(
        "frozen",
        no_data,
        (single_row("frozen-event", _event_beside_frozen_clients, meters_cpu=False),),
        configure=_limit_memory,
    ),
    WorkloadGroup(
        "resume",
        _write_history,
        (Workload(("resume-wait", "resume-cpu"), _resume_watches, meters_cpu=False),),
    ),
)
