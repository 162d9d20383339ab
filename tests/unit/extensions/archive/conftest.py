from collections.abc import Iterator
from pathlib import Path

import pytest

from rusd.extensions.archive import extension
from tests.support.archive.harness import ArchiveHarness, shorten_archive_intervals
from tests.support.archive.testbed import ArchiveTestbed
from tests.support.archive.timeline_builder import TimelineBuilder


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ArchiveHarness:
    shorten_archive_intervals(monkeypatch)
    return ArchiveHarness(tmp_path)


@pytest.fixture
def built(tmp_path: Path) -> TimelineBuilder:
    return TimelineBuilder(tmp_path / "archive")


@pytest.fixture
def bed(monkeypatch: pytest.MonkeyPatch) -> Iterator[ArchiveTestbed]:
    bed = ArchiveTestbed()
    monkeypatch.setattr(extension, "ArchiveContext", bed.create_context)
    with bed.running():
        yield bed
