"""The JSON gateway's WebSocket behaves like etcd's, with TLS and a token."""

import json
import ssl
from contextlib import AbstractContextManager, closing
from pathlib import Path
from typing import Any

from websockets.sync.client import ClientConnection, connect
from websockets.typing import Subprotocol

from tests.support.certificates import Certificates
from tests.support.compat.gateway import TIMEOUT_S, http_request, normalize_json
from tests.support.members import Member, free_ports
from tests.support.wire.harness import dial


def test_websocket_streams_match_etcd(
    tmp_path: Path, etcd37_command: tuple[str, ...], subject_command: tuple[str, ...]
) -> None:
    certificates = Certificates.generate(tmp_path / "tls")
    seen = []
    for number, command in enumerate((etcd37_command, subject_command)):
        context = ssl.create_default_context(cafile=certificates["ca.crt"])
        if command is etcd37_command:
            # The client reads and writes on two threads. With etcd and TLS 1.3, about 1 % of its
            # connections hang on a busy machine, probably when a session ticket meets a write.
            context.maximum_version = ssl.TLSVersion.TLSv1_2
        plain, secure = free_ports(2)
        flags = (
            f"--listen-client-http-urls=http://127.0.0.1:{plain},https://127.0.0.1:{secure}",
            f"--cert-file={certificates['server.crt']}",
            f"--key-file={certificates['server.key']}",
            "--bcrypt-cost=4",
        )
        with closing(Member(command, tmp_path / str(number), flags)) as member:
            member.launch()
            member.wait_ready(healthy=False)  # the client URL has no /health
            seen.append(normalize_json(_run_streams(member, plain, secure, context)))
    assert seen[0] == seen[1]


def _run_streams(member: Member, plain: int, secure: int, context: ssl.SSLContext) -> list[object]:
    """Returns the messages of watches, a keep-alive stream and an unknown path."""
    token = ""
    seen: list[object] = []

    def call(path: str, body: str) -> Any:
        headers = {"Authorization": token} if token else {}
        status, _, _, data = http_request(member, "POST", f"/v3/{path}", body, headers, plain)
        assert status == 200, data
        return json.loads(data)

    def open_socket(path: str, **options: Any) -> AbstractContextManager[ClientConnection]:
        uri = f"wss://127.0.0.1:{secure}/v3/{path}"
        opened: AbstractContextManager[ClientConnection]
        opened = connect(uri, sock=dial(secure), ssl=context, **options)
        return opened

    def read(websocket: ClientConnection, count: int = 1) -> None:
        for _ in range(count):
            message = websocket.recv(TIMEOUT_S)
            seen.append([type(message), message[-1], json.loads(message)])

    call("auth/user/add", '{"name":"root","password":"r"}')
    call("auth/user/grant", '{"user":"root","role":"root"}')
    call("auth/enable", "{}")
    token = call("auth/authenticate", '{"name":"root","password":"r"}')["token"]
    call("lease/grant", '{"ID":7,"TTL":600}')
    cookie = {"Cookie": f"token={token}"}

    with open_socket("watch", subprotocols=[Subprotocol("Bearer"), token]) as websocket:
        seen.append(websocket.subprotocol)
        websocket.send(['{"create_request":{"ke', 'y":"YQ=="}}'])  # two fragments
        read(websocket)
        call("kv/put", json.dumps({"key": "YQ==", "value": "A" * 400_000}))
        read(websocket)
        assert websocket.ping().wait(TIMEOUT_S)
        websocket.send(b'{"progress_request":{}}')  # a binary frame
        read(websocket)
        websocket.send('{"cancel_request":')
        websocket.send('{"watch_id":0}}')
        read(websocket)
    seen.append(websocket.close_code)

    with open_socket("lease/keepalive?method=GET", additional_headers=cookie) as websocket:
        websocket.send('{"ID":7}{"ID":7}')
        websocket.send('{"ID":7}')
        read(websocket, 3)

    with open_socket("watch") as websocket:
        websocket.send('{"create_request":{"key":"YQ=="}}')  # without a token
        read(websocket)

    with open_socket("none") as websocket:
        read(websocket)
    return seen
