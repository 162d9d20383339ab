"""The cluster's feature level (`rusd.runtime.feature_levels`), as its replicated state has it."""

from collections.abc import Callable
from typing import Final

from rusd.runtime import feature_levels
from rusd.statemachine.entry import Kind


class Level:
    """The level, and what it forbids."""

    ROW: Final = b"level"
    """A cluster that rusd 0.1.0 has made has no such row until its level is raised."""

    def __init__(self, row: bytes | None) -> None:
        self.on_change: list[Callable[[], None]] = []
        self.reload(row)

    def reload(self, row: bytes | None) -> None:
        """Takes the level of a state table's row, in place: after a snapshot, for example."""
        self.set(int.from_bytes(row or b"\x01", "big"))

    def set(self, number: int) -> None:
        self.number = number
        self.later_kinds = frozenset(
            Kind[name] for name in feature_levels.later_than(number, "entry")
        )
        """Entries that must not be proposed yet."""
        for follow_up in self.on_change:
            follow_up()

    def has(self, name: str) -> bool:
        """Whether a part of `rusd.runtime.feature_levels.SINCE` may be written."""
        return feature_levels.SINCE[name] <= self.number


def level_row(number: int) -> tuple[bytes, bytes]:
    """Name and value of a level's row."""
    return Level.ROW, bytes((number,))
