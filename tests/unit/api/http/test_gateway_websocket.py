"""The JSON gateway of a real member serves every kind of call over a WebSocket."""

import json
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from websockets.frames import CloseCode, Frame, Opcode

from tests.conftest import StartMember
from tests.support.compat.gateway import post
from tests.support.members import Member, wait_for
from tests.support.wire.harness import TIMEOUT_S, dial
from tests.support.wire.websocket import WebSocketClient, encode_frame, handshake


def connect(
    member: Member, path: str, headers: dict[str, str] | None = None
) -> closing[WebSocketClient]:
    return closing(WebSocketClient(dial(member.port), handshake(path, headers)))


def call(member: Member, path: str, request: object, headers: dict[str, str] | None = None) -> Any:
    """Makes a unary call over a WebSocket, and returns its response."""
    with connect(member, path, headers) as client:
        client.send(json.dumps(request).encode())
        response = client.read_json()
        assert client.read_close_code() == CloseCode.NORMAL_CLOSURE
        return response


@pytest.fixture
def watch(subject: Member) -> Iterator[WebSocketClient]:
    """A WebSocket with a watcher of the key "w"."""
    with connect(subject, "/v3/watch") as client:
        client.send(b'{"create_request":{"key":"dw=="}}')
        assert client.read_json()["result"]["created"]
        yield client


def test_websocket_unary_response_may_be_large(subject: Member) -> None:
    value = b64encode(bytes(700_000)).decode()
    for key in ("YTE=", "YTI="):
        assert "header" in call(subject, "/v3beta/kv/put?method=GET", {"key": key, "value": value})
    response = call(subject, "/v3/kv/range", {"key": "YQ==", "range_end": "Yg=="})
    assert [kv["value"] for kv in response["kvs"]] == [value, value]


@pytest.mark.parametrize(
    ("path", "body", "code"),
    [("/v3/none", {}, 5), ("/v3/kv/put", {}, 3), ("/v3/kv/put", [], 3), ("/v3/watch", [], 3)],
)
def test_websocket_error_is_a_message(subject: Member, path: str, body: object, code: int) -> None:
    assert call(subject, path, body)["code"] == code


def test_websocket_unary_request_may_span_messages(subject: Member) -> None:
    with connect(subject, "/v3/kv/range") as client:
        for line in (b"", b"{", b'"key":', b'"bm9uZQ=="', b"}"):
            client.send(line)
        assert "header" in client.read_json()


def test_websocket_message_may_end_one_request_and_begin_another(subject: Member) -> None:
    with connect(subject, "/v3/lease/keepalive") as client:
        client.send(rb'{"no_such":["{\"[",')
        client.send(rb'"{\\"],"ID":1001}{"ID":')
        assert client.read_json()["result"]["ID"] == "1001"
        client.send(b"1002}")
        assert client.read_json()["result"]["ID"] == "1002"


@pytest.mark.medium
@pytest.mark.parametrize("earlier_requests", [0, 1])
def test_websocket_does_not_reparse_an_unfinished_request(
    subject: Member, earlier_requests: int
) -> None:
    """Parsing it for each message would take many minutes."""
    lines = [b'{"no_such":[' + b"{}," * 40_000, *[b'"}]}",', b" "] * 5000, b'0],"ID":1001}']
    with connect(subject, "/v3/lease/keepalive") as client:
        for _ in range(earlier_requests):
            client.send(b"{}")
            client.read_json()
        client.socket.sendall(b"".join(map(encode_frame, lines)))
        assert client.read_json()["result"]["ID"] == "1001"


@pytest.mark.medium
def test_websocket_serves_a_burst_of_requests_in_order(subject: Member) -> None:
    with connect(subject, "/v3/lease/keepalive") as client:
        requests = [b'{"ID":%d}' % lease for lease in range(1000, 3000)]
        client.socket.sendall(b"".join(map(encode_frame, requests)))
        assert [int(client.read_json()["result"]["ID"]) for _ in requests] == [*range(1000, 3000)]


def test_websocket_snapshot_is_complete(subject: Member) -> None:
    with connect(subject, "/v3/maintenance/snapshot") as client:
        client.send(b"{}")
        while len(b64decode(client.read_json()["result"]["blob"])) != 32:  # the checksum
            pass
        assert client.read_close_code() == CloseCode.NORMAL_CLOSURE


def test_websocket_watch_survives_invalid_json(subject: Member, watch: WebSocketClient) -> None:
    watch.send(b"{bad")
    watch.send(b'{"cancel_request":{}}')
    watch.send(b"", Opcode.PING)
    assert watch.read_frame() == Frame(Opcode.PONG, b"")
    post(subject, "/v3/kv/put", '{"key":"dw=="}')
    assert watch.read_json()["result"]["events"]


def test_websocket_stream_fails_on_an_oversized_request(watch: WebSocketClient) -> None:
    watch.send(b'{"create_request":{"key":"%b"}}' % b64encode(bytes(2_200_000)))
    assert watch.read_json()["error"]["code"] == 8
    assert watch.read_close_code() == CloseCode.NORMAL_CLOSURE


def test_closing_a_websocket_cancels_its_waiting_lock(subject: Member) -> None:
    def lock_keys() -> str:
        return str(call(subject, "/v3/kv/range", {"key": "bA==", "range_end": "bQ=="})["count"])

    for lease in (1, 2):
        call(subject, "/v3/lease/grant", {"ID": lease, "TTL": 600})
    call(subject, "/v3/lock/lock", {"name": "bA==", "lease": 1})
    with connect(subject, "/v3/lock/lock") as client:
        client.send(b'{"name":"bA==","lease":2}')
        wait_for(lambda: lock_keys() == "2", TIMEOUT_S, "the waiter's key")
        client.send(b"ignored")
        client.send(b"", Opcode.PING)
        assert client.read_frame().opcode is Opcode.PONG
        client.send(b"", Opcode.CLOSE)
        wait_for(lambda: lock_keys() == "1", TIMEOUT_S, "the waiter to leave")


@pytest.mark.medium
def test_websocket_takes_tokens_and_ends_at_shutdown(
    start_member: StartMember, subject_command: tuple[str, ...]
) -> None:
    member = start_member(subject_command, "--bcrypt-cost=4")
    root = {"name": "root", "password": "r"}
    call(member, "/v3/auth/user/add", root)
    call(member, "/v3/auth/user/grant", {"user": "root", "role": "root"})
    call(member, "/v3/auth/enable", {})
    token = call(member, "/v3/auth/authenticate", root)["token"]
    assert call(member, "/v3/kv/put", {"key": "YQ=="})["code"] == 3
    for headers in (
        {"Authorization": token},
        {"Sec-WebSocket-Protocol": f"Bearer,{token}", "Authorization": "Basic proxy"},
        {"Cookie": f"csrf_token=x; token={token}; a=b", "Sec-WebSocket-Protocol": "Bearer, old"},
    ):
        assert "header" in call(member, "/v3/kv/put", {"key": "YQ=="}, headers)
    with connect(member, "/v3/watch", {"Authorization": token}) as client:
        client.send(b'{"create_request":{"key":"YQ=="}}')
        assert client.read_json()["result"]["created"]
        member.terminate()
        assert client.read_json()["error"]["code"] == 14
        assert client.read_close_code() == CloseCode.NORMAL_CLOSURE
