"""An RPC client for processes that are not cluster members yet, such as a joining member."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

import rusd
from rusd.peers.connection import Connection, Local, Secure
from rusd.peers.dial import dial
from rusd.peers.errors import PeerCallError, PeerProtocolError, PeerUnreachableError, RefusedError
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import (
    Call,
    FrameKind,
    Frames,
    Hello,
    Purpose,
    Reason,
    decode_answer,
    encode_call,
)
from rusd.runtime.log import SILENT


async def ask(
    urls: Sequence[str],
    method: int,
    body: bytes,
    timeout: float,
    secure: Secure | None = None,
    source: str = "",
) -> bytes:
    """Calls a public peer RPC method as a non-member, trying each of `urls` until one succeeds.

    Returns the response body. If all URLs fail, raises the last PeerCallError or
    PeerUnreachableError. Raises TimeoutError after `timeout` seconds, and HandshakeRejectedError if
    the cluster requires a newer version.
    """
    local = Local(
        0,
        0,
        rusd.__version__,
        (),
        PeerLimits(),
        SILENT,
        lambda _: None,
        lambda _: None,
        secure,
        source=source,
    )
    error: Callable[[], Exception] = partial(PeerUnreachableError, "no peer URLs")
    try:
        async with asyncio.timeout(timeout):
            for url in urls:
                try:
                    hello = Hello(Purpose.ASK, version=rusd.__version__)
                    connection = await dial(local, url, hello)
                except (OSError, RefusedError) as failure:
                    if isinstance(failure, RefusedError) and failure.reason == Reason.PROTOCOL:
                        raise
                    error = partial(PeerUnreachableError, f"{url}: {failure}")
                    continue
                asking = _Asking()
                try:
                    connection.adopt(asking)
                    connection.put(encode_call(Call(1, method, timeout, body)))
                    connection.flush()
                    connection.resume()
                    return await asking.answer
                except (PeerCallError, PeerUnreachableError) as failure:
                    error = partial(type(failure), str(failure))
                finally:
                    connection.abort("the call has finished")
    finally:
        local.turns.end()
    raise error()


class _Asking:
    """The frame handler of a connection that carries a single RPC."""

    def __init__(self) -> None:
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def frames(self, _connection: Connection, frames: Frames) -> None:
        for kind, payload in frames:
            if kind != FrameKind.ANSWER:
                raise PeerProtocolError(f"unexpected frame of kind {kind}")
            answer = decode_answer(payload)
            if self.answer.done():
                continue
            if answer.error is None:
                self.answer.set_result(answer.body)
            else:
                self.answer.set_exception(PeerCallError(answer.error))

    def lost(self, _connection: Connection, reason: str) -> None:
        if not self.answer.done():
            self.answer.set_exception(
                PeerUnreachableError(f"connection lost before the response: {reason}")
            )
