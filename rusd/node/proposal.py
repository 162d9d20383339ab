"""Lets a member wait for the end of a request that it proposes by itself."""

import asyncio
from typing import Final

from rusd.statemachine.entry import MEMBER


class _IgnoringCaller:
    """A caller that acts as the member itself and ignores the outcome of its requests."""

    identity: Final = MEMBER

    def reply(self, _tag: int, _message: bytes, /) -> None:
        pass

    def fail(self, _tag: int, _status: object, /) -> None:
        pass


MEMBER_CALLER: Final = _IgnoringCaller()
"""The caller of requests that a member proposes on its own behalf without waiting for them."""


class Proposal:
    """The caller of such a request."""

    identity: Final = MEMBER

    def __init__(self) -> None:
        self.failure: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        """Gets None when the request is applied, or the status that says why it failed."""

    def reply(self, _tag: int, _message: bytes, /) -> None:
        self.fail(0, None)

    def fail(self, _tag: int, status: object, /) -> None:
        if not self.failure.done():
            self.failure.set_result(status)
