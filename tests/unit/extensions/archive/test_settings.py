"""Archive settings are cluster-wide, and change only when the members agree."""

import shutil
from pathlib import Path

import pyrage
import pytest

from rusd.config import ConfigError
from rusd.maintenance.setting_table import (
    Choices,
    agreed_archive,
    archive_values,
    differing_archive_flags,
)
from rusd.mvcc.store.backend import scan_prefix
from rusd.mvcc.store.journal import JOURNAL_PREFIX
from rusd.pb.archive_pb2 import Settings
from rusd.pb.rpc_pb2 import PutRequest
from rusd.pb.settings_pb2 import ConfigSetRequest
from rusd.storage.quarantine import move_to_quarantine
from tests.support.archive.harness import ArchiveHarness
from tests.support.inprocess_member import running, until

NONE = Settings()
OFF = Settings(url="none")
A = Settings(url="s3://a", keep=10)
B = Settings(url="s3://b", keep=10)
A_SHORT = Settings(url="s3://a", keep=1)
A_FOREVER = Settings(url="s3://a")
A_KEY, A_NEW_KEY = (Settings(url="s3://a", keep=10, key_id=key) for key in (b"1", b"2"))


def choices(settings: Settings) -> Choices:
    return Choices(archive_values(settings), settings.key_id)


@pytest.mark.parametrize(
    ("current", "flags", "is_complete", "expected"),
    [
        pytest.param(NONE, [NONE, A], False, A, id="one-member-starts-it"),
        pytest.param(NONE, [A_SHORT, A], True, A, id="longer-retention-wins"),
        pytest.param(NONE, [A, A_FOREVER], True, A_FOREVER, id="unlimited-retention-wins"),
        pytest.param(NONE, [OFF, A], True, A, id="on-wins-over-off"),
        pytest.param(NONE, [A, Settings(key_id=b"1")], True, A_KEY, id="any-key-encrypts"),
        pytest.param(NONE, [Settings(key_id=b"1")], True, NONE, id="a-key-alone-starts-nothing"),
        pytest.param(A, [NONE, NONE], True, A, id="inherited"),
        pytest.param(A, [B, NONE], True, B, id="agreed-change"),
        pytest.param(A, [B, A], True, A, id="disputed-change"),
        pytest.param(A, [A_SHORT], False, A, id="change-while-a-voter-is-down"),
        pytest.param(A, [OFF, OFF], True, NONE, id="agreed-off"),
        pytest.param(A, [OFF, A], True, A, id="disputed-off"),
        pytest.param(A, [A, A_KEY], False, A_KEY, id="encryption-starts-immediately"),
        pytest.param(A_KEY, [A, A], True, A_KEY, id="encryption-never-stops"),
        pytest.param(A_KEY, [A_NEW_KEY, A_KEY], True, A_KEY, id="disputed-key"),
        pytest.param(A_KEY, [A_NEW_KEY], False, A_KEY, id="key-while-a-voter-is-down"),
        pytest.param(A_KEY, [A_NEW_KEY, A_NEW_KEY], True, A_NEW_KEY, id="agreed-key"),
    ],
)
def test_agreed_settings(
    current: Settings, flags: list[Settings], is_complete: bool, expected: Settings
) -> None:
    members = [choices(each) for each in flags]
    assert agreed_archive(choices(current), members, {}, is_complete=is_complete) == expected


async def test_archiving_continues_without_the_flag_until_disabled(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
    async with archive.run_member("data", has_url=False) as member:
        await archive.put(member, b"inherited")
    async with archive.run_member("data", "--archive-url=none", has_url=False) as member:
        await until(lambda: member.archiver.report() is None, "it is off")
        missed = (await member.request(PutRequest(key=b"k", value=b"missed"))).header.revision
        await member.request(PutRequest(key=b"k", value=b"last"))
        assert not [*scan_prefix(member.keyspace.backend.state, JOURNAL_PREFIX)]
    assert archive.restored_value() == b"inherited"
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
    assert "has a gap" in archive.restore_error(f"--at={missed}")
    assert archive.restored_value() == b"last"


async def test_invalid_archive_settings_prevent_startup(tmp_path: Path) -> None:
    (tmp_path / "public").write_text(str(pyrage.x25519.Identity.generate().to_public()))
    (tmp_path / "invalid").write_text("AGE-SECRET-KEY-1")
    for flag, reason in (
        ("--archive-url=backups", "URL"),
        (f"--archive-url=file://{tmp_path} --archive-base-interval=0", "must be positive"),
        (f"--archive-key-file={tmp_path / 'missing'}", "No such file"),
        (f"--archive-key-file={tmp_path / 'invalid'}", "not a valid age key file"),
        (f"--archive-key-file={tmp_path / 'public'}", "a public key cannot authenticate"),
    ):
        with pytest.raises(ConfigError, match=reason):
            async with running(tmp_path / "data", *flag.split()):
                pass
        assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("current", "flags", "names"),
    [
        (NONE, OFF, ""),
        (NONE, Settings(key_id=b"1"), ""),
        (A_KEY, NONE, ""),
        (A_KEY, A_KEY, ""),
        (A, OFF, "url"),
        (A_KEY, A_NEW_KEY, "key-file"),
        (A, Settings(url="s3://b", base_interval=1, verify=True), "url keep base-interval verify"),
    ],
)
def test_differing_flags(current: Settings, flags: Settings, names: str) -> None:
    assert differing_archive_flags(current, choices(flags)) == [
        f"--archive-{name}" for name in names.split()
    ]


async def test_restore_has_the_settings_of_its_point_but_no_archive(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data", has_url=False) as member:
        await member.request(ConfigSetRequest(name="archive-url", value=archive.url))
        await member.request(ConfigSetRequest(name="max-txn-ops", value="200"))
        first = await archive.put(member, b"first")
        await member.request(ConfigSetRequest(name="max-txn-ops", value="300"))
        second = await archive.put(member, b"second")
    for revision, expected in ((first, 200), (second, 300)):
        async with archive.run_member(archive.restore(f"--at={revision}"), has_url=False) as member:
            assert member.consensus.settings.config.max_txn_ops == expected
            assert member.archiver.report() is None


async def test_quarantined_data_leaves_a_set_archive_until_it_is_set_again(
    archive: ArchiveHarness,
) -> None:
    turn_on = ConfigSetRequest(name="archive-url", value=archive.url)
    async with archive.run_member("data", has_url=False) as member:
        await member.request(turn_on)
        await archive.put(member, b"original")
    shutil.copytree(move_to_quarantine(archive.root / "data", "", 0), archive.root / "copy")
    objects = archive.objects()
    async with archive.run_member("copy", "--force-new-cluster", has_url=False) as member:
        await until(lambda: member.archiver.report() is None, "the archive is off")
        assert archive.objects() == objects
        await member.request(turn_on)
        await archive.put(member, b"recovered")
    async with archive.run_member("copy", has_url=False) as member:
        await archive.put(member, b"production")
