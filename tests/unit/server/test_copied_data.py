"""A data directory is copied over another with `cp -r`. The member serves exactly one of them, or
exits with advice and changes nothing.
"""

import asyncio
import gc
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from rusd.backup.etcd_import import convert_etcd_data_dir
from rusd.backup.salvage import salvage
from rusd.node.environment import Environment
from rusd.node.errors import BootstrapError, CorruptDataDirError
from rusd.node.limits import REPLICATION_LIMITS
from rusd.pb.rpc_pb2 import PutRequest, RangeRequest
from rusd.runtime.log import NULL_LOGGER
from rusd.storage.etcd_data import is_etcd_data_dir
from rusd.storage.wal import WalLimits
from tests.support.backup.files import put_record, restore_snapshot, write_snapshot
from tests.support.files import extract_fixture
from tests.support.inprocess_member import RunningMember, running, until
from tests.unit.backup.test_etcd_import import etcdutl_restore, file_contents

pytestmark = pytest.mark.medium

SEGMENT_BYTES: Final = 16 << 10
ENVIRONMENT: Final = Environment(
    wal_limits=WalLimits(segment_bytes=SEGMENT_BYTES),
    replication_limits=replace(REPLICATION_LIMITS, truncation_step_entries=1),
)
# What is copied. With --wal-dir, a member has the directories `data` and `wal`.
LAYOUTS: Final = {"inner WAL": ["data"], "both": ["data", "wal"], "data only": ["data"]}
OUTCOMES: Final = {
    # Over a young member in each of the layouts, and then over an old one.
    "rusd restore": "exits exits exits  exits exits exits",
    "etcdutl restore": "exits exits exits  exits exits exits",
    "archive restore": "exits exits exits  exits exits exits",
    "other young": "exits exits exits  exits exits exits",
    "other old": "exits exits exits  exits exits exits",
    "earliest": "copy copy member  exits exits exits",
    "older": "exits exits cut  copy copy member",
    "old": "exits exits cut  copy copy copy",
}
"""`earliest`, `young`, `older` and `old` are copies of one member, in that order. `cut` is
an exit because the WAL ends before the database, which has then been opened.
"""
SLOW_SOURCES: Final = ("etcdutl restore", "archive restore")


@asynccontextmanager
async def member_in(root: Path, layout: str, *flags: str) -> AsyncIterator[RunningMember]:
    wal = "" if layout == "inner WAL" else str(root / "wal")
    if is_etcd_data_dir(root / "data"):
        convert_etcd_data_dir(root / "data", wal, NULL_LOGGER)
    async with running(root / "data", f"--wal-dir={wal}", *flags, environment=ENVIRONMENT) as each:
        yield each


async def served(root: Path, layout: str) -> bytes:
    async with member_in(root, layout) as member:
        response = await member.request(RangeRequest(key=b"\0", range_end=b"\0"))
        response.header.raft_term = 0
        return bytes(response.SerializeToString())


async def write(root: Path, layout: str, name: str, count: int = 2, size: int = 1) -> None:
    async with member_in(root, layout) as member:
        for number in range(count):
            await member.request(PutRequest(key=f"{name}/{number}".encode(), value=b"v" * size))


async def grow_old(root: Path, layout: str) -> None:
    """Rotates and truncates the WAL, and flushes and compacts the database."""
    async with member_in(root, layout, "--snapshot-count=3") as member:
        for number in range(12):
            await member.request(PutRequest(key=b"%d" % (number % 5), value=bytes(6000)))
            if number % 4 == 3:
                member.engine.compact()
        segments = member.wal.directory.glob
        await until(lambda: not any(segments(f"*{'0' * 15}[12]-{'?' * 20}-*")), "the truncation")


async def record_copies(root: Path, layout: str) -> None:
    for name in ("earliest", "young", "older", "old"):
        if name == "older":
            await grow_old(root / "member", layout)
        await write(root / "member", layout, name)
        shutil.copytree(root / "member", root / name)
    await write(root / "other", layout, "other")
    shutil.copytree(root / "other", root / "other young")
    await grow_old(root / "other", layout)
    (root / "other").rename(root / "other old")


