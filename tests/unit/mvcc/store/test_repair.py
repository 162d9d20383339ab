"""Repair yields only current values, wherever unreadable rows let older ones show through."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

from rusd.mvcc.store.backend import EVENTS_TABLE, HISTORY_TABLE, LATEST_TABLE, Backend, scan
from rusd.mvcc.store.repair import KeyspaceRepair, quote_key
from rusd.pb.rpc_pb2 import DeleteRangeRequest
from rusd.storage.engine import Engine
from rusd.storage.manifest import STATE_COLUMN_FAMILY
from tests.support.mvcc.keyspace_harness import KeyspaceHarness, fresh_directory
from tests.support.prefix_quota_requests import put

Rows = dict[bytes, bytes]
Tables = dict[str, Rows]


class Gap(NamedTuple):
    first: bytes
    last: bytes


WHOLE_TABLE = Gap(b"", b"\xff" * 12)


@dataclass
class ReaderWithGaps:
    """Reads the `old` rows within its gaps, and the `current` rows elsewhere."""

    old: Rows
    current: Rows
    gaps: list[Gap]

    def rows(self, _: Callable[[int], object]) -> Iterator[tuple[bytes, bytes | None, bool]]:
        for key in sorted(self.old | self.current):
            is_verified = not self.is_unverified(key)
            if is_verified or key in self.old:
                yield key, (self.current if is_verified else self.old).get(key), is_verified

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


def repair(old: Tables, current: Tables, gaps: dict[str, Gap]) -> tuple[Rows, str]:
    """Returns the repaired `latest` table, and the reported losses."""
    readers = {
        table: ReaderWithGaps(old[table], current[table], [gaps[table]] if table in gaps else [])
        for table in current
    }
    losses: list[str] = []
    with fresh_directory() as directory, closing(Engine(directory)) as engine:
        keys = KeyspaceRepair(engine.tables, readers[STATE_COLUMN_FAMILY], readers, losses, int)
        keys.repair(lambda _: False)
        keys.finish()
        return read_tables(engine.tables)[LATEST_TABLE], "\n".join(losses)


@pytest.mark.medium
@pytest.mark.parametrize("other_lost", [(), (STATE_COLUMN_FAMILY,), (HISTORY_TABLE,)], ids=str)
def test_repair_keeps_no_outdated_key_and_names_the_lost_ones(
    tmp_path: Path, other_lost: tuple[str, ...]
) -> None:
    old, current = write_two_generations(tmp_path)
    live = current[LATEST_TABLE]
    gaps = dict.fromkeys((LATEST_TABLE, *other_lost), WHOLE_TABLE)
    assert repair(old, current, gaps)[0] == live, "the events alone are enough"
    for position in sorted(old[EVENTS_TABLE] | current[EVENTS_TABLE]):
        found, losses = repair(old, current, {**gaps, EVENTS_TABLE: Gap(position, position)})
        assert found.items() <= live.items(), position
        for key in live.keys() - found.keys():
            is_name_lost = live[key].startswith(position)
            assert ("names are unknown" if is_name_lost else f"key {quote_key(key)}:") in losses
