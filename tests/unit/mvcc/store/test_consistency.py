"""A lost row is found by comparing what the backend stores twice."""

from random import Random

import pytest

from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.consistency import (
    are_events_linked,
    count_totals,
    mismatched_keys,
    scan_and_verify,
    totals_mismatch,
)
from rusd.mvcc.store.encoding import NO_REVISION
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.mvcc.store.events import read_key_bucket, to_bucket_items
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.modelled_store import ModelledStore, packed


def test_lost_event_is_corruption_only_if_it_decides_a_key(store: ModelledStore) -> None:
    store.put(b"a", b"b", b"c")
    store.put(b"a")
    store.delete(b"b")
    store.compact(2)
    run_to_completion(store.keyspace.stage_delete([b"a"]))
    assert are_events_linked(store.backend)
    mismatches: dict[bytes, list[tuple[bytes, bytes, bytes]]] = {
        packed(2, 0): [],
        packed(2, 1): [],
        packed(2, 2): [(b"c", packed(2, 2), NO_REVISION)],
        packed(3): [(b"a", packed(3), packed(2, 0))],
        packed(4): [(b"b", NO_REVISION, packed(2, 1))],
    }
    for position, row in scan(store.backend.events, b"", packed(5)):
        store.backend.events.delete(position)
        assert not are_events_linked(store.backend)
        assert list(mismatched_keys(store.backend)) == mismatches[position]
        if mismatches[position]:
            with pytest.raises(CorruptBackendError, match="keys differ from their history"):
                list(scan_and_verify(store.backend, 2))
        else:
            list(scan_and_verify(store.backend, 2))
        store.backend.events.put(position, row)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
def test_verifying_scan_matches_the_separate_checks_whichever_row_is_lost(
    store: ModelledStore, seed: int
) -> None:
    rng = Random(seed)
    backend = store.backend
    store.change_randomly(rng, times=30)
    store.compact(rng.randint(2, store.model.revision))
    if seed % 2:
        store.harness.compact_physically()
    verdicts = set()
    for table in backend.events, backend.latest:
        for name, row in scan(table, b"", None):
            table.delete(name)
            is_corrupt = bool(totals_mismatch(backend, count_totals(backend, 2))) or (
                not are_events_linked(backend) and any(mismatched_keys(backend))
            )
            verdicts.add(is_corrupt)
            items = to_bucket_items(scan_and_verify(backend, 2))
            if is_corrupt:
                with pytest.raises(CorruptBackendError):
                    list(items)
            else:
                assert list(items) == list(read_key_bucket(backend, store.model.revision))
            table.put(name, row)
    assert verdicts == {False, True}


def test_totals_reveal_a_lost_key_or_lease(store: ModelledStore) -> None:
    assert totals_mismatch(store.backend, (1, 2, 3)) == "", "a new backend has no totals"
    store.put(b"a", b"bb", size=3)
    list(scan_and_verify(store.backend, 2))
    store.backend.latest.delete(b"a")
    message = "1 keys of 5 bytes and 1 leases, but was written with 2 keys of 9 bytes and 2 leases"
    with pytest.raises(CorruptBackendError, match=message):
        list(scan_and_verify(store.backend, 1))
