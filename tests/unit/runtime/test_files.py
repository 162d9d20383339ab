"""An error is not a missing file."""

from collections.abc import Callable
from pathlib import Path

import pytest

from rusd.runtime.files import exists, is_directory, is_regular_file, list_directory


@pytest.mark.parametrize("query", [exists, is_directory, is_regular_file, list_directory])
def test_query_tells_an_error_from_absence(tmp_path: Path, query: Callable[[Path], object]) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    assert query(tmp_path / "file" if query is is_regular_file else tmp_path)
    assert not query(tmp_path / "missing")
    assert not query(tmp_path / "file" / "below")
    with pytest.raises(OSError, match="symbolic links"):
        query(tmp_path / "loop")
