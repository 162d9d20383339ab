"""An RPC client for processes that are not cluster members yet, such as a joining member."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

import rusd
from rusd.peers.connection import PeerConnection, SecureDialer, TransportContext
from rusd.peers.dial import dial
from rusd.peers.errors import (
    HandshakeRejectedError,
    PeerCallError,
    PeerProtocolError,
    PeerUnreachableError,
)
from rusd.peers.handshake import Hello, RejectReason
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import (
    ConnectionType,
    FrameIterator,
    FrameKind,
    RpcRequest,
    decode_rpc_response,
    encode_rpc_request,
)
from rusd.runtime.log import NULL_LOGGER
from rusd.tls.handshake_errors import TlsHandshakeError


async def call_as_non_member(
    urls: Sequence[str],
    method: int,
    body: bytes,
    timeout: float,
    secure: SecureDialer | None = None,
    source: str = "",
    *,
    dials_revoked: bool = False,
) -> bytes:
    """Calls a peer RPC method from a process that is not a cluster member, trying each of the peer
    `urls` until one succeeds. Returns the response body. With `dials_revoked`, that may come from a
    former machine, and must not be believed.

    The method must be registered as public. If all URLs fail, raises the last PeerCallError,
    PeerUnreachableError or TimeoutError. Raises TimeoutError after `timeout` seconds, and
    HandshakeRejectedError if the cluster requires a newer version.
    """
    context = _non_member_context(secure, source)
    context.dials_revoked = dials_revoked
    error: Callable[[], Exception] = partial(PeerUnreachableError, "no peer URLs")
    try:
        async with asyncio.timeout(timeout):
            for url in urls:
                try:
                    hello = Hello(ConnectionType.ASK, version=rusd.__version__)
                    connection = await dial(context, url, hello)
                except (OSError, HandshakeRejectedError) as failure:
                    if (
                        isinstance(failure, HandshakeRejectedError)
                        and failure.reason == RejectReason.PROTOCOL
                    ):
                        raise
                    kind = (
                        TimeoutError if isinstance(failure, TimeoutError) else PeerUnreachableError
                    )
                    error = partial(kind, f"{url}: {failure}")
                    continue
                call = _OneShotCall()
                try:
                    connection.set_handler(call, pings=True)
                    connection.enqueue(encode_rpc_request(RpcRequest(1, method, timeout, body)))
                    connection.flush()
                    connection.resume()
                    return await call.wait(connection, context.limits.ping_interval)
                except (PeerCallError, PeerUnreachableError) as failure:
                    error = partial(type(failure), str(failure))
                finally:
                    connection.abort("the call has finished")
    finally:
        context.scheduler.close()
    raise error()


async def try_handshake(url: str, secure: SecureDialer, source: str) -> None:
    """Opens and closes a new connection to a peer URL, which leaves a member's links alone.

    Raises TlsHandshakeError if either side rejects the other's certificate, and otherwise OSError.
    """
    context = _non_member_context(secure, source)
    try:
        connection = await dial(context, url, Hello(ConnectionType.ASK, version=rusd.__version__))
        connection.abort("the handshake has finished")
    except HandshakeRejectedError as error:
        # Any other rejection comes after both certificates were accepted.
        if error.reason == RejectReason.CERTIFICATE:
            raise TlsHandshakeError(str(error)) from None
    finally:
        context.scheduler.close()


def _non_member_context(secure: SecureDialer | None, source: str) -> TransportContext:
    return TransportContext(
        cluster_id=0,
        member_id=0,
        version=rusd.__version__,
        peer_urls=(),
        limits=PeerLimits(),
        log=NULL_LOGGER,
        on_unreachable=lambda _: None,
        on_removed=lambda _: None,
        tls_dialer=secure,
        source_address=source,
    )


class _OneShotCall:
    """Waits for the response on a peer connection that was opened for a single RPC. Implements
    `FrameHandler`.
    """

    def __init__(self) -> None:
        self._response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def wait(self, connection: PeerConnection, ping_interval_s: float) -> bytes:
        """Returns the response. Pings tell a slow peer from one that has failed silently."""
        try:
            while not (await asyncio.wait([self._response], timeout=ping_interval_s))[0]:
                connection.check_liveness(asyncio.get_running_loop().time())
            return self._response.result()
        finally:
            self._response.cancel()

    def handle_frames(self, _connection: PeerConnection, frames: FrameIterator) -> None:
        for kind, payload in frames:
            if kind == FrameKind.PONG:
                continue
            if kind != FrameKind.ANSWER:
                raise PeerProtocolError(f"unexpected frame of kind {kind}")
            response = decode_rpc_response(payload)
            if self._response.done():
                continue
            if response.error is None:
                self._response.set_result(response.body)
            else:
                self._response.set_exception(PeerCallError(response.error))

    def on_connection_lost(self, _connection: PeerConnection, reason: str) -> None:
        if not self._response.done():
            self._response.set_exception(
                PeerUnreachableError(f"connection lost before the response: {reason}")
            )
