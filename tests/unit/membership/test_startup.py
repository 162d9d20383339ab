"""The loop around the startup decision, and the inspection of the data directory."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from rusd.config import load
from rusd.membership import startup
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
from rusd.pb.rpc_pb2 import PutRequest
from rusd.runtime.log import Logger
from rusd.statemachine.entry import RequestKind
from rusd.storage.quarantine import move_to_quarantine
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


def test_directory_with_only_quarantined_data_is_not_taken_for_a_new_one(tmp_path: Path) -> None:
    config = load([f"--data-dir={tmp_path}"], {})
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.EMPTY
    move_to_quarantine(tmp_path, "", 0)
    assert inspect_data_dir(config, RestartRequest(), 0).data_state is DataDirState.QUARANTINED


def test_only_corruption_leads_to_a_replacement() -> None:
    assert restart_request_for(OSError("Input/output error"), None) is None
    assert restart_request_for(BootstrapError("Corruption: in an earlier start"), None) is None
    assert restart_request_for(BackendIOError("Corruption: IO error"), None) is None
    assert restart_request_for(CorruptBackendError("Corruption: x"), None) == RestartRequest(
        DataDirState.CORRUPT, None, "Corruption: x"
    )
