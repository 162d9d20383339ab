"""A lost row is found by comparing what the backend stores twice."""

import pytest

from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.consistency import (
    are_events_linked,
    mismatched_keys,
    totals_mismatch,
    verify_backend,
)
from rusd.mvcc.store.encoding import NO_REVISION
from rusd.mvcc.store.errors import CorruptBackendError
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
                verify_backend(store.backend, 2)
        else:
            verify_backend(store.backend, 2)
        store.backend.events.put(position, row)


def test_totals_reveal_a_lost_key_or_lease(store: ModelledStore) -> None:
    assert totals_mismatch(store.backend, (1, 2, 3)) == "", "a new backend has no totals"
    store.put(b"a", b"bb", size=3)
    verify_backend(store.backend, 2)
    store.backend.latest.delete(b"a")
    message = "1 keys of 5 bytes and 1 leases, but was written with 2 keys of 9 bytes and 2 leases"
    with pytest.raises(CorruptBackendError, match=message):
        verify_backend(store.backend, 1)
