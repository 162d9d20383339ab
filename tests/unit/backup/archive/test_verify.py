"""`rusd archive verify` compares keys, leases and auth, up to the newest point."""

from collections.abc import Iterator
from typing import Any

import pytest

from rusd.backup.archive.restore import PointInTimeBackup
from rusd.pb import rpc_pb2 as rpc
from tests.unit.backup.archive.harness import HOUR_S, Archive
from tests.unit.running import Running, until


async def add_everything(archive: Archive, member: Running) -> int:
    await archive.caught_up(member)
    await member.ask(rpc.LeaseGrantRequest(ID=7, TTL=1000))
    await member.ask(rpc.AuthRoleAddRequest(name="role"))
    return await archive.put(member, b"v")


async def test_verify_says_which_revisions_it_has_covered(archive: Archive) -> None:
    async with archive.member("data") as member:
        revision = await add_everything(archive, member)
    done = archive.run("verify")
    assert done.exit_code == 0
    assert f"Verified revisions 1 to {revision} of timeline" in done.output
    assert "1 keys, 1 leases" in done.output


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
    archive: Archive, monkeypatch: pytest.MonkeyPatch, part: str, is_hashed: bool, reason: str
) -> None:
    """Either the cluster has hashed the changes since the base backup, or only counted them."""
    monkeypatch.setattr(
        "rusd.backup.archive.leader._MIN_DIGEST_INTERVAL_S", 0.02 if is_hashed else HOUR_S
    )
    monkeypatch.setattr(
        "rusd.backup.archive.leader._MAX_DIGEST_INTERVAL_S", 0.02 if is_hashed else HOUR_S
    )
    async with archive.member("data") as member:
        await add_everything(archive, member)
        session, index = member.archiver._session, member.keyspace.consistent_index.position
        assert session is not None
        writer = session._writer

        def has_digest() -> bool:
            digests = writer.digest, writer._tail.digest
            return any(each is not None and each.index == index for each in digests)

        await until(lambda: not is_hashed or has_digest(), "a digest")
    assert archive.run("verify").exit_code == 0

    def nothing(*_: object) -> Iterator[Any]:
        return iter(())

    monkeypatch.setattr(PointInTimeBackup, part, nothing)
    done = archive.run("verify")
    assert done.exit_code == 1
    assert reason in done.output
