"""The free space metric reports the file system of each directory."""

import shutil
from collections.abc import Mapping
from pathlib import Path

import pytest

from rusd.server.metrics.disk import free_space_family


def test_each_folder_has_the_free_space_of_its_disk(tmp_path: Path) -> None:
    read = free_space_family({"data": str(tmp_path), "wal": str(tmp_path)}).read()
    assert isinstance(read, Mapping)
    assert list(read) == [("data",), ("wal",)]
    assert list(read.values()) == pytest.approx([shutil.disk_usage(tmp_path).free] * 2, rel=0.1)
