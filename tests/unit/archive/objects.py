"""Objects of an archive, made in a test."""

from collections.abc import Mapping

from rusd.archive.changes import around


def object_of(
    events: list[bytes | memoryview], state: Mapping[bytes, bytes | None], last: int, time: float
) -> bytes:
    """The data of an object; each of `events` is that of a recorder's piece."""
    pieces = b"".join(events)
    before, after = around(len(pieces), state, False, last, time)
    return before + pieces + after
