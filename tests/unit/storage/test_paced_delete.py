"""Tests of paced deletion: a file is truncated in steps, and only after its last link is gone."""

import errno
import os
from itertools import count
from pathlib import Path

import pytest

from rusd.storage import paced_delete
from rusd.storage.paced_delete import release_table_files, remove_in_steps
from tests.support.storage.system_calls import failing_with, record_syncs, track_descriptors

MIB = 1 << 20


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "file").write_bytes(bytes(7 * MIB))
    return tmp_path / "file"


@pytest.mark.parametrize(("urgent_at", "sizes"), [(0, [7, 5, 3]), (5, [7, 5])])
def test_unlinked_file_is_truncated_in_steps_until_urgent(
    file: Path, urgent_at: int, sizes: list[int]
) -> None:
    seen: list[int] = []
    with file.open("rb") as opened:

        def is_urgent() -> bool:
            assert not file.exists()
            seen.append(os.fstat(opened.fileno()).st_size // MIB)
            return seen[-1] == urgent_at

        remove_in_steps(file, is_urgent)
    assert seen == sizes


@pytest.mark.parametrize("link", ["hardlink_to", "symlink_to"])
def test_file_with_another_link_is_not_truncated(file: Path, link: str) -> None:
    other = file.with_name("other")
    getattr(other, link)(file)
    remove_in_steps(other, lambda: False)
    assert list(file.parent.iterdir()) == [file]
    assert file.stat().st_size == 7 * MIB


@pytest.mark.parametrize(("is_shared", "remaining_at_pauses"), [(False, [3, 1]), (True, [])])
def test_checkpoint_release_pauses_only_for_files_that_it_frees(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_shared: bool, remaining_at_pauses: list[int]
) -> None:
    (checkpoint := tmp_path / "checkpoint").mkdir()
    for number in range(5):
        (path := checkpoint / f"{number}.sst").touch()
        os.truncate(path, 8 * MIB)
        if is_shared:
            (tmp_path / path.name).hardlink_to(path)
    seen: list[int] = []
    monkeypatch.setattr(paced_delete, "sleep", lambda _: seen.append(len([*checkpoint.iterdir()])))
    syncs = record_syncs(monkeypatch, checkpoint)
    release_table_files(checkpoint)
    assert seen == [each.count(".sst") for each in syncs] == remaining_at_pauses
    assert not any(checkpoint.iterdir())


def test_unlink_is_durable_before_a_truncation_which_may_fail(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    syncs = record_syncs(monkeypatch, file.parent)
    descriptors = track_descriptors(monkeypatch, file.parent)
    monkeypatch.setattr(os, "ftruncate", failing_with(errno.ENOSPC))
    steps: list[list[str]] = []

    def is_urgent() -> bool:
        steps.append(syncs.copy())
        return False

    remove_in_steps(file, is_urgent)
    assert steps == [[".:"]]
    assert not descriptors


@pytest.mark.parametrize(("step_s", "pause_s"), [(2**-10, 2**-10), (60, 0.01)])
def test_pause_lasts_as_long_as_its_step_unless_the_disk_stalled(
    file: Path, monkeypatch: pytest.MonkeyPatch, step_s: float, pause_s: float
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(paced_delete, "monotonic", count(100, step_s).__next__)
    monkeypatch.setattr(paced_delete, "sleep", pauses.append)
    remove_in_steps(file, lambda: False)
    (table := file.with_suffix(".sst")).touch()
    os.truncate(table, 16 * MIB)
    release_table_files(file.parent)
    assert pauses == [pause_s] * 4
