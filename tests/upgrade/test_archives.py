"""The archives that each release has written can be restored."""

import json
import tarfile
from pathlib import Path

import pytest

from tests.compat.backup_versions import check, start
from tests.members import Member, rusd_command
from tests.unit.backup.archive.harness import Archive
from tests.upgrade.record_fixtures import ARCHIVES


@pytest.mark.parametrize("path", sorted(ARCHIVES.iterdir()), ids=lambda path: path.name)
def test_an_archive_is_restored(path: Path, tmp_path: Path) -> None:
    with tarfile.open(path) as packed:
        packed.extractall(tmp_path, filter="data")
    content = json.loads((tmp_path / "content.json").read_text())
    member = Member(rusd_command(), tmp_path / "member")
    done = Archive(tmp_path).run("restore", f"--data-dir={member.data_dir}", "--bump-revision=0")
    assert not done.exit_code, done.output
    try:
        # A restored cluster does not have an alarm that was raised after the base backup.
        check(start(member), {**content, "alarms": []})
    finally:
        member.close()
