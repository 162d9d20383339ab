"""`rusd archive verify` compares keys, leases and auth, up to the newest point."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rusd.extensions.archive.restore import PointInTimeBackup
from rusd.extensions.archive.verify import main
from rusd.pb import rpc_pb2 as rpc
from tests.support.archive.harness import HOUR_S, ArchiveHarness
from tests.support.inprocess_member import RunningMember, until


async def add_everything(archive: ArchiveHarness, member: RunningMember) -> int:
    await archive.wait_caught_up(member)
    await member.request(rpc.LeaseGrantRequest(ID=7, TTL=1000))
    await member.request(rpc.AuthRoleAddRequest(name="role"))
    return await archive.put(member, b"v")


async def test_verify_reports_the_verified_revisions(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        revision = await add_everything(archive, member)
    result = archive.run("verify")
    assert result.exit_code == 0
    assert f"Verified revisions 1 to {revision} of timeline" in result.output
    assert "1 keys, 1 leases" in result.output
    assert "all objects are intact (not authenticated: no key)" in result.output


@pytest.mark.soak_except("roles-True-leases, users or roles at")
@pytest.mark.parametrize(
    ("part", "is_hashed", "reason"),
    [
        ("records", True, "the restored keys at"),
        ("leases", True, "leases, users or roles at"),
        ("roles", True, "leases, users or roles at"),
        ("records", False, "number of keys or leases"),
        ("leases", False, "number of keys or leases"),
    ],
)
async def test_verify_fails_if_the_restore_omits_something(
    archive: ArchiveHarness,
    monkeypatch: pytest.MonkeyPatch,
    part: str,
    is_hashed: bool,
    reason: str,
) -> None:
    """Either the cluster has hashed the changes since the base backup, or only counted them."""
    archive.limits = replace(archive.limits, min_digest_interval_s=0.02 if is_hashed else HOUR_S)
    monkeypatch.setattr(
        "rusd.extensions.archive.leader._MAX_DIGEST_INTERVAL_S", 0.02 if is_hashed else HOUR_S
    )
    async with archive.run_member("data") as member:
        await add_everything(archive, member)
        session = member.archiver._session
        index = member.keyspace.consistent_index.log_index
        assert session is not None
        writer = session._writer

        def has_digest() -> bool:
            digests = writer.pending_digest, writer._last_header.digest
            return any(each is not None and each.index == index for each in digests)

        await until(lambda: not is_hashed or has_digest(), "a digest")
    assert archive.run("verify").exit_code == 0

    def nothing(*_: object) -> Iterator[Any]:
        return iter(())

    original = getattr(PointInTimeBackup, part)
    monkeypatch.setattr(PointInTimeBackup, part, nothing)
    result = archive.run("verify")
    assert result.exit_code == 1
    assert reason in result.output
    if part != "roles":
        assert "the cluster had 1 and 1" in archive.restore_error()
        forced = archive.run("restore", f"--output={archive.root / 'db'}", "--accept-data-loss")
        assert (forced.exit_code, "Warning: the archive has" in forced.output) == (0, True)
    monkeypatch.setattr(PointInTimeBackup, part, original)
    assert archive.run("verify").exit_code == 0
    assert archive.restored_value() == b"v"


def test_verify_worker_reports_a_failure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(tmp_path.as_uri(), "", "", str(tmp_path)) == 1
    assert capsys.readouterr().out == "there is no archive at this URL\n"
