"""Salvage applies the WAL entries whose results are certain, and names the keys of the others."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rusd.backup.wal_replay import replay_wal
from rusd.mvcc.store.encoding import REVISION_STRUCT
from rusd.mvcc.store.metadata import CONSISTENT_INDEX_ROW, CONSISTENT_INDEX_STRUCT
from rusd.node.identity import MemberIdentity, initial_membership
from rusd.pb.rpc_pb2 import Compare, DeleteRangeRequest, Member, PutRequest, RequestOp, TxnRequest
from rusd.raft.message import Entry, EntryKind, HardState
from rusd.statemachine.entry import encode
from rusd.storage.engine import Engine
from rusd.storage.wal import Wal
from tests.support.limits import SMALL_WAL
from tests.support.state_machine import TERM, StateMachine, entry_request
from tests.support.storage.corruption import flip_bit

PUT = PutRequest(key=b"new")
KEEP_VALUE = PutRequest(key=b"lost", ignore_value=True)
UNCOMMITTED = "they are not known to be committed (see --include-uncommitted)"
UNRELATED = "they do not continue the tables"


def log_entry(index: int, *requests: object, term: int = TERM) -> Entry:
    data = encode([entry_request(each) for each in requests], 0, 0) if requests else b""
    return Entry(term, index, data)


def write_wal(directory: Path, entries: list[Entry], commit: int) -> None:
    """Writes one frame for each entry."""
    with closing(Wal(directory, limits=SMALL_WAL)) as wal:
        for entry in entries:
            wal.append([entry], HardState(TERM, 0, min(entry.index, commit)))


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with closing(Engine(tmp_path_factory.mktemp("member"))) as engine:
        yield engine


@pytest.fixture
def machine(engine: Engine) -> StateMachine:
    """The only voter, which has applied entry 1. The value of its key `lost` counts as lost."""
    machine = StateMachine(engine.tables)
    machine.apply(PutRequest(key=b"lost"))
    add_voters(machine)
    machine.restart()
    return machine


def add_voters(machine: StateMachine, *others: Member) -> None:
    for name, row in initial_membership(MemberIdentity(1, Member(ID=1), others)).rows():
        machine.tables.state.put(name, row)


def replay(machine: StateMachine, wal: Path, blocker: str = "", corruptions: int = 0) -> list[str]:
    found: list[str] = []
    losses = replay_wal(
        wal, machine.tables, {b"lost": 2}, found, blocker=blocker, include_uncommitted=False
    )
    assert len(found) == corruptions
    machine.restart()
    return losses


def not_applied(first: int, last: int, reason: str, *keys: str) -> list[str]:
    changed = [f"{each}: possibly changed by an entry that was not applied" for each in keys]
    return [f"WAL entries {first} to {last} were not applied: {reason}", *changed]


def compare_values(key: bytes, end: bytes = b"") -> TxnRequest:
    return TxnRequest(compare=[Compare(key=key, range_end=end, target=Compare.VALUE, value=b"")])


@pytest.mark.parametrize(
    ("requests", "is_applied"),
    [
        ([compare_values(b"lost")], False),
        ([compare_values(b"a", b"z")], False),
        ([compare_values(b"a", b"\0")], False),
        ([KEEP_VALUE], False),
        ([compare_values(b"los"), compare_values(b"a", b"lost"), compare_values(b"m", b"z")], True),
        ([TxnRequest(compare=[Compare(key=b"lost", target=Compare.MOD, mod_revision=2)])], True),
        ([PutRequest(key=b"los", ignore_value=True), PutRequest(key=b"lost"), KEEP_VALUE], True),
        ([DeleteRangeRequest(key=b"lost"), compare_values(b"lost")], True),
    ],
)
@pytest.mark.medium
def test_replay_stops_only_at_a_request_that_reads_a_lost_value(
    machine: StateMachine, tmp_path: Path, requests: list[object], is_applied: bool
) -> None:
    entries = [log_entry(index, each) for index, each in enumerate([*requests, PUT], 2)]
    write_wal(tmp_path, [log_entry(1), *entries], commit=9)
    expected = [] if is_applied else not_applied(2, 3, "the first one depends on a lost value")
    assert replay(machine, tmp_path)[:1] == expected
    assert machine.keyspace.is_live(b"new") == is_applied


@pytest.mark.parametrize(
    ("first_term", "second", "first_skipped", "reason"),
    [
        (TERM, Entry(TERM, 2, b"\xff", EntryKind.EPOCH), 0, ""),
        (TERM, Entry(TERM, 2, b"\xff", EntryKind.CONF_CHANGE), 3, UNCOMMITTED),
        (TERM - 1, Entry(TERM, 2, b"\xff" * 40, EntryKind.EPOCH), 2, UNRELATED),
        (TERM, log_entry(2, term=TERM - 1), 2, UNRELATED),
    ],
)
def test_only_voter_replays_its_own_log_up_to_a_membership_change(
    machine: StateMachine,
    tmp_path: Path,
    first_term: int,
    second: Entry,
    first_skipped: int,
    reason: str,
) -> None:
    write_wal(tmp_path, [log_entry(1, term=first_term), second, log_entry(3, PUT)], commit=1)
    expected = not_applied(first_skipped, 3, reason, "key 'new'") if reason else []
    assert replay(machine, tmp_path) == expected
    assert machine.keyspace.is_live(b"new") == (not reason)


@pytest.mark.parametrize(
    ("applied", "commit", "losses"),
    [
        ((TERM, 1, 0), 2, []),
        ((TERM, 1, 1), 1, []),
        ((TERM, 1, 0), 1, not_applied(2, 3, UNCOMMITTED, "key 'new'")),
        ((0, 0, 0), 2, not_applied(1, 3, UNRELATED, "key 'new'")),
    ],
)
def test_one_of_two_voters_replays_what_is_committed_or_partly_applied(
    machine: StateMachine, tmp_path: Path, applied: tuple[int, ...], commit: int, losses: list[str]
) -> None:
    add_voters(machine, Member(ID=2))
    machine.tables.state.put(CONSISTENT_INDEX_ROW, CONSISTENT_INDEX_STRUCT.pack(*applied))
    write_wal(tmp_path, [log_entry(1), log_entry(2, PUT, PUT), log_entry(3)], commit)
    assert replay(machine, tmp_path) == losses
    assert machine.keyspace.is_live(b"new") == (not losses)


def test_blocked_replay_names_the_writes_of_every_branch(
    machine: StateMachine, tmp_path: Path
) -> None:
    nested = TxnRequest(success=[RequestOp(request_delete_range={"key": b"b", "range_end": b"c"})])
    txn = compare_values(b"compared")
    txn.success.extend([RequestOp(request_range={"key": b"read"}), RequestOp(request_put=PUT)])
    txn.failure.add(request_txn=nested)
    entries = [log_entry(1, KEEP_VALUE), log_entry(2, DeleteRangeRequest(key=b"a"), txn)]
    write_wal(tmp_path, entries, commit=2)
    keys = "key 'a'", "key 'new'", "keys from 'b' to 'c'"
    assert replay(machine, tmp_path, "blocked") == not_applied(2, 2, "blocked", *keys)
    assert machine.keys() == [b"lost"]


@pytest.mark.parametrize(
    ("later", "losses"),
    [
        ([], ["WAL entries after index 1, if any: the WAL's end is corrupt"]),
        ([log_entry(3)], not_applied(2, 3, "the first one is unreadable")),
    ],
)
def test_replay_reports_a_missing_wal_and_an_unreadable_entry(
    machine: StateMachine, tmp_path: Path, later: list[Entry], losses: list[str]
) -> None:
    missing = f"the latest writes, if any: there is no WAL in {tmp_path} (see --wal-dir)"
    assert replay(machine, tmp_path) == [missing]
    write_wal(tmp_path, [log_entry(1), log_entry(2, PUT), *later], commit=3)
    (segment,) = tmp_path.glob("*.log")
    flip_bit(segment, segment.read_bytes().index(PUT.SerializeToString()))
    assert replay(machine, tmp_path, corruptions=1) == losses


def test_replay_stops_at_an_entry_that_needs_a_missing_row(
    machine: StateMachine, tmp_path: Path
) -> None:
    machine.apply(PutRequest(key=b"large", value=bytes(5000)))
    machine.tables.events.delete(REVISION_STRUCT.pack(3, 0))
    entries = [log_entry(1), log_entry(2), log_entry(3, compare_values(b"large"))]
    write_wal(tmp_path, entries, commit=3)
    (loss,) = replay(machine, tmp_path)
    assert "3 to 3 were not applied: the first one cannot be applied" in loss
