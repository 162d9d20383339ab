"""A bulk delete removes exactly its keys, and stages the same blocks on every member."""

import pytest

from rusd.mvcc.store.bulk_delete import BulkDelete, sort_live_keys, stage_tombstones
from rusd.mvcc.store.events import read_events
from rusd.mvcc.store.read_view import CurrentView, TxnView
from rusd.mvcc.store.tombstone_blocks import BlockHandle, read_handles
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.modelled_store import ModelledStore, numbered, packed

KEYS = numbered(b"k", 250)


def test_bulk_delete_removes_exactly_its_keys(store: ModelledStore) -> None:
    keyspace = store.keyspace
    store.put(*KEYS, KEYS[119] + b"\0")
    for keys in (
        KEYS[100:120],
        KEYS[1:6] + KEYS[7:12],
        KEYS[20:25] + KEYS[25:35:2] + KEYS[34:39],
        KEYS[130::2],
    ):
        store.delete(*keys, in_bulk=True)
        assert not any(map(keyspace.get, keys))
        for each in keyspace, store.reloaded():
            assert list(each.live_keys(b"", None)) == sorted(store.model.live)
    assert list(read_events(store.backend, 0, keyspace.revision)) == store.events()


def test_bulk_delete_keeps_the_earlier_puts_of_its_txn(store: ModelledStore) -> None:
    keyspace = store.keyspace
    store.put(b"a", b"b")
    staged = run_to_completion(stage_tombstones(keyspace.state, [b"a"], 1, keyspace.limits.rules))
    keyspace.put(b"c", b"", 0)
    keyspace.bulk_delete(staged)
    keyspace.put(b"d", b"", 0)
    kvs = list(TxnView(keyspace.state, b"", None).encoded_kvs())
    assert keyspace.get(b"a") is None
    keyspace.end_txn()
    keyspace.write()
    assert list(CurrentView(keyspace, b"", None).encoded_kvs()) == kvs
    rows = [row for row, _, _ in read_events(store.backend, 3, 3)]
    assert rows == [packed(3, sub) for sub in range(3)]


def test_tombstones_are_staged_in_steps_and_can_be_discarded(store: ModelledStore) -> None:
    keyspace = store.keyspace
    store.put(*KEYS)
    store.delete(KEYS[-1], in_bulk=True)
    applied = BlockHandle(packed(3), KEYS[-1], KEYS[-1])
    assert len(list(keyspace.stage_delete(KEYS[:7]))) == 2
    blocks = [(0, 1), (2, 3), (4, 4), (5, 6)]
    staged = [BlockHandle(packed(4, last), KEYS[first], KEYS[last]) for first, last in blocks]
    assert read_handles(store.backend.state) == [applied, *staged]
    assert store.reloaded().state.tombstone_blocks == [applied]
    keyspace.discard_staged_deletes()
    assert read_handles(store.backend.state) == [applied]
    assert list(read_events(store.backend, 0, 4)) == store.events()


@pytest.mark.medium
@pytest.mark.parametrize(("key_bytes", "blocks"), [(2**20 - 1, 1), (2**20, 2), (2**21, 2)])
def test_block_has_less_than_a_mebibyte_of_keys(
    store: ModelledStore, key_bytes: int, blocks: int
) -> None:
    keys = [b"a", b"b" * (key_bytes - 1)]
    store.put(*keys)
    assert len(run_to_completion(store.keyspace.stage_delete(keys)).tombstone_blocks) == blocks


def test_few_keys_of_many_are_sorted_in_steps(store: ModelledStore) -> None:
    store.put(*KEYS)
    arguments = store.keyspace.state, set(KEYS[:12]), store.keyspace.limits.rules
    assert list(run_to_completion(sort_live_keys(*arguments))) == KEYS[:12]
    assert len(list(sort_live_keys(*arguments))) == 3 + 2, "three runs and two merges"


def test_adjacent_steps_are_deleted_as_one_range() -> None:
    deletion = BulkDelete()
    for first, last, stride in (0, 3, 1), (3, 5, 1), (6, 8, 1), (8, 11, 2):
        deletion.add(KEYS[first:last:stride], first, last)
    assert deletion.contiguous_ranges == [(KEYS[0], KEYS[4]), (KEYS[6], KEYS[7])]
    assert deletion.scattered_keys == [KEYS[8], KEYS[10]]


def test_keys_are_grouped_by_leases_that_differ_in_any_byte() -> None:
    none = bytes(8)
    for position in range(8):
        lease = (1 << 8 * position).to_bytes(8, "big")
        for leases in (none, none), (lease, lease), (none, lease), (lease, none):
            deletion = BulkDelete()
            deletion.record_leases(KEYS[:2], b"".join(bytes(32) + each for each in leases))
            attached = [key for key, each in zip(KEYS, leases, strict=False) if each == lease]
            assert deletion.keys_by_lease == ({lease: attached} if attached else {})
