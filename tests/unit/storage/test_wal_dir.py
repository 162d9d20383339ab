"""Tests of how a member finds its WAL, and tells it from the WAL of another database."""

from contextlib import closing
from pathlib import Path

import pytest

from rusd.raft.message import Entry
from rusd.storage.wal import Wal
from rusd.storage.wal_dir import (
    is_foreign_wal,
    last_wal_directory,
    pair_wal_with_database,
    read_wal_id,
    resolve_wal_directory,
)
from tests.support.limits import SMALL_WAL
from tests.support.storage.system_calls import record_syncs


@pytest.mark.parametrize(
    ("data_dir", "recorded", "flag", "expected"),
    [
        ("data", None, "", "data/member/wal"),
        ("data", "", "", "data/member/wal"),
        ("data", "recorded\n", "", "recorded"),
        ("data", "recorded\n", "flag", "flag"),
        ("quarantine-1", None, "", "quarantine-1/member/wal"),
        ("quarantine-1", "recorded\n", "", "recorded/quarantine-1"),
        ("quarantine-1", None, "flag/quarantine-1", "flag/quarantine-1"),
    ],
)
def test_last_wal_directory_is_the_flag_or_its_recorded_value(
    data_dir: str, recorded: str | None, flag: str, expected: str
) -> None:
    Path(data_dir, "member").mkdir(parents=True)
    if recorded is not None:
        Path(data_dir, "member", "LOG").write_text(recorded)
    assert last_wal_directory(Path(data_dir), flag).resolve() == Path(expected).resolve()


def test_wal_directory_changes_only_together_with_its_files(tmp_path: Path) -> None:
    default = tmp_path / "member" / "wal"
    separate = tmp_path / "separate"
    record = tmp_path / "member" / "LOG"
    default.mkdir(parents=True)
    assert resolve_wal_directory(tmp_path, "") == default
    assert not record.exists()
    assert resolve_wal_directory(tmp_path, str(separate)) == separate
    with closing(Wal(separate, limits=SMALL_WAL)) as log:
        log.append([Entry(1, 1, b"")])
    with pytest.raises(OSError, match="WAL is still in"):
        resolve_wal_directory(tmp_path, "")
    assert record.read_text() == f"{separate}\n"
    for segment in separate.iterdir():
        (default / segment.name).hardlink_to(segment)
    assert resolve_wal_directory(tmp_path, "") == default
    assert record.read_text() == ""


@pytest.mark.parametrize(
    ("wal", "wal_id", "has_segment", "is_foreign"),
    [
        (".", "other", True, True),
        (".", "own\n", True, False),
        (".", "", True, False),
        (".", "other", False, False),
        ("", "other", True, False),
    ],
)
def test_wal_is_foreign_only_with_segments_and_another_id(
    tmp_path: Path, wal: str, wal_id: str, has_segment: bool, is_foreign: bool
) -> None:
    (tmp_path / "member").mkdir()
    (tmp_path / "member" / "WAL-ID").write_text("own")
    if wal_id:
        Path("WAL-ID").write_text(wal_id)
    if has_segment:
        Path("1-1.log").touch()
    assert is_foreign_wal(tmp_path, wal) is is_foreign


@pytest.mark.parametrize("old_id", ["", "other"])
def test_pairing_writes_one_id_and_never_leaves_a_mismatch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old_id: str
) -> None:
    wal = tmp_path / "wal"
    wal.mkdir()
    (tmp_path / "member").mkdir()
    if old_id:
        (wal / "WAL-ID").write_text(old_id)
    syncs = record_syncs(monkeypatch, tmp_path)
    for flag in ("", str(wal), str(wal)):
        pair_wal_with_database(tmp_path, flag)
    assert read_wal_id(wal) == read_wal_id(tmp_path / "member") != old_id
    assert syncs == [
        "wal:",
        "member/WAL-ID.next (33)",
        "member: WAL-ID",
        "wal/WAL-ID.next (33)",
        "wal: WAL-ID",
    ]
