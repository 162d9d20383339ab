"""The HPACK decoder and its cache, compared with the `hpack` library."""

import random
import tracemalloc

import pytest
from hpack import Decoder, Encoder, HPACKError
from hypothesis import example, given, settings
from hypothesis import strategies as st

from rusd.wire.http2.frames import ErrorCode, Http2ConnectionError
from rusd.wire.http2.hpack import HeaderDecoder
from rusd.wire.http2.router import HeaderField, Router
from rusd.wire.limits import ServerLimits
from rusd.wire.service import UnaryCall

BATCH: list[UnaryCall] = []
CALL = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/a.B/C"),
    (":authority", "localhost"),
    ("content-type", "application/grpc"),
    ("user-agent", "grpc-go/1.71.1"),
    ("te", "trailers"),
]


def decoder() -> HeaderDecoder:
    return HeaderDecoder(Router({b"/a.B/C": BATCH}, [], ServerLimits()), ServerLimits())


def decoded(ours: HeaderDecoder, block: bytes) -> list[tuple[bytes, bytes]]:
    return [(field.name, field.value) for field in ours.decode_fields(block)]


names = st.sampled_from(["a", "b", "grpc-timeout", ":path", "user-agent", "x" * 200])
values = st.text(st.characters(codec="ascii"), max_size=200)
blocks = st.lists(st.lists(st.tuples(names, values, st.booleans()), max_size=6), max_size=12)


@pytest.mark.medium
@settings(deadline=None)
@given(blocks, st.booleans(), st.lists(st.sampled_from([0, 64, 200, 4096]), max_size=12))
def test_decoder_agrees_with_hpack_library(
    lists: list[list[tuple[str, str, bool]]], huffman: bool, sizes: list[int]
) -> None:
    encoder = Encoder()
    ours = decoder()
    theirs = Decoder()
    for index, fields in enumerate(lists):
        if index < len(sizes):
            encoder.header_table_size = sizes[index]
        block = encoder.encode(fields, huffman=huffman)
        assert decoded(ours, block) == [tuple(f) for f in theirs.decode(block, raw=True)]


@pytest.mark.medium
@settings(deadline=None, max_examples=300)
@given(st.lists(st.binary(max_size=40), max_size=5))
@example([b"\x40\1a\1b\xbe", b"\x3f\x03\xbe", b"\x3f\x02\xbe"])  # tables of 34 and 33 bytes
@example([b"\x21\x11\1a\x1f\x00\x80\x0f\x80\x00\0"])  # the edges of each prefix
@example([b"\x3f\xe1\x1f\x01\1a", b"\xbe"])  # not indexed
@example([b"\x01\x85\xff\xff\xff\xff\x1f"])  # EOS in a Huffman code
def test_decoder_rejects_what_hpack_library_rejects(junk: list[bytes]) -> None:
    ours = decoder()
    theirs = Decoder()
    for block in junk:
        try:
            expected = [tuple(f) for f in theirs.decode(block, raw=True)]
        except (HPACKError, IndexError):
            with pytest.raises(Http2ConnectionError) as error:
                ours.decode_fields(block)
            assert error.value.code == ErrorCode.COMPRESSION_ERROR
            return
        assert decoded(ours, block) == expected


def test_repeated_block_uses_cached_route() -> None:
    encoder = Encoder()
    ours = decoder()
    ours.decode(encoder.encode(CALL))
    block = encoder.encode(CALL)
    assert block not in ours.route_cache
    route = ours.decode(block)
    assert ours.route_cache[block] is route
    assert route.batch is BATCH
    ours.decode(encoder.encode([*CALL, ("changes", "the table")]))
    assert ours.route_cache == {}


def test_call_with_unique_headers_decodes_and_validates_only_those() -> None:
    """grpc-go sends a new timeout with each call, and Envoy a new request ID."""
    encoder = Encoder()
    ours = decoder()
    seen: list[HeaderField] = []
    for number in range(20):
        unique = [("grpc-timeout", f"{4000 + number}m"), ("x-request-id", f"{number:036}")]
        seen += ours.decode_fields(encoder.encode([*CALL, *unique]))
    assert len(set(map(id, seen))) == len(CALL) + 2 * 20


@pytest.mark.parametrize("field", [("X", "1"), ("x", "a\nb"), ("x", " 1"), ("upgrade", "h2c")])
def test_invalid_field_is_rejected_each_time_that_it_is_indexed(field: tuple[str, str]) -> None:
    encoder = Encoder()
    ours = decoder()
    for _ in range(3):
        assert ours.decode(encoder.encode([*CALL, field])).rejection == b""
        assert ours.decode(encoder.encode(CALL)).batch is BATCH


@pytest.mark.medium
def test_decoder_agrees_with_hpack_library_on_corrupt_blocks() -> None:
    """Unlike random bytes, these reach long integers, Huffman padding and evictions."""
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    for _ in range(300):
        encoder = Encoder()
        ours = decoder()
        theirs = Decoder()
        for _ in range(20):
            if rng.random() < 0.2:
                encoder.header_table_size = rng.choice([0, 40, 200, 4096])
            values = [rng.randbytes(rng.choice([0, 1, 9, 130])) for _ in range(2)]
            fields = [(rng.choice([b"a", b"via"]), rng.choice(values)) for _ in range(3)]
            block = bytearray(encoder.encode(fields, huffman=rng.random() < 0.5))
            if rng.random() < 0.3:
                at = rng.choice([0, len(block) - 1, rng.randrange(len(block))])
                run = bytes([rng.choice([0x3F, 0x7F, 0xFF])]) + b"\x80" * rng.randrange(7) + b"\0"
                block[at : at + rng.randrange(2)] = rng.choice([b"", rng.randbytes(1), run])
            try:
                expected = [tuple(field) for field in theirs.decode(bytes(block), raw=True)]
            except HPACKError:
                with pytest.raises(Http2ConnectionError):
                    ours.decode_fields(bytes(block))
                break
            assert decoded(ours, bytes(block)) == expected


