"""`rusd snapshot`: its output, and its validation of flags."""

import gzip
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path

import pytest
from click.testing import Result

from rusd.cli.ctl.snapshot import snapshot
from rusd.cli.setup import systemd
from rusd.statemachine.revision_bump import BUMP_NOTICE
from tests.support.backup.files import put_record, write_snapshot
from tests.support.cli_runner import invoke_cli


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    """A snapshot file with one key and a checksum."""
    path = write_snapshot(tmp_path / "backup", dict([put_record(2)]))
    data = path.read_bytes()
    path.write_bytes(data + sha256(data).digest())
    return path


def run(*arguments: str | Path) -> Result:
    return invoke_cli(snapshot, [str(each) for each in arguments])


def test_local_backups_are_looked_for_in_the_machines_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(systemd, "is_available", lambda: False)
    monkeypatch.setattr(systemd, "CONFIG_FILE", tmp_path / "etc" / "rusd.yaml")
    for owner in "etc", "rusd":
        (tmp_path / owner).mkdir()
        (tmp_path / owner / "rusd.yaml").write_text(f"data-dir: {tmp_path}/of-{owner}\n")
        for command in ("list",), ("export", "old.db"):
            assert f"{tmp_path}/of-{owner} has no local backup" in run(*command).stderr


def test_snapshot_verify_accepts_intact_and_rejects_corrupt_files(backup: Path) -> None:
    """The error names the corrupt page, and has no stack trace."""
    assert run("verify", backup).exit_code == 0
    assert run("status", backup, "-w", "json").exit_code == 0
    data = bytearray(backup.read_bytes())
    data[-1] ^= 1
    backup.write_bytes(data)
    rejected = run("verify", backup)
    assert rejected.exit_code == 1
    assert "SHA-256" in rejected.stderr
    assert run("status", backup).stderr == rejected.stderr
    assert run("status", backup, "--skip-hash-check").exit_code == 0
    backup.write_bytes(data[:-32])  # as in a data directory
    assert run("status", backup).exit_code == 0
    data[3 * 4096] ^= 1
    backup.write_bytes(data)
    rejected = run("verify", backup, "--skip-hash-check")
    assert rejected.exit_code == 1
    assert f"{backup} is corrupt: page 3: its header has the page ID 2" in rejected.stderr
    backup.write_bytes(gzip.compress(data))
    rejected = run("restore", backup)
    assert rejected.stderr == f"Error: {backup} is compressed: decompress it first with gunzip\n"


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (("--revision-bump", str(2**63)), "at most 2^60"),
        (("--mark-compacted", "--bump-revision=0"), "--mark-compacted required"),
        (("--name", "other"), 'couldn\'t find local name "other"'),
        (("--initial-cluster", "default=http://localhost:1"), "--initial-advertise-peer-urls"),
        (("--initial-cluster", "default=nonsense"), "URL scheme must be"),
    ],
)
def test_snapshot_restore_rejects_inconsistent_flags(
    flags: Sequence[str], reason: str, backup: Path
) -> None:
    """As in etcdutl. No data directory is left behind."""
    data = backup.with_name("data")
    rejected = run("restore", backup, "--data-dir", data, *flags)
    assert rejected.exit_code in (1, 128)
    assert reason in rejected.stderr
    assert not data.exists()


def test_snapshot_restore_prints_the_revision_and_directory(backup: Path) -> None:
    """A second restore into the same directory is rejected."""
    data = backup.with_name("data")
    result = run("restore", backup, "--data-dir", data)
    assert result.exit_code == 0
    assert result.stdout.splitlines() == [
        f"{BUMP_NOTICE} --bump-revision=0 keeps the revisions and the history.",
        f"Restored revision 2 of {backup} to {data}",
        "The only member: default=http://localhost:2380",
    ]
    assert "not empty" in run("restore", backup, "--data-dir", data).stderr
    assert [path for path in (data, *data.rglob("*")) if path.stat().st_mode & 0o077] == []


def test_snapshot_with_a_changed_key_is_restored_only_on_request(backup: Path) -> None:
    intact = backup.read_bytes()
    backup.write_bytes(intact.replace(put_record(2)[1], put_record(2, b"x")[1]))
    restore = ("restore", backup, "--data-dir", backup.with_name("data"))
    assert "pass --skip-hash-check" in run(*restore).stderr
    assert run(*restore, "--skip-hash-check").exit_code == 0
    assert "values were not checked" in run("verify", backup, "--skip-hash-check").stderr
    backup.write_bytes(intact)
    assert "is intact" in run("verify", backup).stderr


def test_snapshot_without_a_key_bucket_is_not_taken_for_an_empty_one(backup: Path) -> None:
    backup.write_bytes(backup.read_bytes().replace(b"key", b"kex"))
    for command in (("status",), ("restore", f"--data-dir={backup.with_name('data')}")):
        assert "bucket key is missing" in run(*command, backup, "--skip-hash-check").stderr
