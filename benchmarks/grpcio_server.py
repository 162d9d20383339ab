"""Compares grpcio's servers with etcd, for decision 0001: `python -m benchmarks.grpcio_server`.

grpcio gets every advantage within one process: its handlers return a constant, and neither parse
nor store the request. etcd stores and fsyncs each put. It takes a minute, and needs a C compiler
and Go.
"""

import multiprocessing
import os
import platform
import statistics
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import grpc
import uvloop

from benchmarks import requests
from benchmarks.load import LoadGenerators
from benchmarks.testbed import STREAMS
from rusd.pb import rpc_pb2 as rpc
from tests.e2e.suites.programs import path_from_script
from tests.support.members import free_ports, running_member

_SERVICE: Final = "etcdserverpb.KV"
_RESPONSE: Final = rpc.PutResponse(header=rpc.ResponseHeader(revision=1)).SerializeToString()
_CONNECTIONS: Final = (1, 8, 64)
_ROUNDS: Final = 3
_ROUND_S: Final = 1.2
_START_TIMEOUT_S: Final = 60.0
_OPTIONS: Final = (("grpc.server.max_pending_requests", 2 * max(_CONNECTIONS) * STREAMS),)
"""By default, grpcio starts to cancel requests when 1,000 are waiting."""


def _configure(server: grpc.Server, put: Callable[..., object], address: str) -> None:
    handlers = {"Put": grpc.unary_unary_rpc_method_handler(put)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(_SERVICE, handlers)])
    server.add_registered_method_handlers(_SERVICE, handlers)  # as generated code does
    server.add_insecure_port(address)


def _serve_on_threads(threads: int, address: str) -> None:
    server = grpc.server(ThreadPoolExecutor(threads), options=_OPTIONS)
    _configure(server, lambda *_: _RESPONSE, address)
    server.start()
    server.wait_for_termination()


def _serve_on_uvloop(address: str) -> None:
    async def put(*_: object) -> bytes:
        return _RESPONSE

    async def serve() -> None:
        server = grpc.aio.server(options=_OPTIONS)
        _configure(server, put, address)
        await server.start()
        await server.wait_for_termination()

    uvloop.run(serve())


@contextmanager
def _running(serve: Callable[[str], None]) -> Iterator[int]:
    """Runs a server in a new process, and yields its port."""
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    process = multiprocessing.get_context("spawn").Process(target=serve, args=(address,))
    process.start()
    try:
        with grpc.insecure_channel(address) as channel:
            put = channel.unary_unary(f"/{_SERVICE}/Put")
            put(b"", wait_for_ready=True, timeout=_START_TIMEOUT_S)
        yield port
    finally:
        process.kill()
        process.join()


def main() -> None:
    """Prints the median puts per second of each server, as a Markdown table."""
    etcd = path_from_script("fetch-etcd", "3.7")
    with tempfile.TemporaryDirectory() as name, ExitStack() as servers:
        generators = LoadGenerators(Path(name))
        start = servers.enter_context
        ports = {
            "grpc.aio on uvloop": start(_running(_serve_on_uvloop)),
            "grpc.server, 1 thread": start(_running(partial(_serve_on_threads, 1))),
            "grpc.server, 8 threads": start(_running(partial(_serve_on_threads, 8))),
            etcd.name: start(running_member([str(etcd / "etcd")], Path(name))).port,
        }
        print(f"| connections, {STREAMS} streams each |", " | ".join(ports), "|")
        print("| --- " * (1 + len(ports)) + "|")
        body = requests.put("grpcio")
        for connections in _CONNECTIONS:
            rates: dict[int, list[float]] = {port: [] for port in ports.values()}
            for port in [*rates] * _ROUNDS:
                summary = generators.closed_loop(
                    port, f"/{_SERVICE}/Put", body, connections, STREAMS, seconds=_ROUND_S
                )
                rates[port].append(summary.rate)
            cells = (f"{statistics.median(each):,.0f}/s" for each in rates.values())
            print(f"| {connections} |", " | ".join(cells), "|", flush=True)
    print(
        f"\ngrpcio {grpc.__version__}, Python {platform.python_version()}, {os.cpu_count()} cores."
    )


if __name__ == "__main__":
    main()
