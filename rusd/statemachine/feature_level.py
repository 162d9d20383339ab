"""The cluster's feature level (see `rusd.runtime.feature_levels`) in the replicated state."""

from collections.abc import Callable
from typing import Final

from rusd.runtime import feature_levels
from rusd.statemachine.entry import RequestKind


class FeatureLevel:
    """The cluster's current feature level, and the request kinds that it does not allow yet."""

    ROW: Final = b"level"
    """The state row of the level. A cluster created by rusd 0.1.0 lacks it until its level is
    raised.
    """

    def __init__(self, row: bytes | None) -> None:
        self.on_change: list[Callable[[], None]] = []
        self.reload(row)

    def reload(self, row: bytes | None) -> None:
        """Sets the level from the value of its state row, for example after a snapshot."""
        self.set(int.from_bytes(row or b"\x01", "big"))

    def set(self, number: int) -> None:
        """Sets the level in memory and calls `on_change`. The caller stores the row."""
        self.number = number
        self.disabled_kinds = frozenset(
            RequestKind[name] for name in feature_levels.features_above_level(number, "entry")
        )
        """The request kinds that need a higher level, and so must not be proposed yet."""
        for callback in self.on_change:
            callback()

    def has(self, name: str) -> bool:
        """Returns whether the feature `name`, a key of `feature_levels.FEATURE_MIN_LEVELS`, is
        enabled at this level.
        """
        return feature_levels.FEATURE_MIN_LEVELS[name] <= self.number


def level_row(number: int) -> tuple[bytes, bytes]:
    """Returns the name and value of the state row for the level `number`."""
    return FeatureLevel.ROW, bytes((number,))
