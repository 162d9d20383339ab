"""Change capture passes a keyspace's written events to the archive."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rusd import is_compiled
from rusd.extensions.archive import event_buffer
from rusd.extensions.archive.event_buffer import EncodedEvents, EventBuffer, StoredEvents
from rusd.extensions.archive.event_encoding import encode_events
from rusd.extensions.archive.payload import decode_events, events_prefix
from rusd.mvcc.store import bulk_delete
from rusd.mvcc.store.encoding import REVISION_STRUCT
from rusd.mvcc.store.events import Record, read_records
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from tests.support.limits import limits_with_rules
from tests.support.mvcc.keyspace_harness import KeyspaceHarness, fresh_directory
from tests.support.mvcc.requests import KEYS, LEASES, write_requests

_LIMITS = limits_with_rules(
    max_small_request_keys=2, max_unprepared_keys=1, staged_keys_per_step=5, max_block_keys=2
)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    if is_compiled():
        return  # that build inlines what follows, and is tested with the real sizes
    monkeypatch.setattr(event_buffer, "_FLUSH_THRESHOLD_BYTES", 300)


def decode_captured(
    captured: list[EncodedEvents | StoredEvents],
) -> Iterator[Record]:
    """Decodes captured chunks, as the archive does."""
    for chunk in captured:
        data = encode_events(chunk.records) if isinstance(chunk, StoredEvents) else chunk.data
        yield from decode_events(events_prefix(len(data)) + data)


PUT_ALL_KEYS = TxnRequest(success=[RequestOp(request_put=PutRequest(key=key)) for key in KEYS])
BULK_DELETE_THEN_PUT = TxnRequest(
    success=[
        RequestOp(request_delete_range=DeleteRangeRequest(key=b"\0", range_end=b"z")),
        RequestOp(request_put=PutRequest(key=b"z")),
    ]
)
STEPS = st.tuples(
    st.one_of(st.sampled_from([PUT_ALL_KEYS, BULK_DELETE_THEN_PUT]), write_requests),
    st.sampled_from(["", "", "write", "rollback", "flush"]),
)


@pytest.mark.soak
@example([(PUT_ALL_KEYS, ""), (BULK_DELETE_THEN_PUT, "")])
@example([(PUT_ALL_KEYS, "flush"), (PutRequest(key=b"y"), ""), (BULK_DELETE_THEN_PUT, "")])
@example([(PUT_ALL_KEYS, "flush"), (BULK_DELETE_THEN_PUT, "write"), (PUT_ALL_KEYS, "rollback")])
@example([(PUT_ALL_KEYS, "write"), (BULK_DELETE_THEN_PUT, "rollback")])
@given(st.lists(STEPS, min_size=10, max_size=30))
def test_capture_has_every_written_event_once_and_in_order(script: list[Any]) -> None:
    with (
        fresh_directory() as directory,
        closing(KeyspaceHarness(directory, LEASES, limits=_LIMITS)) as harness,
    ):
        keyspace = harness.keyspace
        found = list[Record]()
        captured: list[EncodedEvents | StoredEvents] = []
        capture = EventBuffer(captured.append)
        keyspace.start_capture(capture)
        for change, then in (*script, (PutRequest(key=b"last"), "flush")):
            harness.execute(change)
            match then:
                case "write":
                    keyspace.write()
                case "rollback":
                    keyspace.rollback()
                    bulk_delete.discard_staged_tombstones(keyspace.state)
                case "flush":
                    keyspace.write()
                    capture.flush()
                    found += decode_captured(captured)
                    for chunk in captured:
                        if isinstance(chunk, EncodedEvents):
                            capture.recycle(chunk)
                    captured.clear()
        assert found == list(read_records(keyspace.backend, 0, keyspace.revision))


def test_capture_omits_revision_of_put_that_starts_next_revision() -> None:
    with (
        fresh_directory() as directory,
        closing(KeyspaceHarness(directory, LEASES, limits=_LIMITS)) as harness,
    ):
        keyspace = harness.keyspace
        captured = list[EncodedEvents | StoredEvents]()
        capture = EventBuffer(captured.append)
        keyspace.start_capture(capture)
        for key in (b"a", b"b"):
            harness.execute(PutRequest(key=key))
        keyspace.write()
        capture.flush()
        first, _ = read_records(keyspace.backend, 0, keyspace.revision)
        (chunk,) = captured
        assert isinstance(chunk, EncodedEvents)
        assert bytes(chunk.data) == encode_events([first]) + (keyspace.get(b"b") or b"")


def test_full_buffer_is_flushed_and_reused() -> None:
    captured: list[Any] = []
    capture = EventBuffer(captured.append)
    capture.flush()
    for revision, size in enumerate((1, 4 << 20, 4 << 20, 5 << 20), 2):
        capture.add_put(revision, REVISION_STRUCT.pack(revision, 0), bytes(size))
        capture.commit()
        assert len(captured) == revision - 2
        if captured:
            capture.recycle(captured[-1])
    assert captured[2].buffer is captured[0].buffer
