"""The key index spreads keys evenly over its shards."""

from rusd.mvcc.store.key_index import KeyIndex


def test_key_index_shards_similar_keys_evenly() -> None:
    """Resizing a large shard would block all requests."""
    index = KeyIndex()
    keys = [b"/nodes/%06d/lease" % number for number in range(50_000)]
    for key in keys:
        index.shard(key)[key] = key
    assert max(len(index.shard(key)) for key in keys) < len(keys) / 20
    index.remove_all(keys[::2])
    assert sorted(index) == index.metas(keys[1::2]) == keys[1::2]
