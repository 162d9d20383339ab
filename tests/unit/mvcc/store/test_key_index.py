"""The key index spreads keys evenly over its shards."""

from rusd.mvcc.store.key_index import KeyIndex, key_cost, total_key_cost


def test_key_index_shards_similar_keys_evenly() -> None:
    """Resizing a large shard would block all requests."""
    index = KeyIndex()
    keys = [b"/nodes/%06d/lease" % number for number in range(50_000)]
    for key in keys:
        index.shard(key)[key] = key
    assert max(len(index.shard(key)) for key in keys) < len(keys) / 80
    index.remove_all(keys[::2])
    assert sorted(index) == index.metas(keys[1::2]) == keys[1::2]


def test_only_the_part_of_a_key_beyond_4_kib_is_charged_for_copies() -> None:
    keys = [bytes(size) for size in (1, 4096, 4098)]
    assert list(map(key_cost, keys)) == [1, 4096, 4114]
    assert [total_key_cost(keys[:count]) for count in range(4)] == [0, 1, 4097, 8211]
