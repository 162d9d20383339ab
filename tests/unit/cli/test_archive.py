"""`rusd archive` reports what is wrong and what to do next."""

import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from rusd.cli.archive import archive as archive_command
from tests.unit.backup.archive.harness import Archive, speed_up
from tests.upgrade.record_fixtures import ARCHIVES


def error_of(*words: object) -> str:
    """Returns the output of a command that must fail."""
    done = CliRunner().invoke(archive_command, list(map(str, words)), catch_exceptions=False)
    assert done.exit_code, done.output
    return done.output


def test_wrong_command_gets_a_clear_error(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    with tarfile.open(max(ARCHIVES.iterdir())) as packed:
        packed.extractall(kept := tmp_path_factory.mktemp("kept"), filter="data")
    url, data = f"file://{kept / 'archive'}", f"--data-dir={tmp_path / 'data'}"
    missing = tmp_path / "missing"
    for command in "status", "verify", "restore":
        assert "no directory" in error_of(command, f"file://{missing}")
        assert "s3://" in error_of(command, kept)
    assert "no archive at" in error_of("status", f"file://{tmp_path}")
    assert "need exactly one URL" in error_of("status", "--timeline=a")
    assert "starts at log index" in error_of("restore", url, data, "--at=1")
    assert "the archive ends at" in error_of("restore", url, data, "--at=99999")
    assert "the archive ends at" in error_of("restore", url, data, "--at-index=99999")
    assert "exclude each other" in error_of("restore", url, data, "--at=5", "--at-index=5")
    assert "`rusd archive status URL` lists" in error_of("restore", url, data, "--timeline=none")
    assert "No such file" in error_of("restore", url, data, f"--archive-key-file={missing}")
    assert "already exists" in error_of("restore", url, f"--output={__file__}")
    assert "not empty" in error_of("restore", url, f"--data-dir={kept}")
    assert not [*tmp_path.iterdir()]


async def test_delete_refuses_a_live_or_the_last_timeline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    speed_up(monkeypatch)
    archive, timelines = Archive(tmp_path), []
    archive.store_error_s = -3600
    for name in ("production", "drill"):
        async with archive.member(name) as member:
            await archive.put(member, name.encode())
            timelines.append(f"--timeline={member.archiver.timeline}")
    production, drill = timelines
    objects = archive.objects()
    assert "may still be running" in archive.run("delete", drill, "--yes").output
    archive.elapsed_s += 600
    assert "Delete it permanently?" in archive.run("delete", drill).output
    assert archive.objects() == objects
    assert archive.run("delete", drill, "--yes").exit_code == 0
    assert archive.value() == b"production"
    assert "no timeline other than" in archive.run("delete", production, "--yes").output
    assert archive.value() == b"production"
    assert archive.run("delete", production, "--yes", "--force").exit_code == 0
    assert not archive.objects()
