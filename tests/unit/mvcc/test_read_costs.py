"""A read costs what it returns: not more after unrelated writes, deletes or other versions."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rusd.mvcc.store.backend import Backend
from rusd.mvcc.watch.hub import Watcher, WatchHub
from rusd.mvcc.watch.watch_events import WatchFilter
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.unit.mvcc.watch.test_hub import RecordingSink, wait_until_synced


class RowCounter:
    """Wraps a table, with its snapshots and iterators, and appends to `reads` for each row."""

    def __init__(self, wrapped: Any, reads: list[str]) -> None:
        self._wrapped = wrapped
        self._reads = reads

    def __getattr__(self, name: str) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            result = getattr(self._wrapped, name)(*args, **kwargs)
            if name in ("get", "next", "prev", "seek", "seek_for_prev"):
                self._reads += [name] * (len(result) if isinstance(result, list) else 1)
            is_reader = name in ("snapshot", "iter", "items", "keys", "values")
            return RowCounter(result, self._reads) if is_reader else result

        return call

    def __getitem__(self, key: bytes) -> Any:
        self._reads.append("get")
        return self._wrapped[key]

    def __iter__(self) -> "RowCounter":
        return self

    def __next__(self) -> Any:
        self._reads.append("next")
        return next(self._wrapped)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """One item for each row that is read from the tables of keys."""
    made: list[str] = []
    from_db = Backend.from_db

    def counting(db: Any) -> Backend:
        backend = from_db(db)
        tables: dict[str, Any] = {
            name: RowCounter(getattr(backend, name), made)
            for name in ("latest", "events", "history")
        }
        return replace(backend, **tables)

    monkeypatch.setattr("rusd.storage.engine.Backend", type("Counting", (), {"from_db": counting}))
    return made


@pytest.fixture
def store(tmp_path: Path, reads: list[str]) -> Iterator[KeyspaceHarness]:  # noqa: ARG001
    with closing(KeyspaceHarness(tmp_path, cache=0)) as opened:
        yield opened


def put_all(store: KeyspaceHarness, keys: list[bytes], value: bytes = b"v") -> int:
    """Puts each key in its own revision, and returns the last."""
    for key in keys:
        store.execute(PutRequest(key=key, value=value))
    store.keyspace.write()
    return store.keyspace.revision


def numbered(prefix: bytes, count: int) -> list[bytes]:
    return [b"%b%05d" % (prefix, number) for number in range(count)]


@pytest.mark.parametrize("changed", [b"other/", b"list/"])
@pytest.mark.medium
def test_pages_at_one_revision_read_each_key_a_few_times(
    store: KeyspaceHarness, reads: list[str], changed: bytes
) -> None:
    keys = numbered(b"list/", 1000)
    request = RangeRequest(key=b"list/", range_end=b"list0", limit=50)
    request.revision = put_all(store, keys)
    put_all(store, numbered(changed, 20_000 if changed == b"other/" else len(keys)))
    reads.clear()
    listed: list[bytes] = []
    while len(listed) < len(keys):
        page = store.execute(request)
        assert page.count == len(keys) - len(listed)
        listed += [kv.key for kv in page.kvs]
        request.key = listed[-1] + b"\0"
    assert listed == keys
    assert len(keys) <= len(reads) < 6 * len(keys)


@pytest.mark.parametrize("version", [1, 2500, 4999])
@pytest.mark.medium
def test_old_get_skips_the_other_versions(
    store: KeyspaceHarness, reads: list[str], version: int
) -> None:
    put_all(store, [b"hot"] * 5000)
    reads.clear()
    (kv,) = store.execute(RangeRequest(key=b"hot", revision=1 + version)).kvs
    assert kv.version == version
    assert 1 <= len(reads) < 20


@pytest.mark.medium
def test_old_range_skips_the_other_versions(store: KeyspaceHarness, reads: list[str]) -> None:
    keys = numbered(b"k", 100)
    revision = put_all(store, keys * 50)
    put_all(store, keys * 50)
    request = RangeRequest(key=b"k", range_end=b"l", revision=revision, count_only=True)
    reads.clear()
    assert store.execute(request).count == len(keys)
    assert len(reads) < 20
    request = RangeRequest(key=b"k", range_end=b"l", revision=revision, keys_only=True)
    assert [kv.version for kv in store.execute(request).kvs] == [50] * len(keys)
    assert len(reads) < 8 * len(keys)


@pytest.mark.parametrize("generation", [0, 1000, 1999])
@pytest.mark.medium
def test_old_get_skips_the_other_deletes(
    store: KeyspaceHarness, reads: list[str], generation: int
) -> None:
    for _ in range(2000):
        store.execute(PutRequest(key=b"lock"))
        store.execute(DeleteRangeRequest(key=b"lock"))
    put_all(store, numbered(b"other/", 100))
    reads.clear()
    (kv,) = store.execute(RangeRequest(key=b"lock", revision=2 + 2 * generation)).kvs
    assert kv.create_revision == 2 + 2 * generation
    assert len(reads) < 80


def test_recent_queue_skips_the_earlier_deletes(store: KeyspaceHarness, reads: list[str]) -> None:
    keys = numbered(b"queue/", 3000)
    put_all(store, keys)
    for key in keys[:-10]:
        store.execute(DeleteRangeRequest(key=key))
    request = RangeRequest(key=b"queue/", range_end=b"queue0", revision=store.keyspace.revision - 1)
    reads.clear()
    assert [kv.key for kv in store.execute(request).kvs] == keys[-11:]
    assert len(reads) < 40


def test_old_queue_passes_over_the_later_deletes_once(
    store: KeyspaceHarness, reads: list[str]
) -> None:
    keys = numbered(b"queue/", 3000)
    revision = put_all(store, [keys[0], keys[1500], b"queue/last"])
    put_all(store, keys)
    for key in keys:
        store.execute(DeleteRangeRequest(key=key))
    reads.clear()
    request = RangeRequest(key=b"queue/", range_end=b"queue0", revision=revision)
    assert [kv.key for kv in store.execute(request).kvs] == [keys[0], keys[1500], b"queue/last"]
    assert len(reads) < 1.5 * len(keys)


def test_head_of_a_queue_reads_one_value(store: KeyspaceHarness, reads: list[str]) -> None:
    keys = numbered(b"queue/", 3000)
    put_all(store, keys)
    for key in keys[:-500]:
        store.execute(DeleteRangeRequest(key=key))
    reads.clear()
    request = RangeRequest(
        key=b"queue/", range_end=b"queue0", limit=1, sort_order="ASCEND", sort_target="CREATE"
    )
    assert [kv.key for kv in store.execute(request).kvs] == [keys[-500]]
    assert len(reads) <= 1


def test_old_keys_only_range_reads_no_values(store: KeyspaceHarness, reads: list[str]) -> None:
    keys = numbered(b"k", 100)
    revision = put_all(store, keys, b"v" * 2000)
    put_all(store, keys)
    reads.clear()
    request = RangeRequest(key=b"k", range_end=b"l", keys_only=True, revision=revision)
    assert [kv.version for kv in store.execute(request).kvs] == [1] * len(keys)
    assert "get" not in reads


@pytest.mark.medium
async def test_resumed_watchers_share_the_history(store: KeyspaceHarness, reads: list[str]) -> None:
    last = put_all(store, [*numbered(b"other/", 20_000), b"quiet"])
    hub = WatchHub(store.keyspace)
    client = RecordingSink()
    reads.clear()
    for number in range(100):
        hub.add(Watcher(number, WatchFilter(b"quiet", b"quiet\0"), 2 + 200 * number, client))
    await wait_until_synced(hub, client)
    assert [len(seen) for seen in client.received.values()] == [1] * 100
    assert last - 1 <= len(reads) < 3 * last
