"""What a member has done by itself against trouble: for its log, the console and a metric."""

from collections import Counter, deque
from collections.abc import Callable
from typing import Final, NamedTuple

from rusd.runtime.log import Logger

_KEPT: Final = 20


class Act(NamedTuple):
    """One of them."""

    time: int
    """Seconds since 1970."""
    text: str


class Acts:
    """Those of one member since its start."""

    def __init__(self, log: Logger, time: Callable[[], float]) -> None:
        self._log, self._time = log, time
        self.recent: deque[Act] = deque(maxlen=_KEPT)
        self.counts: Counter[str] = Counter()
        """How often each kind of act was done."""

    def note(self, kind: str, text: str, **fields: object) -> None:
        """`kind` is a short name for the metric, `text` a sentence for people."""
        self.counts[kind] += 1
        self.recent.append(Act(int(self._time()), text))
        self._log.warn(text, **fields)