@pytest.fixture(scope="module")
def copies(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("copies")
    for layout in ("inner WAL", "both"):
        asyncio.run(record_copies(root / layout, layout))
    (root / "data only").symlink_to("both")
    return root


def restore(source: str, root: Path, wal: str, request: pytest.FixtureRequest) -> None:
    root.mkdir()
    backup = write_snapshot(root / "backup", dict([put_record(2)]), meta={})
    if source == "rusd restore":
        restore_snapshot(backup, root / "data", wal=wal)
    elif source == "etcdutl restore":
        programs = request.getfixturevalue("etcd_programs")
        etcdutl_restore(programs, backup, root / "data", f"--wal-dir={wal}")
    else:
        from tests.support.archive.harness import ArchiveHarness  # needs optional packages
        from tests.support.upgrade.record_fixtures import ARCHIVE_FIXTURES

        extract_fixture(max(ARCHIVE_FIXTURES.iterdir()), root)
        done = ArchiveHarness(root).run("restore", f"--data-dir={root}/data", f"--wal-dir={wal}")
        assert not done.exit_code, done.output


def copy_over(source: Path, target: Path, layout: str) -> None:
    for name in LAYOUTS[layout]:
        shutil.copytree(source / name, target / name, dirs_exist_ok=True)


async def assert_exits_untouched(root: Path, layout: str) -> None:
    before = file_contents(root)
    with pytest.raises((OSError, BootstrapError), match=r"move .* away"):
        await served(root, layout)
    assert file_contents(root) == before


async def assert_corrupt(root: Path, layout: str, reason: str) -> None:
    before = file_contents(root / "wal")
    with pytest.raises(CorruptDataDirError, match=reason):
        await served(root, layout)
    gc.collect()  # the traceback keeps the database open
    assert file_contents(root / "wal") == before


@pytest.mark.soak_except("etcdutl restore", "archive restore", "other old")
@pytest.mark.parametrize(
    "source",
    [pytest.param(each, marks=[pytest.mark.slow] * (each in SLOW_SOURCES)) for each in OUTCOMES],
)
async def test_member_serves_one_directory_or_exits_untouched(
    source: str, copies: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    outcomes = iter(OUTCOMES[source].split())
    for age in ("young", "old"):
        for layout in LAYOUTS:
            origin = copies / layout / source
            if source.endswith("restore") and not (origin := tmp_path / layout).exists():
                restore(source, origin, "" if layout == "inner WAL" else f"{origin}/wal", request)
            root = shutil.copytree(copies / layout / age, tmp_path / f"{age}, {layout}")
            copy_over(origin, root, layout)
            if (outcome := next(outcomes)) == "exits":
                await assert_exits_untouched(root, layout)
                continue
            if outcome == "cut":
                await assert_corrupt(root, layout, "the end of the log is missing")
                continue
            whole = origin if outcome == "copy" else copies / layout / age
            control = shutil.copytree(whole, root / "control")
            assert await served(root, layout) == await served(control, layout), root.name


async def test_later_segment_of_another_run_is_not_applied(copies: Path, tmp_path: Path) -> None:
    """Two copies of a member have run. The indexes of their segments leave no gap."""
    layout = "inner WAL"
    fork, root = (shutil.copytree(copies / layout / "young", tmp_path / each) for each in "ab")
    await write(fork, layout, "fork", count=4)
    await write(root, layout, "member", count=8, size=SEGMENT_BYTES // 3)
    copy_over(fork, root, layout)
    await assert_exits_untouched(root, layout)


@pytest.mark.parametrize("fork_starts", [1, 2], ids=["same term", "later term"])
async def test_wal_dir_of_another_run_is_not_applied(
    copies: Path, tmp_path: Path, fork_starts: int
) -> None:
    layout = "data only"
    fork, root = (shutil.copytree(copies / layout / "young", tmp_path / each) for each in "ab")
    for _ in range(fork_starts):
        await write(fork, layout, "fork")
    await write(root, layout, "member", count=12)
    copy_over(fork, root, layout)
    await assert_corrupt(root, layout, "different copies")


async def test_restored_database_rejects_its_wal_after_a_bootstrap_has_used_it(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """The data disk is mounted too late."""
    root = tmp_path / "root"
    restore("rusd restore", root, f"{root}/wal", request)
    (root / "data").rename(root / "unmounted")
    await write(root, "both", "bootstrapped")
    shutil.rmtree(root / "data")
    (root / "unmounted").rename(root / "data")
    await assert_exits_untouched(root, "both")


def test_salvage_rejects_a_mixture(copies: Path, tmp_path: Path) -> None:
    root = shutil.copytree(copies / "inner WAL" / "old", tmp_path / "root")
    copy_over(copies / "inner WAL" / "other young", root, "inner WAL")
    with pytest.raises(OSError, match="different data directories"):
        salvage(root / "data", "", tmp_path / "db", lambda *_: nullcontext(lambda _: None))
