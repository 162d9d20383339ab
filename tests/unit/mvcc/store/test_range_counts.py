"""The cache of counts agrees with a dictionary, and keeps the newest entries that fit."""

from random import Random

import pytest

from rusd.mvcc.store.range_counts import KnownCount, RangeCounts

MAX_BYTES = 1 << 20


@pytest.mark.parametrize(("max_key_bytes", "puts"), [(60_000, 300), (1, 6000)])
def test_range_counts_keep_the_newest_entries_within_a_mebibyte(
    max_key_bytes: int, puts: int
) -> None:
    rng = Random(puts)
    keys = [bytes(rng.randint(1, max_key_bytes)) for _ in range(8)]
    counts = RangeCounts()
    model: dict[tuple[int, bytes | None], KnownCount] = {}
    for number in range(1, puts + 1):
        name = rng.randrange(puts // 20 if max_key_bytes > 1 else puts), rng.choice((None, keys[0]))
        model.pop(name, None)
        model[name] = KnownCount(rng.choice(keys), number, rng.choice(keys))
        counts.put(*name, model[name])
        if number % (puts // 3):
            continue
        newer_bytes = 0
        for rank, ((revision, end), known) in enumerate(reversed(model.items()), 1):
            newer_bytes += len(known.start) + len(known.first_key) + len(end or b"")
            if (found := counts.get(revision, end)) is None:
                assert newer_bytes + 500 * rank > MAX_BYTES
            else:
                assert found == known
                assert newer_bytes + 300 * rank <= MAX_BYTES
    assert counts.get(*next(iter(model))) is None
