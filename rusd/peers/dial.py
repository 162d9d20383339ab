"""Connecting to a member: TCP (or TLS), then the hello."""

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
    """Connect to a peer URL and send the hello. The returned connection is held (not read). With an
    `address`, the URL's host is there, whatever its name resolves to.

    Raises RefusedError, or OSError (TimeoutError is one) when there is no member at `url`.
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
        what = f"{url}: the answer to the hello"
        await _greet(local, connection, hello, greeting)
    except TimeoutError:
        connection.abort("no answer in time")
        raise TimeoutError(f"{what}: i/o timeout") from None
    except UnicodeError as error:
        raise OSError(f"{what}: {error}") from None
    except BaseException:
        connection.abort("given up")
        raise
    return connection


async def use_lent(local: Local, connection: Connection, hello: Hello) -> None:
    """Send the hello on a connection that the other member has lent. Raises as `dial` does."""
    greeting = _Greeting()
    connection.adopt(greeting)
    connection.resume()
    try:
        await _greet(local, connection, hello, greeting)
    except BaseException:
        connection.abort("given up")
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
    """Check that the other side is the member that was dialed. An honest one has checked too."""
    check_peer(welcome, hello.purpose, hello.cluster, local.needed)
    if hello.purpose != Purpose.ASK and welcome.member != hello.to:
        text = f"this is member {welcome.member:x}, not {hello.to:x}"
        raise RefusedError(Reason.WRONG_MEMBER, text)
    check_history(local.history, welcome.position)
    local.levels[welcome.member] = welcome.level


class _Greeting:
    """Owner of a connection until its hello is answered."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        # An error is set as a value: asyncio logs exceptions that are never awaited, as after a
        # cancelled connect. The value is a function that makes the error when it is raised: a
        # stored error and the frame that raises it would refer to each other.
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
