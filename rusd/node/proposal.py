"""Stand-ins for a client's RPC, which receive the outcome of requests that the member itself
proposes.
"""

import asyncio
from typing import Final

from rusd.auth.store import AuthIdentity
from rusd.statemachine.entry import MEMBER_IDENTITY
from rusd.wire.grpc import Status


class InternalCaller:
    """Stands in for a client's RPC in a request that the member itself proposes, and discards the
    outcome.
    """

    identity: AuthIdentity | None = MEMBER_IDENTITY
    identify = None
    remote = ""

    def is_awaiting(self, _tag: int, /) -> bool:
        return True

    def reply(self, _tag: int, _message: bytes, /) -> None:
        pass

    def fail(self, _tag: int, _status: Status, /) -> None:
        pass


MEMBER_CALLER: Final = InternalCaller()
"""The `caller` to pass to `Proposer.propose` for an internal request whose outcome is not
needed.
"""


class ProposalWaiter(InternalCaller):
    """Lets the member await the outcome of an internal request. Pass it as the `caller` of
    `Proposer.propose`.
    """

    def __init__(self, identity: AuthIdentity | None = MEMBER_IDENTITY) -> None:
        """With the `identity` None, the request has the permissions of an anonymous client."""
        self.identity = identity
        self.failure: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        """Resolves to None once the request is applied, or to the gRPC status of its failure."""

    def reply(self, _tag: int, _message: bytes, /) -> None:
        """Records that the request was applied."""
        self.fail(0, None)

    def fail(self, _tag: int, status: object, /) -> None:
        """Records the request's failure. Only the first outcome counts."""
        if not self.failure.done():
            self.failure.set_result(status)
