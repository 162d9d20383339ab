"""Repair yields only current values, wherever unreadable rows let older ones show through."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

from rusd.mvcc.store.backend import EVENTS_TABLE, HISTORY_TABLE, LATEST_TABLE, Backend, scan
from rusd.mvcc.store.consistency import scan_and_verify
from rusd.mvcc.store.events import read_events
from rusd.mvcc.store.metadata import COMPACTED_ROW, REVISION_ROW, TOTALS_ROW
from rusd.mvcc.store.read_view import decode_kv
from rusd.mvcc.store.repair import KeyspaceRepair, infer_table, needs_range_deletions, quote_key
from rusd.pb.rpc_pb2 import DeleteRangeRequest
from rusd.runtime.steps import run_to_completion
from rusd.storage.manifest import STATE_COLUMN_FAMILY
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.mvcc.modelled_store import LARGE, ModelledStore, encoded, packed
from tests.support.prefix_quota_requests import put

Rows = dict[bytes, bytes]
Tables = dict[str, Rows]


class Gap(NamedTuple):
    first: bytes
    last: bytes


WHOLE_TABLE = Gap(b"", b"\xff" * 12)


@dataclass
class ReaderWithGaps:
    """Reads the `old` rows within its gaps, and the `current` rows elsewhere. b"" is a deletion."""

    old: Rows
    current: Rows
    gaps: list[Gap]

    def rows(self, _: Callable[[int], object]) -> Iterator[tuple[bytes, bytes | None, bool]]:
        for key in sorted(self.old | self.current):
            is_verified = not self.is_unverified(key)
            if is_verified or key in self.old:
                yield key, (self.current if is_verified else self.old).get(key) or None, is_verified

    def is_unverified(self, key: bytes) -> bool:
        return self.has_gap(key, key)

    def has_gap(self, first: bytes, last: bytes) -> bool:
        return any(gap.first <= last and first <= gap.last for gap in self.gaps)


def read_tables(backend: Backend) -> Tables:
    return {
        STATE_COLUMN_FAMILY: dict(scan(backend.state, b"", None)),
        LATEST_TABLE: dict(scan(backend.latest, b"", None)),
        EVENTS_TABLE: dict(scan(backend.events, b"", None)),
        HISTORY_TABLE: dict(scan(backend.history, b"", None)),
    }


def write_two_generations(directory: Path) -> tuple[Tables, Tables]:
    """Between the two, keys are deleted and overwritten, both before and after a compaction."""
    with closing(KeyspaceHarness(directory)) as harness:
        for key in b"a", b"b", b"c", b"d", b"e":
            harness.execute(put(key))
        harness.keyspace.write()
        old = read_tables(harness.keyspace.backend)
        for request in DeleteRangeRequest(key=b"a"), put(b"b", 2):
            harness.execute(request)
        harness.compact(harness.keyspace.revision)
        harness.compact_physically()
        for request in put(b"c", 2), DeleteRangeRequest(key=b"d"), put(b"f"):
            harness.execute(request)
        harness.keyspace.write()
        return old, read_tables(harness.keyspace.backend)


def begin_repair(
    backend: Backend, old: Tables, current: Tables, gaps: dict[str, Gap], losses: list[str]
) -> KeyspaceRepair:
    """Empties `backend`, and copies the readable rows into it."""
    for table in backend.by_name().values():
        for key, _ in scan(table, b"", None):
            table.delete(key)
    readers = {
        name: ReaderWithGaps(old.get(name, {}), rows, [gaps[name]] if name in gaps else [])
        for name, rows in current.items()
    }
    return KeyspaceRepair(backend, readers[STATE_COLUMN_FAMILY], readers, losses, int)


def repair(
    backend: Backend, old: Tables, current: Tables, gaps: dict[str, Gap]
) -> tuple[Rows, str]:
    """Returns the repaired `latest` table, and the reported losses."""
    losses: list[str] = []
    keys = begin_repair(backend, old, current, gaps, losses)
    keys.repair(lambda _: False)
    key_count = keys.finish()
    latest = read_tables(backend)[LATEST_TABLE]
    assert key_count == len(latest)
    return latest, "\n".join(losses)


@pytest.mark.parametrize("other_lost", [(), (STATE_COLUMN_FAMILY,), (HISTORY_TABLE,)], ids=str)
def test_repair_keeps_no_outdated_key_and_names_the_lost_ones(
    store: ModelledStore, tmp_path: Path, other_lost: tuple[str, ...]
) -> None:
    old, current = write_two_generations(tmp_path)
    live = current[LATEST_TABLE]
    gaps = dict.fromkeys((LATEST_TABLE, *other_lost), WHOLE_TABLE)
    assert repair(store.backend, old, current, gaps)[0] == live, "the events alone are enough"
    assert repair(store.backend, old, current, {LATEST_TABLE: WHOLE_TABLE}) == (live, "")
    for position in sorted(old[EVENTS_TABLE] | current[EVENTS_TABLE]):
        gaps[EVENTS_TABLE] = Gap(position, position)
        found, losses = repair(store.backend, old, current, gaps)
        assert found.items() <= live.items(), position
        for key in live.keys() - found.keys():
            is_name_lost = live[key].startswith(position)
            assert ("names are unknown" if is_name_lost else f"key {quote_key(key)}:") in losses


@pytest.fixture
def generations(store: ModelledStore) -> tuple[Tables, Tables]:
    """The tables at revisions 6 and 10. The live keys are then a, b, f and g."""
    store.put(b"a", lease=7)
    store.put(b"b")
    store.put(b"c")
    store.put(b"d", b"e")
    store.put(b"f", size=LARGE, lease=-2)
    old = read_tables(store.backend)
    store.put(b"b")
    store.delete(b"c")
    store.delete(b"d", b"e", in_bulk=True)
    store.put(b"g")
    return old, read_tables(store.backend)


def at(row: bytes) -> Gap:
    return Gap(row, row)


def check_repaired(store: ModelledStore, keys: str, *, has_history: bool) -> None:
    """Checks that the keyspace is consistent, and has the current values of exactly `keys`."""
    list(scan_and_verify(store.backend, 0))
    keyspace = store.reloaded()
    kvs = [encoded(store.model.live[key.encode()]) for key in keys]
    assert list(map(keyspace.get, keyspace.live_keys(b"", None))) == kvs
    compacted = -1 if has_history else 10
    assert (keyspace.compacted_revision, keyspace.physically_compacted_revision) == (compacted,) * 2
    events = {event for _, _, event in read_events(store.backend, 0, 10)}
    assert events == ({event for _, _, event in store.events()} if has_history else set(kvs))


NO_HISTORY = "the history: the snapshot is compacted at revision 10"


def test_repair_of_one_table_loses_only_what_was_stored_once(
    store: ModelledStore, generations: tuple[Tables, Tables]
) -> None:
    old, current = generations
    lost_revision = ["the current revision: it was at least 10", NO_HISTORY]
    lost_value = ["key 'f': its value of revision 6", "events between revisions 6 and 7"]
    cases: list[tuple[str, Gap, Tables, str, list[str]]] = [
        (HISTORY_TABLE, WHOLE_TABLE, {}, "abfg", []),
        (LATEST_TABLE, WHOLE_TABLE, {}, "abfg", []),
        (LATEST_TABLE, Gap(b"b", b"d"), old, "abfg", []),
        (LATEST_TABLE, at(b"b"), {LATEST_TABLE: {b"b": b""}}, "abfg", []),
        (EVENTS_TABLE, at(packed(7)), {}, "abfg", ["events between revisions 7 and 7", NO_HISTORY]),
        (EVENTS_TABLE, Gap(packed(6), packed(7)), {}, "abg", [*lost_value, NO_HISTORY]),
        (STATE_COLUMN_FAMILY, at(COMPACTED_ROW), old, "abfg", [NO_HISTORY]),
        (STATE_COLUMN_FAMILY, at(REVISION_ROW), old, "abfg", lost_revision),
    ]
    for table, gap, shown, keys, losses in cases:
        assert repair(store.backend, shown, current, {table: gap})[1].splitlines() == losses
        check_repaired(store, keys, has_history=not losses)


def test_rebuilt_key_is_dropped_only_if_a_lost_event_may_have_replaced_it(
    store: ModelledStore, generations: tuple[Tables, Tables]
) -> None:
    old, current = generations
    stale = {LATEST_TABLE: old[LATEST_TABLE]}
    state = STATE_COLUMN_FAMILY
    cases: list[tuple[bytes, dict[str, Gap], Tables, str, dict[str, int]]] = [
        (packed(3), {}, stale, "abfg", {}),
        (packed(6), {}, stale, "abg", {"f": 6}),
        (packed(6), {}, old, "abfg", {}),
        (packed(7), {}, {}, "afg", {"b": 3}),
        (packed(8), {}, {}, "abfg", {"c": 4}),
        (packed(9, 1), {}, {}, "abfg", {"d": 5, "e": 5}),
        (packed(7), {HISTORY_TABLE: Gap(b"a", b"c")}, {}, "fg", {"a": 2, "b": 3}),
        (packed(3), {state: at(b"lease/")}, {}, "bfg", {"a": 2}),
        (packed(10), {state: at(b"lease/")}, {}, "", {"a": 2, "b": 7, "f": 6}),
        (packed(2), {state: at(b"lease/")}, old, "abfg", {}),
        (packed(2), {state: at(COMPACTED_ROW)}, old, "bfg", {"a": 2}),
    ]
    for event, other_gaps, shown, keys, lost in cases:
        gaps = {LATEST_TABLE: Gap(b"a", b"z"), EVENTS_TABLE: at(event), **other_gaps}
        assert repair(store.backend, shown, current, gaps)[1].splitlines()[:-2] == [
            *(
                f"key '{key}': it existed at revision {revision}; its latest value or its deletion "
                "is unreadable"
                for key, revision in lost.items()
            ),
            "keys from 'a' to 'z' that were last written in a lost revision: their names are "
            "unknown",
        ], (event, other_gaps)
        check_repaired(store, keys, has_history=False)


def test_key_is_kept_if_no_unreadable_bulk_delete_can_have_removed_it(store: ModelledStore) -> None:
    store.put(b"a", b"b", b"d")
    store.delete(b"a", b"d", in_bulk=True)
    store.put(b"c")
    store.put(b"x")
    run_to_completion(store.keyspace.stage_delete([b"x"]))
    tables = read_tables(store.backend)
    cases: list[tuple[Gap, Gap, list[bytes]]] = [
        (WHOLE_TABLE, at(packed(5)), []),
        (WHOLE_TABLE, Gap(packed(3), packed(5)), [b"b"]),
        (at(b"x"), Gap(packed(3), packed(5)), []),
    ]
    for keys, events, lost in cases:
        gaps = {LATEST_TABLE: keys, EVENTS_TABLE: events}
        latest, losses = repair(store.backend, tables, tables, gaps)
        assert sorted([*latest, *lost]) == [b"b", b"c", b"x"]
        assert losses.count("it existed") == len(lost)


def test_lost_revision_is_the_highest_that_any_table_shows(
    store: ModelledStore, generations: tuple[Tables, Tables]
) -> None:
    old, current = generations
    lost = dict.fromkeys((LATEST_TABLE, EVENTS_TABLE, STATE_COLUMN_FAMILY), WHOLE_TABLE)
    for readable, revision in (LATEST_TABLE, 10), (EVENTS_TABLE, 10), (HISTORY_TABLE, 1):
        repair(store.backend, {}, current, {name: lost[name] for name in lost if name != readable})
        assert store.reloaded().revision == revision
    repair(store.backend, {STATE_COLUMN_FAMILY: old[STATE_COLUMN_FAMILY]}, current, lost)
    assert store.reloaded().revision == 6


def test_rows_that_were_lost_with_valid_checksums_are_reconciled(
    store: ModelledStore, generations: tuple[Tables, Tables]
) -> None:
    old, current = generations
    differs = "key '{}' differed from its history, and may be obsolete or missing".format
    no_revision = "the current revision: it was at least 10"
    cases: list[tuple[str, bytes, bytes | None, list[str]]] = [
        (LATEST_TABLE, b"a", None, [differs("a")]),
        (LATEST_TABLE, b"b", old[LATEST_TABLE][b"b"], [differs("b")]),
        (EVENTS_TABLE, packed(3), None, [NO_HISTORY]),
        (EVENTS_TABLE, packed(7), None, [differs("b"), NO_HISTORY]),
        (EVENTS_TABLE, packed(8), None, [differs("c"), NO_HISTORY]),
        (STATE_COLUMN_FAMILY, REVISION_ROW, None, [no_revision]),
    ]
    for table, key, row, losses in cases:
        rows = {name: each for name, each in {**current[table], key: row}.items() if each}
        assert repair(store.backend, {}, {**current, table: rows}, {})[1].splitlines() == losses
        check_repaired(store, "abfg", has_history=NO_HISTORY not in losses)
    del current[STATE_COLUMN_FAMILY][TOTALS_ROW], current[LATEST_TABLE][b"a"]
    current[LATEST_TABLE][b"g"] = current[LATEST_TABLE][b"g"][:-1] + b"x"
    latest, report = repair(store.backend, {}, current, {})
    assert b"a" in latest
    assert report.splitlines() == [differs("a"), "key 'g' had two values, and may be wrong"]


def test_lost_value_has_a_placeholder_that_the_replay_can_overwrite(
    store: ModelledStore, generations: tuple[Tables, Tables]
) -> None:
    keys = begin_repair(store.backend, {}, generations[1], {EVENTS_TABLE: at(packed(6))}, [])
    keys.repair(lambda _: False)
    assert (keys.lost_values, keys.may_lack_keys) == ({b"f": 6}, False)
    keyspace = store.reloaded()
    store.model.live[b"f"].ClearField("value")
    assert decode_kv(keyspace.get(b"f") or b"") == store.model.live[b"f"]
    keyspace.put(b"f", b"replayed", 0)
    keyspace.end_txn()
    keyspace.write()
    assert keys.finish() == 4


def test_rebuilt_key_is_not_attached_to_a_lease_that_is_gone(
    store: ModelledStore, generations: tuple[Tables, Tables]
) -> None:
    gaps = {LATEST_TABLE: WHOLE_TABLE}
    keys = begin_repair(store.backend, {}, generations[1], gaps, [])
    keys.repair(lambda lease: lease == 7)
    assert (keys.attached_leases(), keys.may_lack_keys) == ({-2}, False)
    keys.write_state_rows([(b"x", b"1"), (b"y", b"2"), (b"x", None)])
    assert list(scan(store.backend.state, b"x", None)) == [(b"y", b"2")]
    gaps[EVENTS_TABLE] = WHOLE_TABLE
    assert begin_repair(store.backend, {}, generations[1], gaps, []).may_lack_keys


def test_table_of_an_ingested_file_is_inferred_from_a_value(
    generations: tuple[Tables, Tables],
) -> None:
    tables = generations[0]
    for name in LATEST_TABLE, EVENTS_TABLE:
        assert set(map(infer_table, tables[name].values())) == {name}
    assert (infer_table(packed(2)), infer_table(b"")) == (HISTORY_TABLE, LATEST_TABLE)
    assert list(filter(needs_range_deletions, tables)) == [LATEST_TABLE]
