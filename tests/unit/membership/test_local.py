"""What the identity file and the WAL say about a data directory without a readable database."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from rusd.config import load
from rusd.membership.local import (
    DataDirState,
    IdentityFile,
    LocalState,
    RestartRequest,
    inspect_data_dir,
    summarize_data,
)
from rusd.raft.history import Epoch, Position, Relation
from rusd.raft.message import Entry, EntryKind, HardState
from rusd.runtime.log import NULL_LOGGER
from rusd.statemachine.membership import Membership
from rusd.storage.quarantine import mark_corrupt, move_to_quarantine
from rusd.storage.wal import Wal, WalLimits
from tests.unit.membership.test_decision import CLUSTER_ID, DATA, M3, STARTED


def inspect(directory: Path) -> LocalState:
    return inspect_data_dir(load([f"--data-dir={directory}"], {}), RestartRequest(), 0)


def append(directory: Path, entries: list[Entry], state: HardState) -> None:
    (directory / "member/wal").mkdir(parents=True, exist_ok=True)
    with closing(Wal(directory / "member/wal", limits=WalLimits(segment_bytes=4096))) as wal:
        wal.append(entries, state)


def epoch_entry(index: int, id_: bytes) -> Entry:
    return Entry(1, index, Epoch(index, id_, False).encode(), EntryKind.EPOCH)


async def test_identity_file_keeps_the_last_summary_with_an_epoch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    append(tmp_path, [epoch_entry(1, b"earlier")], HardState(1))
    stored = replace(DATA, ever_had_peers=False, is_read_replica=True)
    summaries = [replace(DATA, position=Position(10)), stored]
    config = load([f"--data-dir={tmp_path}"], {})
    file = IdentityFile(config, summaries.pop, ThreadPoolExecutor(1), NULL_LOGGER)
    file.update()
    file.update()
    await file.close()
    assert list(tmp_path.rglob("IDENTITY")) == [tmp_path / "member/IDENTITY"]
    mark_corrupt(tmp_path, "bad block")
    assert inspect(tmp_path) == LocalState(DataDirState.CORRUPT, stored, "bad block")
    assert inspect_data_dir(config, RestartRequest(DataDirState.CORRUPT, DATA), 0).summary == DATA


def test_overwritten_epoch_does_not_identify_the_log(tmp_path: Path) -> None:
    append(tmp_path, [epoch_entry(1, b"kept"), epoch_entry(2, b"overwritten")], HardState(1))
    append(tmp_path, [Entry(1, 2, b"put")], HardState(1, commit=2))
    assert inspect(tmp_path).summary.position == Position(2, b"kept")


@pytest.mark.parametrize(("term", "state"), [(1, "QUARANTINED"), (2, "CORRUPT")])
def test_log_without_a_database_counts_from_its_first_vote(
    tmp_path: Path, term: int, state: str
) -> None:
    (move_to_quarantine(tmp_path, "", 0) / "file").touch()
    append(tmp_path, [], HardState(term))
    local = inspect(tmp_path)
    assert local.data_state.name == state
    assert local.previous_quarantine_dir is None, "an interrupted quarantine may continue"


def test_summary_describes_the_present_and_former_peers() -> None:
    membership = Membership(CLUSTER_ID, M3, {each.ID: each for each in STARTED})
    urls = (*STARTED[0].clientURLs, *STARTED[1].clientURLs)
    assert summarize_data(membership, DATA.position, 5) == replace(DATA, client_urls=urls)
    alone = Membership(CLUSTER_ID, M3, {M3: STARTED[2]})
    summary = summarize_data(alone, Position(9, b"e"), 5)
    assert (summary.ever_had_peers, summary.compare(DATA.position)) == (False, Relation.CONTAINS)
    alone.removed.add(1)
    assert summarize_data(alone, DATA.position, 5).ever_had_peers
