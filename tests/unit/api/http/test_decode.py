"""JSON decoding accepts the same input as etcd, and reports errors for the rest."""

import json
from base64 import b64encode
from contextlib import suppress
from typing import Any

import pytest
from google.protobuf import json_format
from hypothesis import given
from hypothesis import strategies as st

from rusd.api.http.decode import (
    BadJsonError,
    JsonLimitError,
    PartialRequest,
    RequestDecoder,
    decode_first_request,
)
from rusd.api.http.encode import to_json
from rusd.pb.rpc_pb2 import DESCRIPTOR, RangeRequest, TxnResponse, WatchRequest

MESSAGES = DESCRIPTOR.message_types_by_name
RANGE = MESSAGES["RangeRequest"]


def decode_range(text: str) -> RangeRequest:
    return RangeRequest.FromString(decode_first_request(RANGE, text.encode()))


def decode_error(text: str | bytes) -> str:
    with pytest.raises(BadJsonError) as caught:
        decode_first_request(RANGE, text if isinstance(text, bytes) else text.encode())
    return str(caught.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", {}),
        (" \n", {}),
        ('{"key":null,"limit":null}', {}),
        ('{"limit":5e0}', {"limit": 5}),
        ('{"limit":"5.0"}', {"limit": 5}),
        ('{"limit":"0e400"}', {}),
        ('{"limit":0.00000000000000000005e20}', {"limit": 5}),
        ('{"limit":-9223372036854775808}', {"limit": -(2**63)}),
        ('{"sort_order":"NO_SUCH"}', {}),
        ('{"sort_order":-1}', {"sort_order": -1}),
        ('{"key":"Zg"}', {"key": b"f"}),
        ('{"key":"-w","range_end":"_w=="}', {"key": b"\xfb", "range_end": b"\xff"}),
        ('{"sort_order":2147483647}', {"sort_order": 2**31 - 1}),
        ('{"sort_order":-2147483648}', {"sort_order": -(2**31)}),
        ('{"serializable":false,"keys_only":true}', {"keys_only": True}),
        ('{"key":"Zm\\r\\n9v"}', {"key": b"foo"}),
    ],
)
def test_json_decoder_accepts_lenient_forms(text: str, expected: dict[str, Any]) -> None:
    """`tests/compat/test_gateway.py` compares more cases with etcd."""
    assert decode_range(text) == RangeRequest(**expected)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("  null", "RangeRequest must be an object"),
        ('{"limit":"+5"}', "invalid value for field limit: '+5'"),
        ('{"limit":"05"}', "invalid value for field limit: '05'"),
        ('{"limit":1e-999999999}', "invalid value for field limit: "),
        ('{"limit":"0.%s1e21"}' % ("0" * 20), "invalid value for field limit: "),
        ('{"limit":' + "[" * 900 + "]" * 900 + "}", "invalid value for field limit: a list"),
        ('{"key":5}', "invalid value for field key: 5"),
        ('{"key":"Z"}', "invalid value for field key: 'Z'"),
        ('{"key":"_+8="}', "invalid value for field key: '_+8='"),
        ('{"key":"é"}', "invalid value for field key: 'é'"),
        ('{"range_end":"","rangeEnd":""}', 'duplicate field "rangeEnd"'),
        ('{"key":tru', "Expecting value: line 1 column 8"),
        ('{"key":', "Expecting value: line 1 column 8"),
        ('{"key":"a\tb"}', "Invalid control character"),
    ],
)
def test_json_decoder_explains_invalid_input(text: str, expected: str) -> None:
    assert decode_error(text).startswith(expected)


def test_json_decoder_rejects_invalid_utf8() -> None:
    assert decode_error(b"\xff\xfe").startswith("Expecting value")
    for text in (b'{"key":"\xff"}', b'{"\xc3":""}', b'{"no_such":\n["a\\"\\\\", "\xc3\xa9\xc3"]}'):
        assert decode_error(text) == "invalid UTF-8 in string"


def test_json_decoder_limits_nesting_depth() -> None:
    """The response to the deepest accepted transaction must be encodable.

    A deeper transaction used to be applied without its client getting a response.
    """
    assert decode_error('{"no_such":' + "[" * 200_000) == "exceeded max depth"
    request = '{"success":[{"request_put":{}}]}'
    response = TxnResponse()
    response.responses.add().response_put.header.revision = 2
    for _ in range(48):
        request = f'{{"success":[{{"request_txn":{request}}}]}}'
        inner = response
        response = TxnResponse()
        response.responses.add().response_txn.CopyFrom(inner)
    assert decode_first_request(MESSAGES["TxnRequest"], request.encode())
    assert b'"revision":"2"' in to_json(MESSAGES["TxnResponse"], response.SerializeToString())
    with pytest.raises(BadJsonError, match="exceeded max depth"):
        decode_first_request(
            MESSAGES["TxnRequest"], f'{{"success":[{{"request_txn":{request}}}]}}'.encode()
        )


def test_json_decoder_enforces_oneof() -> None:
    text = b'{"create_request":{},"cancelRequest":{}}'
    with pytest.raises(BadJsonError) as caught:
        decode_first_request(MESSAGES["WatchRequest"], text)
    assert str(caught.value) == (
        '"cancelRequest": oneof etcdserverpb.WatchRequest.request_union is already set'
    )
    empty = WatchRequest.FromString(
        decode_first_request(MESSAGES["WatchRequest"], b'{"createRequest":{}}')
    )
    assert empty.WhichOneof("request_union") == "create_request"


