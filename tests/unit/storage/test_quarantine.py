"""Tests of the limits on how often corrupt data is quarantined."""

import time
from pathlib import Path

import pytest

from rusd.storage.quarantine import blocking_quarantine_dir, move_to_quarantine

OLD = ("aside-20200101T000000Z", "aside-20210101T000000Z", "aside-20220101T000000Z")


@pytest.mark.parametrize(("old", "blocking"), [((), None), (OLD[:2], None), (OLD, OLD[0])])
def test_three_folders_are_enough(
    tmp_path: Path, old: tuple[str, ...], blocking: str | None
) -> None:
    for name in old:
        (tmp_path / name).mkdir()
    assert blocking_quarantine_dir(tmp_path, time.time()) == (blocking and tmp_path / blocking)


def test_one_repair_a_day_is_enough_but_an_old_copy_is_no_damage(tmp_path: Path) -> None:
    (tmp_path / "DIVERGED").touch()
    (tmp_path / OLD[0]).mkdir()
    aside = move_to_quarantine(tmp_path, "", time.time())
    assert blocking_quarantine_dir(tmp_path, time.time()) is None
    (aside / "DIVERGED").unlink()
    assert blocking_quarantine_dir(tmp_path, time.time()) == aside
