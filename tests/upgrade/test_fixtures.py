"""The current version reads each release's recorded fixtures as that release did.

`tests.upgrade.record_fixtures` records them.
"""

import asyncio
import io
import json
import lzma
import shutil
import tarfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from rusd.membership.local import DataDirState, LocalState
from rusd.mvcc.backend import Backend, scan
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.peers import protocol
from rusd.peers.protocol import FrameKind
from rusd.runtime.feature_levels import RELEASE_BY_LEVEL as LEVELS
from rusd.statemachine.feature_level import FeatureLevel, level_row
from rusd.statemachine.membership import Membership
from rusd.storage.datadir import current_database
from rusd.storage.engine import open_read_only
from tests.compat.backup_versions import check, restore, start
from tests.members import Member, rusd_command
from tests.unit.running import running, until
from tests.upgrade.frames import frames
from tests.upgrade.releases import RELEASES, Release

pytestmark = pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.version)


def unpacked(release: Release, name: str) -> bytes:
    """Returns the decompressed content of a fixture file."""
    return lzma.decompress((release.kept / f"{name}.xz").read_bytes())


def data_of(release: Release, folder: Path) -> Path:
    """Extracts a release's recorded data directory into `directory`, and returns its path."""
    with tarfile.open(fileobj=io.BytesIO(unpacked(release, "data.tar"))) as archive:
        archive.extractall(folder, filter="data")
    return folder / "data"


def level_of(release: Release) -> int:
    """Returns the feature level of the clusters that a release creates."""
    return {version: level for level, version in LEVELS.items()}[release.version]


def test_a_data_directory_opens_with_all_data(release: Release, tmp_path: Path) -> None:
    member = Member(rusd_command(), tmp_path, name="m1")
    data_of(release, tmp_path)
    try:
        check(start(member), json.loads(unpacked(release, "content.json")))
        member.stop()
        check(start(member), json.loads(unpacked(release, "content.json")))
    finally:
        member.close()


def test_a_backup_is_restored(release: Release, tmp_path: Path) -> None:
    backup, member = tmp_path / "backup", Member(rusd_command(), tmp_path / "m1", name="m1")
    backup.write_bytes(unpacked(release, "backup.db"))
    restore(rusd_command(), backup, member)
    try:
        check(start(member), json.loads(unpacked(release, "content.json")))
    finally:
        member.close()


_POSITION: Final = b"applied"
"""The row with the last applied term and index. It differs because a starting member appends
entries.
"""
_SWEPT: Final = b"swept"


def content(tables: Backend) -> set[tuple[str, bytes, bytes]]:
    """Returns all rows except the applied index, as (table, name, value)."""
    names = ("state", "latest", "events", "history")
    found = {(name, *row) for name in names for row in scan(getattr(tables, name), b"", None)}
    return {row for row in found if row[:2] != ("state", _POSITION)}


def test_the_log_gives_the_same_rows_again(
    release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All members must have the same state, whichever release has applied an entry."""
    # A WAL without a database is otherwise refused as corrupt.
    monkeypatch.setattr(
        "rusd.server.member.inspect_data_dir", lambda *_: LocalState(DataDirState.EMPTY)
    )
    kept = data_of(release, tmp_path)
    level = level_of(release)
    with open_read_only(current_database(kept / "member")) as tables:
        wanted, swept = content(tables), tables.state.get(_SWEPT)
        membership = Membership.load(tables.state)
        if tables.state.get(FeatureLevel.ROW) is None:  # as 0.1.0 leaves it
            wanted.add(("state", *level_row(1)))
    assert membership is not None
    local = membership.members[membership.local_id]
    again = tmp_path / "again"
    shutil.copytree(kept / "member" / "wal", again / "member" / "wal")
    shutil.copy(kept / "FORMAT", again)
    flags = (
        f"--name={local.name}",
        f"--initial-advertise-peer-urls={local.peerURLs[0]}",
        f"--initial-cluster={local.name}={local.peerURLs[0]}",
        f"--advertise-client-urls={local.clientURLs[0]}",
    )

    async def replay() -> None:
        async with running(
            again, *flags, environment=replace(REAL_ENVIRONMENT, max_feature_level=level)
        ) as member:
            tables = member.keyspace.backend
            await until(lambda: tables.state.get(_SWEPT) == swept, "the physical compaction")
            found = content(tables)
            assert not wanted ^ found, f"only {release.version} has {wanted - found}"

    asyncio.run(replay())


DECODERS: Final[dict[int, Callable[[memoryview], Any]]] = {
    FrameKind.HELLO: partial(protocol.decode_hello, FrameKind.HELLO),
    FrameKind.WELCOME: partial(protocol.decode_hello_response, FrameKind.WELCOME),
    FrameKind.REFUSED: lambda payload: protocol.decode_rejection(payload).reason,
    FrameKind.MESSAGE: protocol.decode_message,
    FrameKind.CALL: protocol.decode_rpc_request,
    FrameKind.ANSWER: protocol.decode_rpc_response,
}


def test_messages_between_members_are_the_same(release: Release) -> None:
    """Each frame is encoded to the same bytes, and decoded to the same value."""
    kept = {
        name: bytes.fromhex(frame)
        for name, frame in json.loads((release.kept / "frames").read_text()).items()
    }
    level = level_of(release)
    told = 0 if level == 1 else level  # 0.1.0 sends no feature level
    today = {name: frame for name, _, frame in frames(told)}
    assert kept == {name: today[name] for name in kept}
    for name, meant, _ in frames(level):
        if name in kept and meant is not None:
            ((kind, payload),) = _cut(kept[name])
            read = DECODERS[kind](payload)
            if isinstance(read, protocol.RpcRequest):
                read = replace(read, timeout=meant.timeout)  # it is rounded up
            assert read == meant, name


def _cut(frame: bytes) -> list[tuple[int, memoryview]]:
    reader = protocol.FrameReader(len(frame))
    reader.feed(frame)
    return list(reader.frames())