def test_json_decoder_reads_concatenated_requests() -> None:
    read_all = RequestDecoder(RANGE, b' {"limit":1}{"limit":2}\n{"limit":3} {')
    assert [RangeRequest.FromString(next(read_all)).limit for _ in range(3)] == [1, 2, 3]
    with pytest.raises(BadJsonError):
        next(read_all)


keys = st.binary(max_size=8)
numbers = st.integers(-(2**63), 2**63 - 1)
ranges = st.builds(
    RangeRequest,
    key=keys,
    range_end=keys,
    limit=numbers,
    revision=numbers,
    sort_order=st.integers(0, 2),
    sort_target=st.integers(0, 4),
    serializable=st.booleans(),
)


@given(ranges, st.booleans())
def test_json_decoder_reads_protobuf_json_output(request: RangeRequest, own_names: bool) -> None:
    text = json_format.MessageToJson(request, preserving_proto_field_name=own_names)
    assert decode_range(text) == request


@pytest.mark.soak
@given(st.text(max_size=40) | st.text('{}[],:"\\truefalsn0e.-x \n', max_size=40))
def test_json_decoder_raises_only_bad_json_error(text: str) -> None:
    with suppress(BadJsonError):
        decode_first_request(RANGE, text.encode("utf-8", "surrogatepass"))


def test_json_encoder_uses_proto_names_string_integers_and_base64() -> None:
    response = TxnResponse(succeeded=True)
    response.header.cluster_id = 2**64 - 1
    found = response.responses.add().response_range
    found.kvs.add(key=b"\xff", value="é".encode(), lease=-5)
    written = json.loads(to_json(MESSAGES["TxnResponse"], response.SerializeToString()))
    assert written == {
        "header": {"cluster_id": "18446744073709551615"},
        "succeeded": True,
        "responses": [
            {
                "response_range": {
                    "kvs": [
                        {
                            "key": b64encode(b"\xff").decode(),
                            "value": b64encode("é".encode()).decode(),
                            "lease": "-5",
                        }
                    ]
                }
            }
        ],
    }


def test_json_decoder_rejects_too_many_values_before_parsing() -> None:
    """Parsing them would hold the GIL, and so block the event loop."""
    assert "more than 65536 values" in decode_error(' {"no_such":[' + "{}," * 1_000_000 + "{}]}")


def test_json_decoder_limits_values_per_request_not_per_stream() -> None:
    request = b'{"limit":1,"no_such":[' + b'",",' * 10_000 + b"0]}\n"
    requests = RequestDecoder(RANGE, request * 20 + b"{bad" + request * 20)
    assert [RangeRequest.FromString(next(requests)).limit for _ in range(20)] == [1] * 20
    with pytest.raises(BadJsonError, match="Expecting property name"):
        next(requests)


@given(st.lists(st.text(max_size=200), max_size=8))
def test_json_decoder_splits_requests_of_any_size_and_alphabet(paddings: list[str]) -> None:
    requests = [{"no_such": padding, "limit": number} for number, padding in enumerate(paddings)]
    body = "".join(json.dumps(each, ensure_ascii=False) for each in requests).encode()
    limits = [RangeRequest.FromString(each).limit for each in RequestDecoder(RANGE, body)]
    assert limits == [*range(len(paddings))]


@pytest.mark.parametrize(
    ("message", "field", "values"),
    [
        ("RangeRequest", "key", '"_/8=" "Zg=" "Zm9v!!!!" []'),
        ("RangeRequest", "limit", "true 9223372036854775808 -9223372036854775809"),
        ("RangeRequest", "sort_order", "true 2147483648 -2147483649"),
        ("RangeRequest", "serializable", '1 "true"'),
        ("RangeRequest", "no_such", "NaN Infinity"),
        ("MemberRemoveRequest", "ID", "-1 18446744073709551616"),
        ("AuthUserAddRequest", "name", r'1 1.5 "\ud800"'),
        ("MemberAddRequest", "peerURLs", '"url" {} [1]'),
    ],
)
def test_json_decoder_rejects_invalid_values(message: str, field: str, values: str) -> None:
    for value in values.split():
        with pytest.raises(BadJsonError):
            decode_first_request(MESSAGES[message], f'{{"{field}":{value}}}'.encode())


def test_json_decoder_skips_unknown_enum_names_in_a_list() -> None:
    text = b'{"create_request":{"filters":["NO_SUCH","NOPUT",1]}}'
    request = WatchRequest.FromString(decode_first_request(MESSAGES["WatchRequest"], text))
    assert request.create_request.filters == [0, 1]


@pytest.mark.parametrize(("max_txn_ops", "commas"), [(1, 65_536), (129, 66_048)])
def test_json_value_limit_rises_with_max_txn_ops(max_txn_ops: int, commas: int) -> None:
    text = b'{"no_such":[' + b'"",' * commas
    assert decode_first_request(RANGE, text + b"0]},", max_txn_ops) == b""
    with pytest.raises(JsonLimitError):
        decode_first_request(RANGE, text + b"0,0]}", max_txn_ops)


def test_partial_request_ends_with_its_last_bracket() -> None:
    request = PartialRequest(b'{"a":[1')
    assert [request.add_line(line) for line in (b'2,"]}"', b"]", b"}{")] == [False, False, True]
    assert request.text == b'{"a":[1\n2,"]}"\n]\n}{\n', "a line break separates two tokens"
