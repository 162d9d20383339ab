"""Proxies between the members of a cluster, which can block each direction of each link.

Unlike dropped packets, which also stop the other direction's TCP acknowledgements, a blocked
direction leaves the opposite one working. Blocked bytes are delivered when the link is restored.
"""

import asyncio
import threading
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial

from tests.support.members import Member, free_ports

_CHUNK_BYTES = 1 << 16
_BLOCKED_POLL_INTERVAL_S = 0.02


class PeerLinks:
    """Takes over the advertised peer ports of members that have not started yet."""

    def __init__(self, members: Sequence[Member]) -> None:
        self.blocked: set[tuple[Member, Member]] = set()
        """The sender and the receiver of each blocked direction."""
        self._members = members
        self._listen_ports = dict(zip(members, free_ports(len(members)), strict=True))
        for member, port in self._listen_ports.items():
            member.flags = (*member.flags, f"--listen-peer-urls=http://{member.host}:{port}")
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=asyncio.run, args=(self._run(),))
        self._thread.start()

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join()

    async def _run(self) -> None:
        servers = [
            await asyncio.start_server(partial(self._serve, each), each.host, each.peer_port)
            for each in self._members
        ]
        await asyncio.to_thread(self._is_closed.wait)
        for server in servers:
            server.close()

    async def _serve(
        self, target: Member, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            hello = await reader.read(_CHUNK_BYTES)  # it contains the dialer's peer URL
            dialer = next((x for x in self._members if x.peer_url.encode() in hello), target)
            target_reader, target_writer = await asyncio.open_connection(
                target.host, self._listen_ports[target]
            )
            await asyncio.gather(
                self._relay((dialer, target), reader, target_writer, hello),
                self._relay((target, dialer), target_reader, writer, b""),
            )

    async def _relay(
        self,
        direction: tuple[Member, Member],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        data: bytes,
    ) -> None:
        with closing(writer), suppress(OSError):
            while data := data or await reader.read(_CHUNK_BYTES):
                while direction in self.blocked:
                    await asyncio.sleep(_BLOCKED_POLL_INTERVAL_S)
                writer.write(data)
                data = b""
                await writer.drain()
