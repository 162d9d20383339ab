"""The log format of the backup archive's updates."""

import pytest

from rusd.statemachine.archive import SETTINGS_ROW, TIMELINE_ROW, ArchiveUpdate


@pytest.mark.parametrize(
    ("update", "encoded"),
    [
        (ArchiveUpdate(SETTINGS_ROW, b"", b"new"), b"\0\0\0\0\0new"),
        (ArchiveUpdate(TIMELINE_ROW, b"old", b"new"), b"\1\0\0\0\3oldnew"),
    ],
)
def test_archive_update_has_a_fixed_encoding(update: ArchiveUpdate, encoded: bytes) -> None:
    assert update.encode() == encoded
    assert ArchiveUpdate.decode(encoded) == update
