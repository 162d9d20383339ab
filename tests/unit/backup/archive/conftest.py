from pathlib import Path

import pytest

from tests.unit.backup.archive.harness import Archive, speed_up


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Archive:
    speed_up(monkeypatch)
    return Archive(tmp_path)
