"""The client API calls of `--join`, and their credentials."""

import asyncio
import ssl
from pathlib import Path
from typing import Any

import pytest

from rusd.client.errors import AUTH_NOT_ENABLED, NOT_FOR_LEARNER, StatusError
from rusd.client.options import Options
from rusd.config import ConfigError, load
from rusd.membership.join import JoinClient
from rusd.membership.probe import ProbeOutcome, ProbeResult
from rusd.membership.rules.actions import Join, Refuse, Wait
from rusd.node.environment import Environment
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.membership_pb2 import AddedKey
from rusd.pki.authority import CertificateAuthority
from tests.support.scripted_server import ScriptedServer
from tests.unit.membership.test_decision import (
    M3_ADDED,
    member,
    running_peer,
    unreachable_peer,
    url,
)

AT_LEARNER = StatusError("FAILED_PRECONDITION", NOT_FOR_LEARNER)
DENIED = StatusError("PERMISSION_DENIED", "denied")
UNHEALTHY = StatusError("UNAVAILABLE", "unhealthy")


async def join(server: ScriptedServer, **settings: Any) -> Join | Wait | Refuse:
    """Adds m3 to a cluster in which m2 is down, as is the URL of --join by now."""
    config = load([f"--join=http://down:1,{url(1)}"], {})._replace(**settings)
    environment = Environment(connect_client=lambda options: server.connect(options.endpoints[0]))
    via = running_peer(1, (member(4, 4, learner=True), *M3_ADDED[:2]))
    replies = [ProbeResult(("http://down:1",), ProbeOutcome.LISTED), via, unreachable_peer(2)]
    action = await JoinClient(config, environment, b"key").add_member(via, replies, (url(3),))
    assert not server.open_urls
    return action


@pytest.mark.parametrize(
    ("variables", "settings", "login"),
    [
        ({}, {"root_password": "r"}, ("root", "r")),
        ({"USER": "u:p:q"}, {"root_password": "r"}, ("u", "p:q")),
        ({"USER": "u", "PASSWORD": "p"}, {}, ("u", "p")),
    ],
)
async def test_join_logs_in_and_adds_a_learner_at_the_first_reachable_voter(
    monkeypatch: pytest.MonkeyPatch, variables: Any, settings: Any, login: tuple[str, str]
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(f"ETCDCTL_{name}", value)
    server = ScriptedServer({"MemberAdd": rpc.MemberAddResponse(members=M3_ADDED)})
    server.responses["Authenticate"] = rpc.AuthenticateResponse(token="t")
    assert isinstance(await join(server, **settings), Join)
    sent = rpc.AuthenticateRequest.FromString(server.calls["Authenticate"][1])
    assert (sent.name, sent.password) == login
    request = rpc.MemberAddRequest(peerURLs=[url(3)], isLearner=True).SerializeToString()
    metadata = {"token": "t", "rusd-joins": "true"}
    request += AddedKey(key={"public_key": b"key"}).SerializeToString()
    assert server.calls["MemberAdd"] == ("http://127.0.0.1:23001", request, metadata)
    server.responses["Authenticate"] = StatusError("FAILED_PRECONDITION", AUTH_NOT_ENABLED)
    assert isinstance(await join(server, **settings), Join)


@pytest.mark.parametrize(
    ("responses", "action", "reason"),
    [
        ({"MemberAdd": UNHEALTHY}, Wait, f"yet: unhealthy; {url(2)} does not respond: start it"),
        ({"MemberAdd": OSError("reset")}, Wait, ":23002: reset"),
        ({"MemberAdd": rpc.MemberAddResponse()}, Wait, "http://down:1: timeout"),
        ({"Members": DENIED}, Refuse, "denied. With authentication, joining needs the root role"),
        ({"Authenticate": AT_LEARNER, "Members": DENIED}, Wait, "not supported for learner"),
        ({"Authenticate": DENIED}, Refuse, "needs the root role"),
        ({"Members": StatusError("UNIMPLEMENTED", "")}, Refuse, "is etcd"),
        ({"Members": StatusError("UNIMPLEMENTED", ""), "Authenticate": DENIED}, Refuse, "is etcd"),
    ],
)
async def test_join_waits_only_if_a_retry_can_help(
    responses: Any, action: type, reason: str
) -> None:
    server = ScriptedServer(responses)
    result = await join(server, root_password="r")
    assert type(result) is action
    assert reason in str(result)
    assert ("MemberAdd" in server.calls) is ("MemberAdd" in responses)


async def test_member_with_a_pki_dir_sends_no_password_from_the_shell(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("ETCDCTL_USER", "root:of-another-cluster")
    added = rpc.MemberAddResponse(members=M3_ADDED)
    server = ScriptedServer({"MemberAdd": added, "Authenticate": DENIED})
    assert isinstance(await join(server, pki_dir="pki"), Join)
    assert "Authenticate" not in server.calls


@pytest.mark.parametrize("content", [b"user\n", b":password", b"\xff:"])
async def test_join_rejects_a_malformed_credentials_file(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "file").write_bytes(content)
    with pytest.raises(ConfigError, match="--join-credentials-file: "):
        await join(ScriptedServer({}), join_credentials_file=str(tmp_path / "file"))


async def test_join_prefers_the_client_ports_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    server = ScriptedServer({})
    used = []

    def connect(options: Options) -> Any:
        used.append((options.cacert, options.cert, options.key))
        return server.connect(options.endpoints[0])

    peer = load([], {})._replace(peer_trusted_ca_file="A", peer_cert_file="C", peer_key_file="K")
    for config in (peer, peer, peer._replace(trusted_ca_file="a", cert_file="c", key_file="k")):
        await JoinClient(config, Environment(connect_client=connect), b"key").list_members(
            "https://[::1]:1"
        )
        monkeypatch.setenv("ETCDCTL_CACERT", "variable")
    assert used == [("A", "C", "K"), ("variable", "C", "K"), ("a", "c", "k")]
    request = rpc.MemberListRequest(linearizable=True).SerializeToString()
    assert server.calls["MemberList"][:2] == ("https://[::1]:1", request)
    assert "Authenticate" not in server.calls


@pytest.mark.medium
@pytest.mark.parametrize("header", [b"X-Etcd-Cluster-ID", b"Server"])
async def test_join_recognizes_the_peer_port_of_etcd(tmp_path: Path, header: bytes) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET /members "):
            writer.write(b"HTTP/1.0 200 OK\r\n%s: 1\r\n\r\n" % header)
        await reader.read()
        writer.close()

    CertificateAuthority.create("untrusted").credential.write(tmp_path, "peer")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "peer.crt", tmp_path / "peer.key")
    grpc = ScriptedServer({"Members": UNHEALTHY})
    client = JoinClient(
        load([], {}), Environment(connect_client=lambda _: grpc.connect("")), b"key"
    )
    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        port = server.sockets[0].getsockname()[1]
        result = await client.list_members(f"https://127.0.0.1:{port}")
    if header == b"Server":
        assert (result.outcome, result.error) == (ProbeOutcome.UNREACHABLE, "unhealthy")
    else:
        assert (result.outcome, "is etcd" in result.error) == (ProbeOutcome.REJECTED, True)
