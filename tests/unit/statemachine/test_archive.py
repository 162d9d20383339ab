"""The backup archive's replicated rows, and the log format of their updates."""

import google_crc32c
import pytest

from rusd.mvcc.store.journal import mark_at
from rusd.statemachine.archive import SETTINGS_ROW, TIMELINE_ROW, ArchiveUpdate
from tests.support.state_machine import StateMachine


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


def test_archive_row_changes_only_from_its_expected_value(machine: StateMachine) -> None:
    archive = machine.applier.archive
    seen: list[bytes] = []
    archive.on_change.append(lambda: seen.append(archive.values[TIMELINE_ROW]))
    steps: list[tuple[bytes, bytes, dict[bytes, bytes]]] = [
        (b"", b"first", {b"archive/timeline": b"first"}),
        (b"", b"lost", {b"archive/timeline": b"first"}),
        (b"first", b"", {}),
    ]
    for expected, value, rows in steps:
        machine.apply(ArchiveUpdate(TIMELINE_ROW, expected, value))
        assert machine.rows(b"archive/") == rows
    archive.reload()
    assert seen == [b"first", b"", b""]


def test_journal_is_unbroken_exactly_while_there_are_settings(machine: StateMachine) -> None:
    checksum = 0
    for index, (old, new) in enumerate([(b"", b"a"), (b"a", b"b"), (b"b", b"c")], 1):
        update = ArchiveUpdate(SETTINGS_ROW, old, new)
        checksum = google_crc32c.extend(checksum, machine.decode(update).data)
        machine.apply(update)
        assert mark_at(machine.tables.state, index) == (index, 1, checksum)
        if index == 2:
            machine.restart()
    machine.apply(ArchiveUpdate(SETTINGS_ROW, b"c", b""))
    assert not machine.rows(b"journal/")


def test_reload_stops_the_journal_if_the_settings_are_gone(machine: StateMachine) -> None:
    machine.apply(ArchiveUpdate(SETTINGS_ROW, b"", b"settings"))
    machine.tables.state.delete(SETTINGS_ROW)
    machine.applier.archive.reload()
    assert machine.keyspace.journal is None