@pytest.mark.medium
@pytest.mark.parametrize("path", ["/a.B/C", "/unknown"], ids=["served", "rejected"])
def test_header_cache_is_bounded_in_bytes(path: str) -> None:
    call = [(name, path if name == ":path" else value, True) for name, value in CALL]
    blocks = [
        Encoder().encode([*call, ("x", f"{index:8000}".replace(" ", "x"), True)], huffman=False)
        for index in range(500)
    ]
    blocks += [b"\x90" * (2000 + index) + b"\0\1a\1b" for index in range(10)]
    ours = decoder()
    tracemalloc.start()
    try:
        for block in blocks:
            ours.decode(block)
        retained_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert retained_bytes < 50_000
    assert sum(map(len, ours.route_cache)) <= 16 << 10


@pytest.mark.parametrize("field", [b"\x90", b"\0\1a\1b"], ids=["indexed", "literal"])
def test_decoder_stops_far_over_the_size_limit(field: bytes) -> None:
    assert len(decoder().decode_fields(field * 2000)) == 2000
    with pytest.raises(Http2ConnectionError, match="far over the limit"):
        decoder().decode_fields(field * 5000)


def test_call_with_many_fields_does_not_change_the_method_of_later_calls() -> None:
    for count in range(180, 200):
        encoder = Encoder()
        ours = decoder()
        for path, more in (
            ("/a.B/Other", []),
            ("/a.B/Other", [(f"m{number}", "v") for number in range(count)]),
            ("/a.B/C", []),
            ("/a.B/C", [("grpc-timeout", "10S")]),
        ):
            fields = [*{**dict(CALL), ":path": path}.items(), *more]
            route = ours.decode(encoder.encode(fields, huffman=False))
            assert (route.batch is BATCH) == (path == "/a.B/C"), count


@settings(deadline=None, max_examples=20)
@given(st.integers(0, 2**32), st.booleans(), st.sampled_from([0, 100, 300, 1000, 4096]))
@pytest.mark.medium
def test_header_caches_never_return_stale_headers(seed: int, huffman: bool, size: int) -> None:
    """Makes hundreds of calls with timeouts, so that the table is replaced several times."""
    rng = random.Random(seed)
    encoder = Encoder()
    ours = decoder()
    theirs = Decoder()
    for index in range(450):
        if index == 200:
            encoder.header_table_size = size
        fields: list[tuple[str, str] | tuple[str, str, bool]] = [*CALL]
        fields += [("m", str(rng.randint(0, 3)))] * rng.randint(0, 1)
        fields.append(("grpc-timeout", f"{rng.randint(0, 99999)}m", rng.random() < 0.2))
        fields += [(f"x-{rng.randint(0, 2)}", str(rng.randint(0, 2)))] * rng.randint(0, 1)
        block = encoder.encode(fields, huffman=huffman)
        head = (ours.route_cache.get(block) or ours.decode(block)).head
        expected = dict(theirs.decode(block, raw=True))
        assert head.timeout == pytest.approx(int(expected.pop(b"grpc-timeout")[:-1]) / 1000)
        assert head.path == expected[b":path"]
        regular = {name: value for name, value in expected.items() if name[:1] != b":"}
        assert head.metadata == regular


def test_evicted_entry_is_removed_from_caches() -> None:
    ours = decoder()
    timeout = b"\x00\x0cgrpc-timeout\x021S"
    static = b"\x83\x86\x5f\x10application/grpc"  # the content type is inserted
    ours.decode(static + b"\x44\x06/a.B/C" + timeout)
    assert ours.decode(b"\x83\x86\xbe\xbf" + timeout).batch is BATCH
    assert ours.decode(b"\x83\x86\xbe\xbf" + timeout).batch is BATCH
    ours.decode_fields(b"\x40\x01x\x7f\xa9\x1e" + bytes(4008))  # evicts both entries
    with pytest.raises(Http2ConnectionError) as error:
        ours.decode(b"\x83\x86\xbf\xc0" + timeout)
    assert error.value.code == ErrorCode.COMPRESSION_ERROR


def test_header_list_may_reach_the_limit_and_is_decoded_up_to_twice_that() -> None:
    def block(list_bytes: int) -> bytes:
        used = sum(32 + len(name + value) for name, value in [*CALL, ("x", "")])
        return Encoder().encode([*CALL, ("x", "y" * (list_bytes - used))], huffman=False)

    ours = decoder()
    assert ours.decode(block(65_536)).batch is BATCH
    for size in (65_537, 131_072):
        assert b"431" in (ours.decode(block(size)).rejection or b"")
    with pytest.raises(Http2ConnectionError, match="far over the limit"):
        ours.decode(block(131_073))


def test_header_cache_counts_decoded_sizes_and_refills_after_it_overflows() -> None:
    call = Encoder().encode([(*field, True) for field in CALL])
    ours = decoder()
    for fields, cached in ((100, 1), (101, 2), (102, 1), (103, 2), (300, 0)):
        ours.decode(call + b"\x90" * fields)  # each decodes to 60 bytes
        assert len(ours.route_cache) == cached
