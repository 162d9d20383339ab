"""A TCP proxy that injects failures. Several proxies for one server act as a cluster's
endpoints.
"""

import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from queue import Queue
from typing import Final

_CHUNK_BYTES: Final = 8192
_MAX_DELAYED_CHUNKS: Final = 128
"""For each direction of a connection. Beyond it, the sender feels back-pressure."""
_TIMER_SLACK_S: Final = 0.005


class FaultProxy:
    """Forwards connections to a server, and can delay or drop them on demand."""

    def __init__(self, host: str, port: int, *, bytes_per_s: float = inf) -> None:
        """All connections share `bytes_per_s` equally, as on a router with fair queuing."""
        self._target = host, port
        self._bytes_per_s = bytes_per_s
        self._busy_until = 0.0
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.url = f"http://{self.endpoint}"
        self.accepted = 0
        """The number of connections so far, including those that were closed at once."""
        self._sockets: list[socket.socket] = []
        self._lock = threading.Lock()
        self._is_down = False
        self._bytes_until_freeze = inf
        self._triggers: dict[bytes, Callable[[], None]] = {}
        self._request_gate = threading.Event()
        self._response_gate = threading.Event()
        self.restore()
        self.sent = bytearray()
        """All bytes that clients have sent, including those that are being delayed."""
        self.sent_by_connection: dict[socket.socket, bytearray] = {}
        threading.Thread(target=self._accept, daemon=True).start()

    def hold_responses(self) -> None:
        """Lets requests through, and delays everything in the other direction."""
        self._response_gate.clear()

    def fail_at(self, text: bytes, failure: Callable[[], None]) -> None:
        """Calls `failure` once, just before a request that contains `text` is forwarded."""
        self._triggers[text] = failure

    def freeze(self) -> None:
        """Delays everything, even the closing of a connection, as a frozen member does."""
        self._request_gate.clear()
        self._response_gate.clear()

    def freeze_after(self, size: int) -> None:
        """Freezes once `size` more bytes have been forwarded."""
        self._bytes_until_freeze = size

    def reject_connections(self) -> None:
        """Rejects new connections, and keeps the open ones."""
        self._is_down = True

    def thaw(self) -> None:
        """Forwards the delayed data."""
        self._request_gate.set()
        self._response_gate.set()

    def kill(self) -> None:
        """Closes all connections and rejects new ones, as a dead member does."""
        with self._lock:
            self._is_down = True
            sockets = self._sockets
            self._sockets = []
        for each in sockets:
            _shut_down(each)
        self.thaw()

    def restore(self) -> None:
        """Ends all failures, and forwards the delayed data."""
        self._is_down = False
        self.thaw()

    def close(self) -> None:
        self.kill()
        _shut_down(self._listener)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self.accepted += 1
                with self._lock:
                    if self._is_down:
                        client.close()
                        continue
                    try:
                        server = socket.create_connection(self._target)
                    except ConnectionError:
                        client.close()
                        continue
                    self._sockets += client, server
                self._start_copying(client, server, self._request_gate)
                self._start_copying(server, client, self._response_gate)

    def _start_copying(
        self, source: socket.socket, sink: socket.socket, gate: threading.Event
    ) -> None:
        """Reads on one thread and writes on another, so that `sent` grows while `gate` is shut."""
        chunks: Queue[bytes] = Queue(_MAX_DELAYED_CHUNKS)

        def read() -> None:
            with suppress(OSError):
                while data := source.recv(_CHUNK_BYTES):
                    if gate is self._request_gate:
                        self.sent += data
                        self.sent_by_connection.setdefault(source, bytearray()).extend(data)
                        for text in [each for each in list(self._triggers) if each in data]:
                            self._triggers.pop(text)()
                    chunks.put(data)
            chunks.put(b"")

        def write() -> None:
            while data := chunks.get():
                gate.wait()
                try:
                    self._forward(data, sink)
                except OSError:
                    _shut_down(source)  # which ends `read`
            gate.wait()
            _shut_down(sink)
            source.close()

        source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for half in (read, write):
            threading.Thread(target=half, daemon=True).start()

    def _wait_for_bandwidth(self, size: int) -> None:
        with self._lock:
            now = time.monotonic()
            self._busy_until = max(self._busy_until, now) + size / self._bytes_per_s
            delay_s = self._busy_until - now
        time.sleep(max(delay_s - _TIMER_SLACK_S, 0))

    def _forward(self, data: bytes, sink: socket.socket) -> None:
        if self._bytes_per_s < inf:
            self._wait_for_bandwidth(len(data))
        sink.sendall(data)
        self._bytes_until_freeze -= len(data)
        if self._bytes_until_freeze <= 0:
            self._bytes_until_freeze = inf
            self.freeze()


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):  # it may be closed already
        connection.shutdown(socket.SHUT_RDWR)
