"""Splitting a watch response into fragments."""

from rusd.mvcc.watch.watch_events import split_into_fragments
from rusd.pb.kv_pb2 import Event
from rusd.pb.rpc_pb2 import WatchResponse


def test_fragments_hold_whole_events_in_order_and_are_as_large_as_allowed() -> None:
    events = [Event(kv={"value": bytes(size)}) for size in (200, 1, 1, 123, 124, 20_000, 1, 300)]
    encoded = [WatchResponse(events=[event]).SerializeToString() for event in events]
    two_events = len(encoded[0] + encoded[1])
    for max_bytes in 1, two_events - 1, two_events, 500, 30_000:
        expected = [encoded[0]]
        for event in encoded[1:]:
            if len(expected[-1] + event) > max_bytes:
                expected.append(b"")
            expected[-1] += event
        assert list(split_into_fragments(b"".join(encoded), max_bytes)) == expected
