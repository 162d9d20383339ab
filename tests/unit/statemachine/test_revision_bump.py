"""A recovery continues above the revisions of the writes that it has discarded."""

import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from rusd.auth.errors import AuthOldRevisionError
from rusd.auth.store import AccessType
from rusd.cli.ctl.snapshot import snapshot
from rusd.config import ConfigError, load
from rusd.mvcc.store.metadata import read_store_metadata
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.auth_pb2 import User
from rusd.pb.membership_pb2 import Resolution
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.revision_bump import choose_revision, clock_problem
from tests.support.backup.files import put_record, write_snapshot
from tests.support.cli_runner import invoke_cli
from tests.support.inprocess_member import RunningMember, running
from tests.unit.api.test_auth import CREATE_ALICE, CREATE_ROOT, ENABLE, AuthHarness

_FORCE = "--force-new-cluster"
_NOON = 1_798_804_800
"""1 January 2027, 12:00 UTC."""


async def put(member: RunningMember) -> int:
    return (await member.request(rpc.PutRequest(key=b"k"))).header.revision


def restore(directory: Path, name: str, *flags: str) -> Path:
    """Restores a snapshot that has the revisions 2 and 3."""
    backup = directory / "backup"
    if not backup.exists():
        write_snapshot(backup, dict([put_record(2), put_record(3)]))
    arguments = ["restore", str(backup), "--skip-hash-check", f"--data-dir={directory / name}"]
    result = invoke_cli(snapshot, [*arguments, *flags])
    assert result.exit_code == 0, result.output
    return directory / name


def test_chosen_revision_follows_the_clock_unless_that_is_behind() -> None:
    at_noon = choose_revision(20, _NOON)
    assert at_noon == 12_623_040_000_000
    assert choose_revision(at_noon + 5, _NOON + 60) == at_noon + 12_000_000
    assert choose_revision(at_noon, _NOON) == at_noon + 10**9
    assert choose_revision(20, 0) == 20 + 10**9


@pytest.mark.parametrize(
    ("unix_time", "problem"),
    [
        (86_400, "before this version's release"),
        (_NOON + 59, "before the backup"),
        (_NOON + 60, ""),
        (_NOON + 9 * 365 * 86_400, ""),
        (_NOON + 11 * 365 * 86_400, "10 years after"),
    ],
)
def test_clock_must_be_plausible(unix_time: int, problem: str) -> None:
    found = clock_problem(unix_time, release_time=_NOON, saved_at=_NOON + 60)
    assert problem in found
    assert bool(found) is bool(problem)


async def test_restored_member_waits_until_its_clock_passes_the_snapshots_time(
    tmp_path: Path,
) -> None:
    clock = [time.time()]
    saved_at = int(clock[0]) + 3600
    meta = {b"rusdSavedAt": saved_at.to_bytes(8)}
    write_snapshot(tmp_path / "backup", dict([put_record(2)]), meta=meta)
    environment = replace(REAL_ENVIRONMENT, time=lambda: clock[0])
    member = await RunningMember.open_at(restore(tmp_path, "data"), environment=environment)
    try:
        member.start()
        member.replica.campaign()
        assert member.replica.raw.term == 1
        assert "before the backup" in member.consensus.clock_problem()
        clock[0] = saved_at
        member.replica.campaign()
        await member.wait_until_ready()
        assert member.keyspace.revision == choose_revision(2, saved_at)
    finally:
        await member.stop()


@pytest.mark.medium
async def test_each_restore_of_a_snapshot_continues_above_the_earlier_ones(tmp_path: Path) -> None:
    seen = 3
    for data in [restore(tmp_path, "first"), restore(tmp_path, "second")]:
        async with running(data) as member:
            start = member.keyspace.revision
            assert start == member.keyspace.compacted_revision > seen
            assert member.keyspace.get(b"k") is not None
            seen = await put(member)
            crashed = member.crash_copy(tmp_path / f"{data.name}-crashed")
        for directory in data, crashed:
            async with running(directory) as member:
                assert member.keyspace.revision == seen == start + 1


@pytest.mark.medium
@pytest.mark.parametrize(
    ("flags", "revision", "compacted"),
    [
        (["--bump-revision=0"], 3, -1),
        (["--bump-revision=7", "--mark-compacted"], 10, 10),
        (["--bump-revision=7"], 10, 10),
    ],
)
async def test_restore_with_an_amount_adds_exactly_that(
    tmp_path: Path, flags: list[str], revision: int, compacted: int
) -> None:
    async with running(restore(tmp_path, "data", *flags)) as member:
        assert member.keyspace.revision == revision
        assert member.keyspace.compacted_revision == compacted


