"""A unary call that waits before it reaches its service."""

from collections.abc import Callable

from rusd.api import errors
from rusd.wire.grpc import Status
from rusd.wire.service import UnaryCall


class ParkedCall:
    """Holds a call whose memory counts against its connection, and frees it if it is cancelled.
    Only the first `resume` or `fail` has an effect.
    """

    def __init__(self, call: UnaryCall, requeue: Callable[[UnaryCall], None]) -> None:
        self._call: UnaryCall | None = call
        self._requeue = requeue
        client, tag, _, _ = call
        client.call_on_cancel(tag, self.fail)

    def resume(self, error: Exception | None = None) -> None:
        """Dispatches the call again, or fails it with `error`."""
        if error is not None:
            self.fail(errors.status_of(error))
        elif (call := self._call) is not None:
            self._call = None
            self._requeue(call)

    def fail(self, status: Status = errors.CANCELED) -> None:
        if self._call is not None:
            client, tag, _, _ = self._call
            self._call = None
            client.fail(tag, status)
