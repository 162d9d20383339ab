"""Change capture passes a keyspace's written events to the archive."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rusd.backup.archive.payload import decode_events, events_prefix
from rusd.mvcc import bulk_delete, change_capture, incremental_txn, tombstone_blocks
from rusd.mvcc.backend import scan
from rusd.mvcc.change_capture import ChangeCapture, EncodedEvents, TombstoneBlockRefs, encode_events
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from tests.unit.mvcc.keyspace_harness import Opened, fresh_directory
from tests.unit.mvcc.requests import KEYS, LEASES, changes


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_capture, "_FLUSH_THRESHOLD_BYTES", 300)
    monkeypatch.setattr(bulk_delete, "_KEYS_PER_STEP", 5)
    monkeypatch.setattr(tombstone_blocks, "MAX_BLOCK_KEYS", 2)
    monkeypatch.setattr(incremental_txn, "INCREMENTAL_THRESHOLD_KEYS", 2)
    monkeypatch.setattr(incremental_txn, "_MAX_UNPREPARED_KEYS", 1)


def recorded(taken: list[EncodedEvents | TombstoneBlockRefs]) -> Iterator[tuple[bytes, bytes]]:
    """Decodes captured chunks into rows of the events table, as the archive does."""
    pieces: list[EncodedEvents] = []
    for found in taken:
        pieces += found.read_chunks() if isinstance(found, TombstoneBlockRefs) else [found]
    for piece in pieces:
        yield from decode_events(events_prefix(len(piece.data)) + piece.data)


ALL = TxnRequest(success=[RequestOp(request_put=PutRequest(key=key)) for key in KEYS])
ONE = TxnRequest(
    success=[
        RequestOp(request_delete_range=DeleteRangeRequest(key=b"\0", range_end=b"z")),
        RequestOp(request_put=PutRequest(key=b"z")),
    ]
)
STEPS = st.tuples(
    st.one_of(st.sampled_from([ALL, ONE]), changes),
    st.sampled_from(["", "", "write", "rollback", "flush"]),
)


@example([(ALL, ""), (ONE, "")])
@example([(ALL, "flush"), (PutRequest(key=b"y"), ""), (ONE, "")])
@given(st.lists(STEPS, min_size=10, max_size=30))
def test_all_events_that_were_written_are_there_once_and_in_order(script: list[Any]) -> None:
    with fresh_directory() as directory, closing(Opened(directory, LEASES)) as opened:
        keyspace, found = opened.keyspace, list[tuple[bytes, bytes]]()
        taken: list[EncodedEvents | TombstoneBlockRefs] = []
        recorder = ChangeCapture(taken.append)
        keyspace.start_capture(recorder)
        for change, then in (*script, (PutRequest(key=b"last"), "flush")):
            opened.ask(change)
            match then:
                case "write":
                    keyspace.write()
                case "rollback":
                    keyspace.rollback()
                    bulk_delete.discard_staged_tombstones(keyspace.content)
                case "flush":
                    keyspace.write()
                    recorder.flush()
                    found += recorded(taken)
                    for piece in taken:
                        if isinstance(piece, EncodedEvents):
                            recorder.recycle(piece)
                    taken.clear()
        assert found == list(scan(keyspace.backend.events, b"", None))


def test_a_put_that_begins_the_next_revision_is_noted_without_its_key() -> None:
    with fresh_directory() as directory, closing(Opened(directory, LEASES)) as opened:
        keyspace, taken = opened.keyspace, list[EncodedEvents | TombstoneBlockRefs]()
        recorder = ChangeCapture(taken.append)
        keyspace.start_capture(recorder)
        for key in (b"a", b"b"):
            opened.ask(PutRequest(key=key))
        keyspace.write()
        recorder.flush()
        first, (_, value) = scan(keyspace.backend.events, b"", None)
        (piece,) = taken
        assert isinstance(piece, EncodedEvents)
        assert bytes(piece.data) == bytes(encode_events([first]).data) + value
