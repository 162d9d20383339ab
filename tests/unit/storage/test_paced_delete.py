"""Tests of paced deletion: a file is truncated in steps, and only after its last link is gone."""

import os
from pathlib import Path

import pytest

from rusd.storage import paced_delete
from rusd.storage.paced_delete import release_table_files, remove_in_steps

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
    release_table_files(checkpoint)
    assert seen == remaining_at_pauses
    assert not any(checkpoint.iterdir())
