"""Opening a member: cleanup after failures, `--force-new-cluster`, and a misplaced or lost WAL."""

import gc
from pathlib import Path
from typing import Any, NoReturn

import pytest

from rusd.membership.local import inspect_data_dir
from rusd.membership.startup import StartupProcedure
from rusd.node.environment import Environment
from rusd.node.errors import BootstrapError
from rusd.node.recovery import recover
from rusd.pb.rpc_pb2 import MemberAddRequest, PutRequest
from rusd.server.consensus import Consensus
from rusd.storage.datadir import lock_directory, wal_directory
from rusd.storage.engine import Engine
from rusd.storage.format_version import set_format
from rusd.storage.wal import Wal
from tests.support.gc_cycles import open_files
from tests.support.inprocess_member import running

OPEN_STEPS = (
    lock_directory,
    inspect_data_dir,
    StartupProcedure,
    set_format,
    Engine,
    Wal,
    recover,
    Consensus,
)
"""The steps of `Member.open`, in order."""


@pytest.mark.medium
async def test_failed_open_closes_all_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any, **__: Any) -> NoReturn:
        raise OSError("a fault of the test")

    for step in OPEN_STEPS:
        with monkeypatch.context() as patched:
            environment = Environment(open_engine=fail if step is Engine else Engine)
            if step is not Engine:
                module = "member" if step in (lock_directory, Consensus) else "opening"
                patched.setattr(f"rusd.server.{module}.{step.__name__}", fail)
            with pytest.raises(OSError, match="a fault of the test"):
                async with running(tmp_path, environment=environment):
                    pass
        gc.collect()
        assert open_files(tmp_path) == set(), step
    async with running(tmp_path) as member:
        assert (await member.request(PutRequest(key=b"k"))).header.revision == 2
        assert str(tmp_path) in open_files(tmp_path), "the lock"
    assert open_files(tmp_path) == set()


@pytest.mark.medium
async def test_key_survives_a_restart_unless_its_file_is_corrupt(tmp_path: Path) -> None:
    keys = []
    for content in (None, None, b"", None, b"6b", b"\xff"):
        if content is not None:
            (tmp_path / "member/KEY").write_bytes(content)
        async with running(tmp_path):
            keys.append(bytes.fromhex((tmp_path / "member/KEY").read_text()))
    assert [keys.index(key) for key in keys] == [0, 0, 2, 2, 4, 5]


@pytest.mark.medium
async def test_force_new_cluster_applies_only_once(tmp_path: Path) -> None:
    """If the flag is left in a unit file, it must not remove the newer members at each restart."""
    force = "--force-new-cluster"
    url = "http://127.0.0.1:1"
    async with running(tmp_path, force) as member:
        await member.request(MemberAddRequest(peerURLs=[url], isLearner=True))
    for flags, members in (((force,), 2), ((), 2), ((force,), 1)):
        async with running(tmp_path, *flags) as member:
            assert len(member.membership.members) == members


@pytest.mark.medium
async def test_wal_outside_wal_dir_is_reported_and_kept(tmp_path: Path) -> None:
    """`--wal-dir` is added, changed and removed."""
    data = tmp_path / "data"
    current_wal_dir = tmp_path / "data" / "member" / "wal"
    async with running(data) as member:
        await member.request(PutRequest(key=b"k"))
    for wal in (str(tmp_path / "first"), str(tmp_path / "second"), ""):
        directory = wal_directory(data, wal)
        directory.mkdir(exist_ok=True)
        with pytest.raises(
            OSError, match=f"still in {current_wal_dir}: move its files to {directory}"
        ):
            async with running(data, f"--wal-dir={wal}"):
                pass
        assert not list(directory.iterdir()), "nothing is in the way"
        for path in current_wal_dir.iterdir():
            path.rename(directory / path.name)
        async with running(data, f"--wal-dir={wal}") as member:
            assert member.keyspace.get(b"k") is not None
        current_wal_dir = directory


@pytest.mark.medium
async def test_single_member_keeps_its_data_when_one_of_two_disks_is_lost(tmp_path: Path) -> None:
    log = tmp_path / "log"
    async with running(tmp_path / "data", f"--wal-dir={log}") as member:
        await member.request(PutRequest(key=b"k"))
    kept = log.rename(tmp_path / "kept")
    with pytest.raises(BootstrapError, match="only the WAL is lost, start once with --force-new"):
        async with running(tmp_path / "data", f"--wal-dir={log}"):
            pass
    kept.rename(log)
    # Now the data disk is mounted too late.
    away = (tmp_path / "data").rename(tmp_path / "away")
    with pytest.raises(BootstrapError, match=r"no database in .* mount it"):
        async with running(tmp_path / "data", f"--wal-dir={log}"):
            pass
    (tmp_path / "data").rmdir()
    away.rename(tmp_path / "data")
    async with running(tmp_path / "data", f"--wal-dir={log}") as member:
        assert member.keyspace.get(b"k") is not None
    log.rename(kept)
    async with running(tmp_path / "data", f"--wal-dir={log}", "--force-new-cluster") as member:
        assert member.keyspace.get(b"k") is not None
        bumped = member.keyspace.compacted_revision
        assert (await member.request(PutRequest(key=b"k"))).header.revision == bumped + 1 > 3
    with pytest.raises(OSError, match="different data directories"):
        async with running(tmp_path / "data", f"--wal-dir={kept}"):
            pass
