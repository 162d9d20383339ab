"""Client connections share a memory limit, and the largest consumer is closed when it is
exceeded.
"""

from contextlib import suppress

import pytest

from rusd.wire.http2 import frames
from rusd.wire.limits import MIB, ServerLimits
from tests.unit.wire.harness import RawClient, dial, ends, prefixed, serving

HELD = ServerLimits(max_total_buffered_bytes=2 * MIB)


@pytest.mark.parametrize(
    "greedy", ["reads no response", "sends partial messages", "sends HTTP/1.1"]
)
def test_the_connection_that_holds_most_is_closed_and_the_others_stay(greedy: str) -> None:
    with serving(HELD) as running, RawClient(running.port) as modest:
        asked = modest.open("/test.Test/Large")
        modest.data(asked, prefixed(b"200000"))
        modest.until(lambda frame: frame.stream_id == asked and frame.kind == frames.DATA)
        if greedy == "sends HTTP/1.1":
            with dial(running.port) as more, dial(running.port) as less:
                for body, size in ((more, 1_300_000), (less, 900_000)):
                    body.sendall(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1500000\r\n\r\n")
                    body.sendall(bytes(size))
                ends(more)
                less.sendall(bytes(600_000))
                assert less.recv(12) == b"HTTP/1.1 200"
        else:
            with RawClient(running.port) as stranger:
                if greedy == "reads no response":
                    stranger.data(stranger.open("/test.Test/Large"), prefixed(b"3000000"))
                else:
                    with suppress(ConnectionError):  # it may be closed before all is sent
                        for _ in range(50):
                            part = prefixed(bytes(100_000))[: frames.MAX_FRAME_BYTES]
                            stream = stranger.open()
                            for _ in range(3):
                                stranger.data(stream, part, end=False)
                ends(stranger.socket)
        modest.send(
            frames.encode_window_update(0, 1 << 20), frames.encode_window_update(asked, 1 << 20)
        )
        assert modest.answer(asked).messages == [bytes(200_000)]


def test_a_request_counts_until_it_is_answered() -> None:
    """A JSON gateway stream retains its request body while the client reads no responses."""
    unanswered = serving(HELD, http=lambda _request, _exchange: None)
    with unanswered as running, dial(running.port) as more, dial(running.port) as less:
        for client, size in ((less, 900_000), (more, 1_300_000)):
            head = f"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: {size}\r\n\r\n"
            client.sendall(head.encode() + bytes(size))
        ends(more)
        less.settimeout(0.01)
        with pytest.raises(TimeoutError):
            less.recv(1)
