"""The callbacks that run after each applied log entry, and the order in which they run."""

from collections.abc import Callable
from enum import IntEnum, auto


class AfterEntryPhase(IntEnum):
    """The phases, in order, of the callbacks that run after a log entry is applied.

    By then the responses to the entry's requests are queued, but not yet written to the sockets.
    """

    OBSERVE = auto()
    """The phase for callbacks that inspect the applied entry's key changes
    (`Keyspace.undelivered_txns`), before the watchers consume them.
    """
    MAINTAIN = auto()
    """Truncates the Raft log and checks the quota."""
    NOTIFY_WATCHERS = auto()
    """Queues the entry's events on the watch streams."""
    FLUSH = auto()
    """Writes the queued responses and events to the sockets."""


class AfterEntryHooks:
    """The callbacks for applied entries, ordered by phase and then by time of subscription."""

    def __init__(self) -> None:
        self.callbacks: list[Callable[[], None]] = []
        """The callbacks to run after each applied entry, in calling order. Change the list only
        with `subscribe` and `unsubscribe`.
        """
        self._phases: list[AfterEntryPhase] = []
        """The phase of each callback, in the same order as `callbacks`."""

    def subscribe(self, phase: AfterEntryPhase, callback: Callable[[], None]) -> None:
        """Adds a callback at the end of its phase. Must not be called from a callback."""
        index = sum(1 for other in self._phases if other <= phase)
        self._phases.insert(index, phase)
        self.callbacks.insert(index, callback)

    def unsubscribe(self, callback: Callable[[], None]) -> None:
        """Removes a callback. Raises ValueError if it is not subscribed."""
        index = self.callbacks.index(callback)
        del self._phases[index], self.callbacks[index]
