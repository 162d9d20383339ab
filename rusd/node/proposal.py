"""Callers for the requests that a member proposes on its own behalf."""

import asyncio
from typing import Final

from rusd.statemachine.entry import MEMBER_IDENTITY


class _IgnoringCaller:
    """A caller that acts as the member itself and ignores the outcome of its requests."""

    identity: Final = MEMBER_IDENTITY

    def reply(self, _tag: int, _message: bytes, /) -> None:
        pass

    def fail(self, _tag: int, _status: object, /) -> None:
        pass


MEMBER_CALLER: Final = _IgnoringCaller()
"""The caller of requests that a member proposes on its own behalf without waiting for them."""


class ProposalWaiter:
    """The caller of one of the member's own requests, whose outcome can be awaited."""

    identity: Final = MEMBER_IDENTITY

    def __init__(self) -> None:
        self.failure: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        """Resolves to None once the request is applied, or to the gRPC status of its failure."""

    def reply(self, _tag: int, _message: bytes, /) -> None:
        """Records that the request was applied."""
        self.fail(0, None)

    def fail(self, _tag: int, status: object, /) -> None:
        """Records the request's failure. Only the first outcome counts."""
        if not self.failure.done():
            self.failure.set_result(status)
