"""The cache behind `keys_only` ranges never serves a stale KeyValue."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rusd.mvcc.store.read_view import CurrentView, decode_kv
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from tests.support.mvcc.keyspace_harness import KeyspaceHarness


@pytest.fixture
def store(tmp_path: Path) -> Iterator[KeyspaceHarness]:
    """A keyspace with the keys a, b and c, each at version 1."""
    with closing(KeyspaceHarness(tmp_path)) as opened:
        for key in (b"a", b"b", b"c"):
            opened.execute(PutRequest(key=key))
        opened.keyspace.write()
        yield opened


def begin_read(store: KeyspaceHarness) -> Iterator[bytes | None]:
    return CurrentView(store.keyspace, b"a", None).keys_only_kvs()


def versions(items: Iterator[bytes | None]) -> dict[bytes, int]:
    return {kv.key: kv.version for kv in map(decode_kv, filter(None, items))}


@pytest.mark.parametrize("puts", [1, 5], ids=["few changes", "more changes than cached items"])
def test_keys_only_sees_changes_to_cached_keys(store: KeyspaceHarness, puts: int) -> None:
    assert versions(begin_read(store)) == {b"a": 1, b"b": 1, b"c": 1}
    assert len(store.keyspace.state.keys_only_cache) == 3
    for _ in range(puts):
        store.execute(PutRequest(key=b"a"))
    store.execute(DeleteRangeRequest(key=b"b"))
    assert versions(begin_read(store)) == {b"a": 1 + puts, b"c": 1}
    store.keyspace.write()
    assert versions(begin_read(store)) == {b"a": 1 + puts, b"c": 1}


def test_keys_only_does_not_cache_a_key_that_changed_during_the_read(
    store: KeyspaceHarness,
) -> None:
    paused = begin_read(store)
    store.execute(PutRequest(key=b"b"))
    store.keyspace.write()
    assert versions(paused) == {b"a": 1, b"b": 1, b"c": 1}
    assert versions(begin_read(store)) == {b"a": 1, b"b": 2, b"c": 1}


def test_keys_only_does_not_cache_a_change_that_is_undone(store: KeyspaceHarness) -> None:
    store.execute(PutRequest(key=b"b"))
    assert versions(begin_read(store))[b"b"] == 2
    store.keyspace.rollback()
    assert versions(begin_read(store))[b"b"] == 1
