"""Decides which responses a member builds, and how much memory they may take (decision 0022).

Only the member with the waiting client reads keys and values for the response to a write. Its
limits depend on its own memory. So neither exceeding them nor a bug in such a read may change what
the write does: the response is dropped, and the write is applied as on every other member.
"""

from collections.abc import Callable
from typing import Final

from rusd.mvcc.store.errors import ResponseDroppedError, ResponseTooLargeError
from rusd.runtime.steps import Steps

MAX_RESPONSE_BYTES: Final = (1 << 31) - 1
"""The largest response that gRPC can carry."""

_GUARANTEED_BYTES: Final = 16 << 10
"""A response of this size is built even if the entry's earlier requests have used up its budget."""


class ResponseBudget:
    """A member's response size limits, and what remains of them for the write being applied."""

    def __init__(self, transfer_bytes: int) -> None:
        """`transfer_bytes` is the memory for requests and responses in transit."""
        self.max_range_bytes = 0
        """The limit for a Range response."""
        self.max_txn_bytes = 0
        """The limit for the response to a transaction or a delete, which is copied more often, and
        for all responses of one log entry together.
        """
        self.resize(transfer_bytes)
        self.remaining_bytes = 0
        """What the current request's response may still take."""
        self.read_error: Exception | None = None
        """An unexpected error of a read for a response, which the entry's applier must handle."""
        self._entry_remaining_bytes = self.max_txn_bytes
        self._is_awaited = self._is_building = True

    def resize(self, transfer_bytes: int) -> None:
        """Derives the limits from the memory for requests and responses in transit."""
        self.max_range_bytes = min(transfer_bytes * 3 // 4, MAX_RESPONSE_BYTES)
        self.max_txn_bytes = min(transfer_bytes // 3, MAX_RESPONSE_BYTES)

    def begin_entry(self, *, is_awaited: bool) -> None:
        """Starts a log entry. `is_awaited` is whether this member's clients wait for it."""
        self._is_awaited = is_awaited
        self._entry_remaining_bytes = self.max_txn_bytes
        self.read_error = None

    def begin_request(self) -> None:
        """Starts a request whose response may contain stored keys or values."""
        self._is_building = self._is_awaited
        self.remaining_bytes = self.max_txn_bytes
        if self._entry_remaining_bytes < self.max_txn_bytes:
            self.remaining_bytes = max(self._entry_remaining_bytes, _GUARANTEED_BYTES)

    def build(self, read: Callable[[], bytes]) -> bytes:
        """Returns the result of `read`, a part of the current response, or b"" if that response is
        not awaited or has been dropped. Never raises.

        `read` must change no replicated state. It raises `ResponseTooLargeError` instead of reading
        far more than `remaining_bytes`.
        """
        if self._is_building:
            try:
                return self._charge(read())
            except Exception as error:
                self._drop(error)
        return b""

    def build_incrementally(self, read: Steps[bytes]) -> Steps[bytes]:
        """Like `build`, for a read that yields to the event loop."""
        if self._is_building:
            try:
                part = yield from read
                return self._charge(part)
            except Exception as error:
                self._drop(error)
        return b""

    def end_request(self, body: bytes, created_revision: int) -> bytes:
        """Returns `body`, the response to the request just applied, or b"" if no client waits.

        Raises `ResponseDroppedError` if a part is missing. `created_revision` is 0 if the request
        changed nothing.
        """
        if self._is_building:
            return body
        if self._is_awaited:
            raise ResponseDroppedError(
                f"at revision {created_revision}" if created_revision else "without changing a key"
            )
        return b""

    def _charge(self, part: bytes) -> bytes:
        if len(part) > self.remaining_bytes:
            raise ResponseTooLargeError
        self.remaining_bytes -= len(part)
        # Safety: a log entry batches many requests, whose responses are in memory at the same time.
        # Count the bytes against the entry's budget too, or together they could exhaust the memory.
        self._entry_remaining_bytes -= len(part)
        return part

    def _drop(self, error: Exception) -> None:
        self._is_building = False
        # Subtract all that the dropped response was still allowed to use from the log entry's
        # budget. Otherwise each request in the entry could read that many bytes, only to drop them.
        self._entry_remaining_bytes -= self.remaining_bytes
        if not isinstance(error, ResponseTooLargeError):
            self.read_error = error
