"""The free space metric reports the file system of each directory."""

import shutil
from collections.abc import Mapping
from pathlib import Path

import pytest

from rusd.server.metrics.disk import free_space_family


def test_free_space_metric_reports_each_directory(tmp_path: Path) -> None:
    read = free_space_family({"data": str(tmp_path), "wal": str(tmp_path)}).read()
    assert isinstance(read, Mapping)
    assert list(read) == [("data",), ("wal",)]
    assert list(read.values()) == pytest.approx([shutil.disk_usage(tmp_path).free] * 2, rel=0.1)
