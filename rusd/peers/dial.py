"""Opens outbound peer connections: TCP, optionally TLS, and then the peer protocol handshake."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from rusd.config.url import parse_url
from rusd.pb.peer_pb2 import Proof
from rusd.peers.connection import PeerConnection, TransportContext
from rusd.peers.errors import HandshakeRejectedError, PeerProtocolError
from rusd.peers.handshake import (
    Hello,
    HelloResponse,
    RejectReason,
    check_compatible,
    check_history,
    decode_hello_response,
    decode_proof,
    encode_hello,
    encode_proof,
    untrusted_key_error,
)
from rusd.peers.keys import KeyRing, Statement, is_valid
from rusd.peers.protocol import PEER_FRAME_HEADER_BYTES, ConnectionType, FrameIterator, FrameKind
from rusd.tls.handshake_errors import TlsHandshakeError
from rusd.tls.key_status import KeyStatus
from rusd.wire.address import connect

_HEARD: Final = KeyStatus.ADMITTED, KeyStatus.UNLISTED


async def dial(
    context: TransportContext, url: str, hello: Hello, address: str = ""
) -> PeerConnection:
    """Connects to a peer URL and performs the handshake. Returns the connection, which delivers no
    frames until its `resume` is called.

    `address`, if given, is dialed instead of resolving the URL's host. Raises
    HandshakeRejectedError if either side rejects the other, and OSError (including TimeoutError) if
    no member is reachable at `url`.
    """
    handshake = _OutboundHandshake(context.keys, hello, "" if address else url)
    try:
        parsed_url = parse_url(url)
    except ValueError as error:
        raise OSError(str(error)) from None
    tls_dialer = context.tls_dialer if parsed_url.is_secure else None
    if parsed_url.is_secure and tls_dialer is None:
        raise OSError(f"no TLS is configured for {url}")
    connection = PeerConnection(context, handshake)
    address = address or parsed_url.host
    timeout_s = context.limits.connect_timeout
    port = parsed_url.port
    source = context.source_address
    try:
        if tls_dialer is not None:
            await tls_dialer.connect(
                parsed_url.host, port, connection, address, source, timeout_s=2 * timeout_s
            )
        else:
            await connect(lambda: connection, address, port, timeout_s, source)
        status = connection.key_status
        # Safety: a response to a non-member's call is believed for its certificate. An unlisted
        # machine is still heard, because it may serve a conflicting history.
        if hello.purpose == ConnectionType.ASK and not (status in _HEARD or context.dials_revoked):
            raise TlsHandshakeError(f"{url}: {status.value}")
        try:
            await _perform_handshake(context, connection, hello, handshake)
        except TimeoutError:
            raise TimeoutError(f"{url}: waiting for the handshake response: i/o timeout") from None
    except BaseException:
        connection.abort("dial aborted")
        raise
    return connection


async def handshake_on_reverse_connection(
    context: TransportContext, connection: PeerConnection, hello: Hello
) -> None:
    """Performs the dialing side's handshake on a connection that the other member opened because
    this member cannot dial it.

    Raises HandshakeRejectedError if either side rejects the other, and OSError (including
    TimeoutError) if the connection fails.
    """
    handshake = _OutboundHandshake(context.keys, hello, "")
    connection.set_handler(handshake)
    connection.resume()
    try:
        await _perform_handshake(context, connection, hello, handshake)
    except BaseException:
        connection.abort("dial aborted")
        raise


async def _perform_handshake(
    context: TransportContext,
    connection: PeerConnection,
    hello: Hello,
    handshake: "_OutboundHandshake",
) -> None:
    connection.enqueue(handshake.hello_frame)
    connection.flush()
    async with asyncio.timeout(context.limits.hello_timeout):
        response = await handshake.response
    if not isinstance(response, HelloResponse):
        raise response()
    # Safety: any process at a member's address would otherwise be sent the log and snapshots.
    if not context.admits(connection):
        raise untrusted_key_error(hello.to)
    _verify_response(context, hello, response)
    connection.remote_process = response.process
    if context.keys is not None and connection.remote_key is not None:
        context.keys.proven[hello.to] = connection.remote_key.public_key


def _verify_response(context: TransportContext, hello: Hello, welcome: HelloResponse) -> None:
    """Checks a handshake response: the remote member must have the expected cluster ID and member
    ID, a compatible version, and a Raft log that has not diverged from this member's. Raises
    HandshakeRejectedError otherwise.

    The remote member's own checks are not relied on. Also records the feature level that it
    supports.
    """
    check_compatible(welcome, hello.purpose, hello.cluster, context.cluster_feature_level)
    if hello.purpose != ConnectionType.ASK and welcome.member != hello.to:
        text = f"this is member {welcome.member:x}, not {hello.to:x}"
        raise HandshakeRejectedError(RejectReason.WRONG_MEMBER, text)
    check_history(context.history, welcome.position)
    context.peer_feature_levels[welcome.member] = welcome.level


class _OutboundHandshake:
    """Waits for the handshake response on a newly dialed peer connection. Implements
    `FrameHandler`.
    """

    def __init__(self, keys: KeyRing | None, hello: Hello, url: str) -> None:
        """`url` is empty unless the connection was dialed at that URL's own address."""
        self._keys = keys
        """None once the proofs have been exchanged."""
        self._member = hello.to
        self._url = url
        self.hello_frame = encode_hello(hello)
        loop = asyncio.get_running_loop()
        # Errors are set as results, because asyncio logs exceptions that are never retrieved, as
        # after a cancelled dial. The result is a function that creates the error, because a stored
        # exception would form a reference cycle with the frame that raises it.
        self.response: asyncio.Future[HelloResponse | Callable[[], Exception]] = (
            loop.create_future()
        )

    def handle_frames(self, connection: PeerConnection, frames: FrameIterator) -> None:
        for kind, payload in frames:
            if kind == FrameKind.PROOF and self._keys is not None:
                self._exchange_proofs(connection, self._keys, decode_proof(kind, payload))
                self._keys = None
                continue
            if not self.response.done():
                connection.pause()
                try:
                    self.response.set_result(decode_hello_response(kind, payload))
                except HandshakeRejectedError as error:
                    self.response.set_result(
                        partial(HandshakeRejectedError, error.reason, str(error))
                    )
            return

    def _exchange_proofs(self, connection: PeerConnection, keys: KeyRing, proof: Proof) -> None:
        transcript = self.hello_frame[PEER_FRAME_HEADER_BYTES:], proof.nonce
        if proof.key.member_id != self._member or not is_valid(
            proof, Statement.ACCEPTOR, *transcript
        ):
            raise PeerProtocolError("the proof of the peer's key is invalid")
        connection.remote_key = proof.key
        # The key is pinned even if the peer rejects this handshake. Two members without recorded
        # keys would otherwise reject each other forever.
        keys.pin(proof.key, self._url)
        connection.enqueue(encode_proof(keys.prove(Statement.DIALER, *transcript)))
        connection.flush()

    def on_connection_lost(self, connection: PeerConnection, reason: str) -> None:
        if not self.response.done():
            kind = TlsHandshakeError if connection.has_tls_alert else ConnectionResetError
            self.response.set_result(partial(kind, reason))
