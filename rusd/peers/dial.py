"""Opens outbound peer connections: TCP, optionally TLS, then the hello handshake."""

import asyncio
from collections.abc import Callable
from functools import partial

from rusd.config.url import parse_url
from rusd.peers.connection import Connection, Local
from rusd.peers.errors import RefusedError
from rusd.peers.protocol import (
    Frames,
    Hello,
    Purpose,
    Reason,
    Welcome,
    check_history,
    check_peer,
    decode_welcome,
    encode_hello,
)
from rusd.wire.address import connect, host_port


async def dial(local: Local, url: str, hello: Hello, address: str = "") -> Connection:
    """Connects to a peer URL and performs the handshake. The returned connection is paused.

    `address`, if given, is dialed instead of resolving the URL's host. Raises
    HandshakeRejectedError if either side rejects the other, and OSError (including TimeoutError) if
    no member is reachable at `url`.
    """
    greeting = _Greeting()
    try:
        place = parse_url(url)
    except ValueError as error:
        raise OSError(str(error)) from None
    secure = local.secure if place.is_secure else None
    if place.is_secure and secure is None:
        raise OSError(f"no TLS is configured for {url}")
    connection = Connection(local, greeting)
    address = address or place.host
    what = f"dial {host_port(address, place.port)}"
    try:
        async with asyncio.timeout(local.limits.connect_timeout):
            if secure is not None:
                await secure.connect(place.host, place.port, connection, address, local.source)
            else:
                await connect(lambda: connection, address, place.port, local.source)
        what = f"{url}: waiting for the handshake response"
        await _greet(local, connection, hello, greeting)
    except TimeoutError:
        connection.abort("handshake timed out")
        raise TimeoutError(f"{what}: i/o timeout") from None
    except UnicodeError as error:
        raise OSError(f"{what}: {error}") from None
    except BaseException:
        connection.abort("dial aborted")
        raise
    return connection


async def use_lent(local: Local, connection: Connection, hello: Hello) -> None:
    """Performs the handshake on a reverse connection that the other member opened. Raises the same
    errors as `dial`.
    """
    greeting = _Greeting()
    connection.adopt(greeting)
    connection.resume()
    try:
        await _greet(local, connection, hello, greeting)
    except BaseException:
        connection.abort("dial aborted")
        raise


async def _greet(local: Local, connection: Connection, hello: Hello, greeting: "_Greeting") -> None:
    connection.put(encode_hello(hello))
    connection.flush()
    async with asyncio.timeout(local.limits.hello_timeout):
        answer = await greeting.answer
    if not isinstance(answer, Welcome):
        raise answer()
    _check(local, hello, answer)


def _check(local: Local, hello: Hello, welcome: Welcome) -> None:
    """Verifies that the remote member is the one that was dialed, without relying on its own
    checks.

    Also records its feature level. Raises HandshakeRejectedError.
    """
    check_peer(welcome, hello.purpose, hello.cluster, local.needed)
    if hello.purpose != Purpose.ASK and welcome.member != hello.to:
        text = f"this is member {welcome.member:x}, not {hello.to:x}"
        raise RefusedError(Reason.WRONG_MEMBER, text)
    check_history(local.history, welcome.position)
    local.levels[welcome.member] = welcome.level


class _Greeting:
    """The frame handler of an outbound connection until the response to its hello arrives."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        # Errors are set as results, because asyncio logs exceptions that are never retrieved, as
        # after a cancelled dial. The result is a function that creates the error, because a stored
        # exception would form a reference cycle with the frame that raises it.
        self.answer: asyncio.Future[Welcome | Callable[[], Exception]] = loop.create_future()

    def frames(self, connection: Connection, frames: Frames) -> None:
        for kind, payload in frames:
            if not self.answer.done():
                connection.hold()
                try:
                    self.answer.set_result(decode_welcome(kind, payload))
                except RefusedError as error:
                    self.answer.set_result(partial(RefusedError, error.reason, str(error)))
            return

    def lost(self, _connection: Connection, reason: str) -> None:
        if not self.answer.done():
            self.answer.set_result(partial(ConnectionResetError, reason))
