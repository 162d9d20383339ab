"""Response header blocks: percent-encoding of status messages, and valid HPACK trailers."""

from urllib.parse import unquote

import pytest
from hpack import Decoder
from hypothesis import example, given
from hypothesis import strategies as st

from rusd.wire.grpc import Code, Status
from rusd.wire.http2.responses import encode_trailers, percent_encode


@pytest.mark.medium
@given(st.text())
@example("\x1f\x7f")
@example("%41")
def test_percent_encoding_round_trip(text: str) -> None:
    encoded = percent_encode(text)
    assert all(0x20 <= byte <= 0x7E for byte in encoded)
    assert unquote(encoded.decode(), errors="strict") == text.encode("utf-8", "replace").decode()


def test_trailers_are_valid_hpack() -> None:
    def decoded(status: Status | None) -> list[tuple[str, str]]:
        return [(str(n), str(v)) for n, v in Decoder().decode(encode_trailers(status))]

    assert decoded(None) == decoded(Status(Code.OK)) == [("grpc-status", "0")]
    assert decoded(Status(Code.OK, "a")) == [("grpc-status", "0"), ("grpc-message", "a")]
    for size in (1, 126, 127, 128, 255, 300, 383, 2000):
        text = "x" * size
        expected = [("grpc-status", "13"), ("grpc-message", text)]
        assert decoded(Status(Code.INTERNAL, text)) == expected


def test_status_message_is_truncated() -> None:
    assert len(encode_trailers(Status(Code.INTERNAL, "\0" * 1_000_000))) < 8192


def test_percent_encoding_keeps_printable_ascii() -> None:
    assert percent_encode("a ~%é") == b"a ~%25%C3%A9"
