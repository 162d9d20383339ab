"""Records a member's automatic repair actions for its log, the console and a metric."""

from collections import Counter, deque
from collections.abc import Callable
from typing import Final, NamedTuple

from rusd.runtime.log import Logger

_MAX_RECENT_EVENTS: Final = 20


class RemediationEvent(NamedTuple):
    """One automatic repair action."""

    time: int
    """Unix time in seconds."""
    text: str


class RemediationLog:
    """The last 20 automatic repair actions since startup, and a counter for each kind."""

    def __init__(self, log: Logger, time: Callable[[], float]) -> None:
        self._log = log
        self._time = time
        self.recent: deque[RemediationEvent] = deque(maxlen=_MAX_RECENT_EVENTS)
        self.counts: Counter[str] = Counter()
        """The number of actions of each kind."""

    def record(self, kind: str, text: str, **fields: object) -> None:
        """Records an action and logs it as a warning. `kind` is its metric label; `text` is for
        people.
        """
        self.record_without_logging(kind, text)
        self._log.warn(text, **fields)

    def record_without_logging(self, kind: str, text: str) -> None:
        """Like `record`, for a lasting condition that the caller logs through a `LogThrottle`."""
        self.counts[kind] += 1
        self.recent.append(RemediationEvent(int(self._time()), text))
