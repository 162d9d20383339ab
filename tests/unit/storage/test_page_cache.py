"""Tests the warm-up of the page cache."""

import sys
from contextlib import closing
from pathlib import Path

import pytest

from rusd.storage.page_cache import read_files, warm_page_cache


def mebibytes_read() -> float:
    return int(Path("/proc/self/io").read_text().split()[1]) / 2**20


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(("limit_mib", "expected_mib"), [(100, 24), (10, 10)])
def test_sst_files_are_read_up_to_the_limit(
    tmp_path: Path, limit_mib: int, expected_mib: int
) -> None:
    for name in ("000001.sst", "000003.sst", "000004.sst", "000005.log"):
        (tmp_path / name).write_bytes(bytes(8 << 20))
    (tmp_path / "000002.sst").symlink_to("deleted by a compaction")
    before = mebibytes_read()
    read_files(tmp_path, limit_mib << 20)
    assert mebibytes_read() - before == pytest.approx(expected_mib, abs=1)


@pytest.mark.medium
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_worker_reads_only_a_large_database(tmp_path: Path) -> None:
    (tmp_path / "000001.sst").write_bytes(bytes(32 << 20))
    assert warm_page_cache(tmp_path, 33 << 20, 1 << 30) is None
    before = mebibytes_read()  # it includes the children that have exited
    worker = warm_page_cache(tmp_path, 32 << 20, 1 << 30)
    assert worker is not None
    with closing(worker):
        assert worker.failure.result(60) == ""
    assert mebibytes_read() - before >= 32


def test_no_worker_starts_on_other_systems(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        assert warm_page_cache(tmp_path, 0, 1) is None
