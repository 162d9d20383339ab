"""rusd restores the snapshots of several etcd versions, checked in under `data/backups`."""

from pathlib import Path

import pytest

from rusd.backup.reader import BackupReader
from tests.compat.backup_versions import back, backup_of, check, restore, said_of, start, versions
from tests.members import Member, rusd_command


def test_there_are_backups_of_each_line_of_versions() -> None:
    assert {version.rsplit(".", 1)[0] for version in versions()} >= {"3.4", "3.5", "3.6", "3.7"}


@pytest.mark.parametrize("version", versions())
def test_rusd_serves_what_an_etcd_of_that_version_had(version: str, tmp_path: Path) -> None:
    """Compares every key at every revision, events, leases, users, roles and alarms."""
    backup = backup_of(version, tmp_path)
    with BackupReader(backup) as opened:
        opened.check_digest(lambda _: None)
        opened.verify(lambda _: None)
    wanted = said_of(version)
    assert wanted["version"] == version
    member = Member(rusd_command(), tmp_path / "member")
    try:
        restore(rusd_command(), backup, member)
        check(start(member), wanted)
        member.stop()
        check(start(member), wanted)
    finally:
        member.close()


def test_an_etcd_serves_what_rusd_had(etcd_programs: Path, tmp_path: Path) -> None:
    """The snapshot includes the permissions and passwords that rusd imported from etcd."""
    back(etcd_programs, tmp_path, next(each for each in versions() if each.startswith("3.5.")))