@pytest.mark.soak_except("etcdutl-3.7.0-False")
@pytest.mark.medium
@pytest.mark.parametrize(
    ("program", "storage_version", "bumps"),
    [("etcdutl", b"3.7.0", False), ("etcdutl", b"3.6.0", True), ("ctl", b"3.7.0", True)],
)
async def test_images_etcdutl_keeps_the_revision_only_for_a_snapshot_of_etcd(
    tmp_path: Path, program: str, storage_version: bytes, bumps: bool
) -> None:
    backup = write_snapshot(
        tmp_path / "backup",
        dict([put_record(2)]),
        meta={b"storageVersion": storage_version},
        cluster={b"clusterVersion": b"3.7.0"},
    )
    entry_point = [sys.executable, "-c", "from rusd.cli.container import main; main()"]
    flags = ["--skip-hash-check", f"--data-dir={tmp_path / 'data'}"]
    subprocess.run([*entry_point, program, "snapshot", "restore", backup, *flags], check=True)
    async with running(tmp_path / "data") as member:
        assert (member.keyspace.revision > 2) is bumps


@pytest.mark.medium
async def test_force_new_cluster_bumps_once_although_the_flag_stays(tmp_path: Path) -> None:
    async with running(tmp_path / "data") as member:
        await put(member)
        old_copy = member.crash_copy(tmp_path / "copy")
        lost = await put(member)
    async with running(old_copy, _FORCE) as member:
        assert member.keyspace.compacted_revision == member.keyspace.revision > lost
        seen = await put(member)
    async with running(old_copy, _FORCE) as member:
        assert member.keyspace.revision == seen


@pytest.mark.medium
async def test_recovery_does_not_reuse_auth_revisions(tmp_path: Path) -> None:
    """A JWT has the auth revision of its login, and would otherwise outlive a new password."""
    async with running(tmp_path / "data") as member:
        await AuthHarness(member).call_all_ok(*CREATE_ROOT)
        old_copy = member.crash_copy(tmp_path / "copy")
        await AuthHarness(member).call_all_ok(*CREATE_ALICE, ENABLE)
        login = member.storage.applier.authorizer.store.identity("root")
    revisions = []
    for _ in range(2):
        async with running(old_copy, _FORCE) as member:
            store = member.storage.applier.authorizer.store
            assert store.is_replaced_admin_login(login)
            with pytest.raises(AuthOldRevisionError):
                store.permitted_keys(login, AccessType.READ)
            assert not store.is_replaced_admin_login(store.identity("root"))
            revisions.append(store.revision)
    assert revisions[0] == revisions[1]


@pytest.mark.medium
async def test_restore_with_an_amount_does_not_reuse_auth_revisions(tmp_path: Path) -> None:
    users = {b"root": User(name=b"root").SerializeToString()}
    auth = {b"authRevision": (5).to_bytes(8)}
    write_snapshot(tmp_path / "backup", dict([put_record(2)]), auth=auth, authUsers=users)
    for amount, auth_revision in (0, 5), (1000, 1002):
        async with running(restore(tmp_path, str(amount), f"--bump-revision={amount}")) as member:
            assert member.storage.applier.authorizer.store.revision == auth_revision


@pytest.mark.medium
async def test_force_new_cluster_bumps_a_restore_that_never_started(tmp_path: Path) -> None:
    async with running(restore(tmp_path, "data"), _FORCE) as member:
        assert 3 < member.keyspace.compacted_revision == member.keyspace.revision
        seen = await put(member)
    # Both the restore and the flag ask for a bump. Two bumps would put the revision ahead of the
    # clock, and so above that of the next restore.
    async with running(restore(tmp_path, "second")) as member:
        assert member.keyspace.revision > seen


@pytest.mark.medium
async def test_force_new_cluster_adds_an_amount_and_then_needs_no_clock(tmp_path: Path) -> None:
    async with running(tmp_path / "data") as member:
        seen = await put(member)
        crashed = member.crash_copy(tmp_path / "copy")  # the write is only in its WAL
    environment = replace(REAL_ENVIRONMENT, time=lambda: 86_400.0)
    for data, revision in (crashed, seen), (restore(tmp_path, "restored"), 3):
        async with running(data, _FORCE, "--bump-revision=7", environment=environment) as member:
            assert member.keyspace.revision == member.keyspace.compacted_revision == revision + 7


async def test_force_new_cluster_keeps_the_history_on_request(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        seen = await put(member)
    async with running(tmp_path, _FORCE, "--bump-revision=0") as member:
        assert (member.keyspace.revision, member.keyspace.compacted_revision) == (seen, -1)
    with pytest.raises(ConfigError, match="only to --force-new-cluster"):
        load(["--bump-revision=0"], {})


async def test_repeated_resolution_bumps_once(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for _ in range(2):
            await member.propose(RequestKind.RESOLUTION, Resolution(id=7, min_revision=500))
            assert member.keyspace.revision == member.keyspace.compacted_revision == 500
        assert read_store_metadata(member.keyspace.backend.state).revision == 500
