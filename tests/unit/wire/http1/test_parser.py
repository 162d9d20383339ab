"""What the HTTP/1.1 parser makes of a request, and its exact size limits."""

import pytest

from rusd.wire.http import HttpRequest
from rusd.wire.http1.parser import HttpParseError, ParsedRequest, RequestParser
from rusd.wire.limits import ServerLimits

LIMITS = ServerLimits(max_header_bytes=100, max_http1_body_bytes=1)
GET = b"GET / HTTP/1.1\r\nHost: x\r\n"
UPGRADE = b"Connection: upgrade\r\nUpgrade: websocket\r\n"


def parse(data: bytes) -> list[ParsedRequest]:
    parser = RequestParser(LIMITS, lambda _: None)
    assert parser.feed(data) == b""
    return list(parser.requests)


@pytest.mark.parametrize(
    ("target", "path", "query"),
    [(b"/a%20b?c%20?", "/a b", "c%20?"), (b"https://x?q", "/", "q"), (b"*", "*", "")],
)
def test_parser_splits_target_and_joins_headers(target: bytes, path: str, query: str) -> None:
    parsed = parse(b"OPTIONS %b HTTP/1.0\r\nA: 1 \t\r\na: \xe9\r\n\r\n" % target)
    assert parsed == [(HttpRequest("OPTIONS", path, query, {"a": "1, é"}), "0", False)]


@pytest.mark.parametrize(
    "data",
    [
        GET + UPGRADE + b"Content-Length: 1\r\n\r\na",
        GET + UPGRADE + b"Transfer-Encoding: Chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
        GET + b"Upgrade: websocket\r\nContent-Length: 1\r\n\r\na",
    ],
)
def test_incomplete_upgrade_or_one_with_a_body_is_a_plain_request(data: bytes) -> None:
    requests = [each.request for each in parse(2 * data)]
    assert [(each.body, each.is_websocket_upgrade) for each in requests] == 2 * [(b"a", False)]


def test_only_get_opens_a_websocket() -> None:
    post, _ = parse(GET.replace(b"GET", b"POST") + UPGRADE + b"\r\n" + GET + b"\r\n")
    assert "upgrade" not in post.request.headers


def test_ignored_upgrade_keeps_the_http_version() -> None:
    parsed = parse(b"GET / HTTP/1.0\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n")
    assert parsed == [(HttpRequest("GET", "/", "", {"connection": "upgrade"}), "0", False)]


@pytest.mark.parametrize(
    ("template", "allowed"),
    [(b"GET /%b HTTP/1.1\r\nHost: x\r\n\r\n", 90), (GET + b"A: %b", 72)],
    ids=["complete", "incomplete"],
)
def test_head_may_be_as_large_as_the_limit(template: bytes, allowed: int) -> None:
    parse(template % (b"a" * allowed))
    with pytest.raises(HttpParseError) as caught:
        parse(template % (b"a" * (allowed + 1)))
    assert caught.value.response[:2] == (431, b"request head too large\n")


@pytest.mark.parametrize("start", [b"0\r\nTrailer: ", b"1;extension="])
def test_unfinished_trailer_or_chunk_extension_is_limited_like_a_head(start: bytes) -> None:
    parser = RequestParser(LIMITS, lambda _: None)
    parser.feed(GET + b"Transfer-Encoding: chunked\r\n\r\n")
    parser.feed(start.ljust(LIMITS.max_header_bytes, b"a"))
    with pytest.raises(HttpParseError) as caught:
        parser.feed(b"a")
    assert caught.value.response.status == 431


def test_head_may_have_256_fields() -> None:
    parser = RequestParser(ServerLimits(), lambda _: None)
    fields = b"".join(b"f%d: a\r\n" % number for number in range(255))
    parser.feed(GET + fields + b"\r\n")
    assert len(parser.requests[0].request.headers) == 256
    with pytest.raises(HttpParseError) as caught:
        parser.feed(GET + fields + b"last: a\r\n\r\n")
    assert caught.value.response[:2] == (431, b"too many header fields\n")


def test_limits_apply_after_an_ignored_upgrade() -> None:
    with pytest.raises(HttpParseError, match="body too large"):
        parse(GET + UPGRADE + b"Transfer-Encoding: chunked\r\n\r\n2\r\nab")
