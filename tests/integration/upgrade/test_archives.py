"""The archives that each release has written can be restored."""

import json
from pathlib import Path

import pytest

from tests.support.archive.harness import ArchiveHarness
from tests.support.compat.backup_versions import start_without_health_check
from tests.support.files import extract_fixture
from tests.support.members import Member, rusd_command
from tests.support.upgrade.record_fixtures import ARCHIVE_FIXTURES, check_recorded_content


@pytest.mark.parametrize("path", sorted(ARCHIVE_FIXTURES.iterdir()), ids=lambda path: path.name)
def test_archive_of_each_release_is_restored(path: Path, tmp_path: Path) -> None:
    extract_fixture(path, tmp_path)
    content = json.loads((tmp_path / "content.json").read_text())
    member = Member(rusd_command(), tmp_path / "member")
    key = [f"--archive-key-file={each}" for each in tmp_path.glob("archive.key")]
    assert any(tmp_path.rglob("*.age")) == ("encrypted" in path.name)
    done = ArchiveHarness(tmp_path).run(
        "restore", f"--data-dir={member.data_dir}", "--bump-revision=0", *key
    )
    assert not done.exit_code, done.output
    try:
        # A restored cluster does not have an alarm that was raised after the base backup.
        check_recorded_content(start_without_health_check(member), {**content, "alarms": []})
    finally:
        member.close()
