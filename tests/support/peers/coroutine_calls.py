"""The `Steps` methods of `PeerTransport`, for a stand-in that implements RPCs with coroutines."""

from typing import Any

from rusd.peers.rpc_server import RpcHandler
from rusd.runtime.steps import Steps
from rusd.runtime.tasks import BackgroundTasks, run_steps

_NEVER_S = 1e6


class CoroutineCalls:
    """A mixin for a class with `call` and `register_rpc_handler`."""

    def register_rpc_steps(self: Any, method: int, handler: RpcHandler) -> None:
        self.register_rpc_handler(method, lambda member, body: run_steps(handler(member, body)))

    def call_in_steps(self: Any, member: int, method: int, body: bytes, _: float) -> Steps[bytes]:
        """As in the real transport, the caller must enforce its timeout."""
        return BackgroundTasks().run(self.call, member, method, body, _NEVER_S)
