"""The loop around the startup decision, and the inspection of the data directory."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from rusd.config import load
from rusd.membership import startup
from rusd.membership.decision import Refuse, Wait
from rusd.membership.join import JoinClient
from rusd.membership.local import (
    DataDirState,
    LocalState,
    RestartRequest,
    inspect_data_dir,
    restart_request_for,
)
from rusd.membership.startup import StartupHooks, StartupProcedure
from rusd.mvcc.store.errors import BackendIOError, CorruptBackendError
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.node.errors import BootstrapError
from rusd.pb import membership_pb2 as pb
from rusd.pb.rpc_pb2 import Member, PutRequest
from rusd.runtime import resolver
from rusd.runtime.log import Logger
from rusd.statemachine.entry import RequestKind
from rusd.storage.quarantine import move_to_quarantine
from tests.support.backup.files import put_record, restore_snapshot, write_snapshot
from tests.support.fake_dns import fake_dns
from tests.support.inprocess_member import running, until
from tests.support.members import free_ports


async def test_waiting_process_repeats_its_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "_SLOW_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(startup, "_LOG_REPEAT_S", 0)
    config = load([f"--join=http://127.0.0.1:{free_ports(1)[0]}"], {})
    path = tmp_path / "log"
    log = Logger(outputs=[str(path)])
    task = asyncio.create_task(
        StartupProcedure(
            LocalState(DataDirState.EMPTY), config, REAL_ENVIRONMENT, StartupHooks(), log
        ).run()
    )
    try:
        await until(lambda: path.read_text().count("cannot join yet") > 1, "the second line")
    finally:
        task.cancel()
        log.close()


@pytest.mark.parametrize(
    ("flag", "failing_name", "timeout_s"),
    [
        ("--initial-cluster-state=existing", "m1", 3600),
        ("--initial-cluster-state=existing", "m2", 0),
        ("--initial-cluster-bootstrap=quorum", "m1", 0),
    ],
)
async def test_failed_lookup_of_a_listed_url_neither_exits_nor_bootstraps(
    monkeypatch: pytest.MonkeyPatch, flag: str, failing_name: str, timeout_s: float
) -> None:
    """The cluster lists names where the flags have addresses. m2 is running, and m3 is empty."""
    monkeypatch.setattr("rusd.membership.decision._MEMBER_ADD_LAG_S", 0)
    monkeypatch.setattr(startup, "_OWN_NAME_TIMEOUT_S", timeout_s)
    numbers = (1, 2, 3)
    initial = ",".join(f"m{n}=http://10.0.0.{n}:1" for n in numbers)
    flags = ("--name=m1", "--initial-advertise-peer-urls=http://10.0.0.1:1", "--auto-rejoin=false")
    config = load([*flags, f"--initial-cluster={initial}", flag], {})
    members = [Member(ID=n, peerURLs=[f"http://m{n}:1"]) for n in numbers]
    reasons = []

    async def call_peer(urls: Sequence[str], *_: object) -> bytes:
        if urls[0] in ("http://10.0.0.3:1", "http://m3:1"):
            return pb.ProcessState(phase=pb.EMPTY).SerializeToString()
        return pb.ProcessState(phase=pb.RUNNING, cluster_id=7, members=members).SerializeToString()

    async def repair_dns(wait: Wait) -> None:
        reasons.append(wait.reason)
        dns.records[failing_name] = addresses

    with fake_dns() as dns:
        dns.records.update({f"m{n}": (f"10.0.0.{n}",) for n in numbers})
        addresses = dns.records.pop(failing_name)
        identity = await StartupProcedure(
            LocalState(DataDirState.EMPTY),
            config,
            replace(REAL_ENVIRONMENT, call_peer=call_peer),
            StartupHooks(on_wait=repair_dns),
            Logger(outputs=()),
        ).run()
    assert identity is not None
    assert (identity.cluster_id, identity.member.ID) == (7, 1)
    assert reasons == [f"cannot compare peer URLs: lookup {failing_name}: server failure"]


async def test_name_that_never_resolves_only_delays_a_join(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup, "_OWN_NAME_TIMEOUT_S", 0)
    add_member = AsyncMock(return_value=Refuse("it has requested to be added"))
    monkeypatch.setattr(JoinClient, "add_member", add_member)
    config = load(["--join=http://127.0.0.2:2380"], {})
    state = pb.ProcessState(phase=pb.RUNNING, members=[Member(peerURLs=["http://dead:2380"])])
    call_peer = AsyncMock(return_value=state.SerializeToString())
    environment = replace(REAL_ENVIRONMENT, call_peer=call_peer)
    hooks = StartupHooks(on_wait=AsyncMock(side_effect=AssertionError))
    with fake_dns(), pytest.raises(BootstrapError, match="requested to be added"):
        await StartupProcedure(
            LocalState(DataDirState.EMPTY), config, environment, hooks, Logger(outputs=())
        ).run()


async def test_one_failed_lookup_does_not_make_a_members_data_foreign(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "--initial-advertise-peer-urls=http://10.0.0.1:1"):
        pass
    async with running(tmp_path, "--initial-advertise-peer-urls=http://m1:1") as member:
        errors = iter(("", "server failure"))

        def look_up(host: str) -> resolver.LookupResult:
            error = next(errors, "")
            return resolver.LookupResult(host, () if error else ("10.0.0.1",), error)

        with fake_dns(), monkeypatch.context() as patch:
            patch.setattr(resolver, "_find_addresses", look_up)
            for _ in range(2):
                view = await member.jobs.history_monitor.probe_peers()
                assert not view.has_other_members_data


@pytest.mark.parametrize("lost", ["nothing", "tables", "log", "identity file", "all but the file"])
async def test_corrupt_data_is_identified_by_whatever_is_readable(
    tmp_path: Path, lost: str
) -> None:
    async with running(tmp_path / "data") as member:
        await member.propose(RequestKind.PUT, PutRequest(key=b"k"))
        await member.propose(RequestKind.PUT, PutRequest(key=b"k"))
        config = member.config
        expected = member.raw_node.commit_position()
    assert expected.incarnation
    patterns = {
        "tables": ["keyspace*/*"],
        "log": ["wal/*"],
        "identity file": ["IDENTITY"],
        "all but the file": ["keyspace*/*", "wal/*"],
    }
    for pattern in patterns.get(lost, ()):
        for path in (tmp_path / "data" / "member").glob(pattern):
            path.unlink()
    position = inspect_data_dir(config, RestartRequest(DataDirState.CORRUPT), 0).summary.position
    assert replace(position, index=expected.index) == expected
    # The log records an entry's commit with the next entry, and the file only each new epoch.
    assert position.index == {"tables": expected.index - 1, "all but the file": 2}.get(
        lost, expected.index
    )
    if lost == "tables":
        assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.CORRUPT, (
            "it would start as a new member"
        )


async def test_log_supplies_the_commits_after_an_outdated_summary(tmp_path: Path) -> None:
    """A replacement must cover the durable commit index, not only what the tables have."""
    async with running(tmp_path / "data") as member:
        for _ in range(3):
            await member.propose(RequestKind.PUT, PutRequest(key=b"k"))
        expected = replace(member.raw_node.commit_position(), index=member.wal.hard_state.commit)
        config = member.config._replace(data_dir=str(member.crash_copy(tmp_path / "copy")))
    assert (
        inspect_data_dir(config, RestartRequest(DataDirState.CORRUPT), 0).summary.position
        == expected
    )


@pytest.mark.parametrize("disk", [None, DataDirState.CORRUPT])
async def test_wal_of_another_database_is_refused(
    tmp_path: Path, disk: DataDirState | None
) -> None:
    configs = []
    for name in "ab":
        async with running(tmp_path / name, f"--wal-dir={tmp_path / name}.wal") as member:
            await member.propose(RequestKind.PUT, PutRequest(key=name.encode()))
            configs.append(member.config)
    assert inspect_data_dir(configs[0], RestartRequest(), 0).data_state is DataDirState.ACTIVE
    with pytest.raises(BootstrapError, match="belongs to another database"):
        inspect_data_dir(configs[0]._replace(wal_dir=configs[1].wal_dir), RestartRequest(disk), 0)


async def test_used_wal_dir_is_refused_after_a_restore_without_it(tmp_path: Path) -> None:
    """Without its ID file, the WAL could otherwise pass for that of the restored database."""
    wal = tmp_path / "wal"
    async with running(tmp_path / "old", f"--wal-dir={wal}") as member:
        config = member.config._replace(data_dir=str(tmp_path / "restored"))
    (wal / "WAL-ID").unlink()
    backup = write_snapshot(tmp_path / "backup", dict([put_record(2)]))
    restore_snapshot(backup, tmp_path / "restored")
    with pytest.raises(BootstrapError, match="belongs to another database"):
        inspect_data_dir(config, RestartRequest(), 0)


def test_directory_with_only_quarantined_data_is_not_taken_for_a_new_one(tmp_path: Path) -> None:
    config = load([f"--data-dir={tmp_path}"], {})
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.EMPTY
    quarantine_dir = move_to_quarantine(tmp_path, "", 0)
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.QUARANTINED
    quarantine_dir.rename(tmp_path / "moved")  # as advised, to start a new cluster
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.EMPTY


def test_only_corruption_leads_to_a_replacement() -> None:
    assert restart_request_for(OSError("Input/output error"), None) is None
    assert restart_request_for(BootstrapError("Corruption: in an earlier start"), None) is None
    assert restart_request_for(BackendIOError("Corruption: IO error"), None) is None
    assert restart_request_for(CorruptBackendError("Corruption: x"), None) == RestartRequest(
        DataDirState.CORRUPT, None, "Corruption: x"
    )
