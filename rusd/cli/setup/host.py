"""The clock, the network and the operator, as the commands on a machine see them."""

import asyncio
import errno
import os
import select
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

import click
from cryptography import x509

from rusd.cli.ctl.errors import CommandError
from rusd.client.options import Options
from rusd.config import Config, ConfigError
from rusd.config.url import Url
from rusd.pki.token import Token, fetch_anchor, verify_server
from rusd.runtime.log import NULL_LOGGER
from rusd.runtime.terminal import escape_unprintable
from rusd.tls.trust import http_connection
from rusd.wire.address import join_host_port

if TYPE_CHECKING:
    from rusd.membership.local import DataSummary
    from rusd.membership.probe import PeerUrls, ProbeResult

_DIALER_WAIT_S: Final = 1.5
"""A member dials a missing peer at least once a second (`PeerLimits.max_backoff`)."""
_TLS_HANDSHAKE: Final = b"\x16"
"""The first byte that a TLS client sends (RFC 8446, section 5.1)."""


class Connection(Protocol):
    """The part of `SingleConnection` that the commands use."""

    def call(
        self,
        path: str,
        message: bytes,
        timeout: float,
        metadata: tuple[tuple[str, str], ...] = (),
        /,
    ) -> bytes:
        """Makes a unary call with serialized messages. Raises StatusError."""

    def close(self) -> None:
        """Closes the connection."""


class Host:
    """The real machine. The simulator overrides every method."""

    def time(self) -> float:
        """Returns the Unix time."""
        return time.time()

    def sleep(self, seconds: float) -> None:
        """Blocks for a while."""
        time.sleep(seconds)

    def name(self) -> str:
        """Returns the host name."""
        return socket.gethostname()

    def before_change(self, _path: Path, /) -> None:
        """Is called before a command writes or deletes a file, so that a test can crash there."""

    def echo(self, text: str) -> None:
        """Shows the operator a text."""
        click.echo(escape_unprintable(text, keep="\n"))

    def require_consent(self, question: str) -> None:
        """Raises CommandError unless the operator agrees on a terminal."""
        agrees = self.confirm(question)
        if not agrees:
            advice = ": to confirm, add --yes" if agrees is None else ""
            raise CommandError(f"nothing was changed{advice}")

    def confirm(self, question: str) -> bool | None:
        """Returns whether the operator agrees; None if there is no terminal on which to ask."""
        if not sys.stdin.isatty():
            return None
        return click.confirm(escape_unprintable(question), err=True)

    def connect(self, options: Options) -> Connection:
        """Connects to the client port of `options.endpoints[0]`. Raises OSError."""
        # Imported here because it loads grpcio, which `rusd --help` does not need.
        from rusd.client.connection import SingleConnection

        return SingleConnection(options)

    def accepts_certificate(self, url: Url, cacert: str, cert: str, key: str, /) -> bool:
        """Returns whether a member accepts a certificate. While it starts, it serves only HTTP."""
        try:
            with closing(http_connection(url, 15.0, cacert, cert, key)) as connection:
                connection.request("GET", "/livez")
                connection.getresponse().close()
        except (OSError, HTTPException):
            return False
        return True

    def find_cluster(self, token: Token) -> tuple[x509.Certificate, str]:
        """Returns the result of `fetch_anchor`, once the server has proven to be the cluster.
        Raises PkiError.
        """
        anchor, local_address = fetch_anchor(token)
        verify_server(token, anchor)
        return anchor, local_address

    def probe(
        self, config: Config, targets: "Sequence[PeerUrls]", data: "DataSummary"
    ) -> "list[ProbeResult]":
        """Probes peers with the certificate of the member `config`, and compares their histories
        with its `data`. Raises TlsError.
        """
        # Imported here because they load much of the server, which most commands do not need.
        from rusd.membership.probe import probe
        from rusd.pb.membership_pb2 import ProbeRequest
        from rusd.peers.bootstrap_client import call_as_non_member
        from rusd.peers.handshake import encode_position
        from rusd.tls.endpoint import setup_peer_tls

        request = ProbeRequest(position=encode_position(data.position))

        async def probe_all() -> "list[ProbeResult]":
            call = partial(call_as_non_member, secure=setup_peer_tls(config, NULL_LOGGER)[1])
            return await asyncio.gather(
                *(probe(call, urls, request, data.cluster_id, data.compare) for urls in targets)
            )

        return asyncio.run(probe_all())

    def check_ports(self, client_urls: Sequence[Url], peer_urls: Sequence[Url]) -> None:
        """Raises ConfigError unless a member could listen at these URLs."""
        for option, urls in (("client", client_urls), ("peer", peer_urls)):
            for url in urls:
                if not url.is_unix:
                    _listen(url, option).close()

    def find_dialer(self, peer_urls: Sequence[Url]) -> str:
        """Listens at peer URLs for a moment. Returns the address of a process that begins a TLS
        handshake there, or "". Raises ConfigError.
        """
        with ExitStack() as opened:
            listeners = [
                opened.enter_context(_listen(x, "peer")) for x in peer_urls if not x.is_unix
            ]
            dialers: dict[socket.socket, str] = {}
            deadline = time.monotonic() + _DIALER_WAIT_S
            while (remaining_s := deadline - time.monotonic()) > 0:
                for ready in select.select([*listeners, *dialers], [], [], remaining_s)[0]:
                    with suppress(ConnectionError):
                        if ready in listeners:
                            connection, address = ready.accept()
                            dialers[opened.enter_context(connection)] = address[0]
                        elif (source := dialers.pop(ready)) and ready.recv(1) == _TLS_HANDSHAKE:
                            return source
        return ""


def _listen(url: Url, option: str) -> socket.socket:
    family = socket.AF_INET6 if ":" in url.host else socket.AF_INET
    try:
        return socket.create_server((url.host, url.port), family=family)
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            raise ConfigError(
                f"{url.host} is not an address of this machine; `ip address` lists them. "
                "Behind NAT, also give --listen-client-urls and --listen-peer-urls"
            ) from None
        raise ConfigError(
            f"cannot listen on {join_host_port(url.host, url.port)}: "
            f"{os.strerror(error.errno or 0)}. Stop the program that has this port, or "
            f"choose another with --{option}-port"
        ) from None
