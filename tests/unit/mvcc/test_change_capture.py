"""Change capture passes a keyspace's written events to the archive."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rusd.backup.archive.payload import decode_events, events_prefix
from rusd.mvcc import bulk_delete, change_capture, incremental_txn, tombstone_blocks
from rusd.mvcc.backend import rows
from rusd.mvcc.change_capture import Packs, Piece, Recorder, piece_of
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from tests.unit.mvcc.keyspace_harness import Opened, fresh_directory
from tests.unit.mvcc.requests import KEYS, LEASES, changes


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_capture, "_FULL", 300)
    monkeypatch.setattr(bulk_delete, "_STEP", 5)
    monkeypatch.setattr(tombstone_blocks, "MOST", 2)
    monkeypatch.setattr(incremental_txn, "LARGE", 2)
    monkeypatch.setattr(incremental_txn, "_FEW", 1)


def recorded(taken: list[Piece | Packs]) -> Iterator[tuple[bytes, bytes]]:
    """Decodes captured chunks into rows of the events table, as the archive does."""
    pieces: list[Piece] = []
    for found in taken:
        pieces += found.pieces() if isinstance(found, Packs) else [found]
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
        taken: list[Piece | Packs] = []
        recorder = Recorder(taken.append)
        keyspace.start_capture(recorder)
        for change, then in (*script, (PutRequest(key=b"last"), "flush")):
            opened.ask(change)
            match then:
                case "write":
                    keyspace.write()
                case "rollback":
                    keyspace.undo()
                    bulk_delete.erase_ahead(keyspace.content)
                case "flush":
                    keyspace.write()
                    recorder.cut()
                    found += recorded(taken)
                    for piece in taken:
                        if isinstance(piece, Piece):
                            recorder.reuse(piece)
                    taken.clear()
        assert found == list(rows(keyspace.tables.events, b"", None))


def test_a_put_that_begins_the_next_revision_is_noted_without_its_key() -> None:
    with fresh_directory() as directory, closing(Opened(directory, LEASES)) as opened:
        keyspace, taken = opened.keyspace, list[Piece | Packs]()
        recorder = Recorder(taken.append)
        keyspace.start_capture(recorder)
        for key in (b"a", b"b"):
            opened.ask(PutRequest(key=key))
        keyspace.write()
        recorder.cut()
        first, (_, value) = rows(keyspace.tables.events, b"", None)
        (piece,) = taken
        assert isinstance(piece, Piece)
        assert bytes(piece.data) == bytes(piece_of([first]).data) + value
