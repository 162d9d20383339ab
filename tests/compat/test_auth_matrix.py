"""Checks the auth matrix: every method and kind of caller, against both rusd and etcd."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import Message

from cluster.tls.directory import write_certificates
from rusd.pb import auth_pb2 as auth
from rusd.pb import rpc_pb2 as rpc
from tests.support.certificates import Certificates
from tests.support.compat.auth_matrix import AUTH_MATRIX, CALLERS, OK, AuthMatrixRow, SetupCall
from tests.support.compat.client import RESPONSE_TIMEOUT_S, CompatClient, Metadata
from tests.support.members import Member, free_ports
from tests.support.methods import METHODS

pytestmark = pytest.mark.quick

_ETCD_SERVICE_PREFIXES = "/etcdserverpb.", "/v3lockpb.", "/v3electionpb."
LONG_TOKEN_TTL_S = 300
SHORT_TOKEN_TTL_S = 1
"""The token TTL of the servers that only the caller with an expired token uses."""
EXPIRY_MARGIN_S = 4
"""Extra wait for a token to expire, because etcd removes expired tokens only once a second."""


@dataclass
class AuthServer:
    """A server with the users, permissions and leases that the auth matrix assumes."""

    member: Member
    plain_channel: grpc.Channel
    tls_channel: grpc.Channel
    first_token: str = ""
    """A token that `prepare` issues for `user`, and that is left to expire."""

    def prepare(self) -> None:
        """Creates the users, keys and leases, and enables authentication."""
        grants = (("own", b"k", b"l"), ("others", b"x", b"y"))
        for name, role in (("root", "root"), ("user", "own"), ("other_user", "others")):
            self.call_all(
                ("UserAdd", rpc.AuthUserAddRequest(name=name, password=f"password of {name}")),
                ("RoleAdd", rpc.AuthRoleAddRequest(name=role)),
                ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=role)),
            )
        for role, key, end in grants:
            permission = auth.Permission(permType=auth.Permission.READWRITE, key=key, range_end=end)
            grant = rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)
            self.call_all(("RoleGrantPermission", grant))
        self.call_all(
            ("Put", rpc.PutRequest(key=b"k1")),
            ("Put", rpc.PutRequest(key=b"z")),
            ("LeaseGrant", rpc.LeaseGrantRequest(ID=10, TTL=9000)),
            ("LeaseGrant", rpc.LeaseGrantRequest(ID=11, TTL=9000)),
            ("Put", rpc.PutRequest(key=b"k-leased", lease=11)),
            ("AuthEnable", rpc.AuthEnableRequest()),
        )
        self.first_token = self.token("user")

    def call_all(self, *steps: SetupCall, metadata: Metadata = ()) -> None:
        """Makes calls, and asserts that they succeed."""
        client = CompatClient(self.plain_channel)
        for method, request in steps:
            response = client.call(method, request, metadata)
            assert response.code == "OK", (method, response)

    def call_as_root(self, steps: Sequence[SetupCall]) -> None:
        """Makes calls as root. Errors are ignored, since a call may have nothing to change."""
        client = CompatClient(self.plain_channel)
        for method, request in steps:
            client.call(method, request, self.metadata("root"))

    def token(self, user: str) -> str:
        """Returns a new token for `user`, or "" while auth is disabled."""
        response, token = CompatClient(self.plain_channel).login(user, f"password of {user}")
        assert token or "not enabled" in response.details, response
        return token

    def metadata(self, caller: str) -> Metadata:
        """Returns the gRPC metadata that `caller` sends."""
        match caller:
            case "anonymous" | "certificate":
                return ()
            case "bad_token":
                return (("token", "x.y"),)
            case "expired_token":
                return (("token", self.first_token),)
            case _:
                token = self.token(caller)
                return (("token", token),) if token else ()

    def outcome(self, row: AuthMatrixRow, caller: str) -> str:
        """Sends a row's request as `caller`, and returns the result in the matrix's format."""
        if caller == "expired_token":  # needs no setup, for which root's token would be too brief
            return _call_outcome(self.plain_channel, row.path, row.request, self.metadata(caller))
        self.call_as_root(row.before)
        channel = self.tls_channel if caller == "certificate" else self.plain_channel
        try:
            return _call_outcome(channel, row.path, row.request, self.metadata(caller))
        finally:
            self.call_as_root(row.after)


def _call_outcome(channel: grpc.Channel, path: str, request: Message, metadata: Metadata) -> str:
    method = METHODS[path]
    sent = iter([request]) if method.streams_requests else request
    try:
        response = method.bind(channel)(sent, timeout=RESPONSE_TIMEOUT_S, metadata=metadata)
        if method.streams_responses:
            stream = response
            response = next(response)
            stream.cancel()
    except StopIteration:
        return "END"
    except grpc.RpcError as error:
        return f"{error.code().name} {error.details()}"
    if isinstance(response, rpc.WatchResponse) and response.canceled:
        return _watch_rejection(response)
    return OK


def _watch_rejection(response: rpc.WatchResponse) -> str:
    """Returns the status in a rejected watch's cancel reason. The stream itself stays open."""
    assert response.created, response
    assert response.watch_id == -1, response
    matched = re.fullmatch(r"rpc error: code = (\w+) desc = (.*)", response.cancel_reason)
    assert matched is not None, response
    code = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", matched[1]).upper()
    return f"{code} {matched[2]}"


def _start_auth_server(
    command: Sequence[str],
    directory: Path,
    token_ttl_s: int,
    certificates: Certificates,
    stack: ExitStack,
) -> AuthServer:
    """Starts and prepares a server with both a TLS and a plaintext client URL."""
    member = Member(command, directory)
    port = free_ports(1)[0]
    member.flags = (
        *("--listen-client-urls", f"{member.client_url},https://127.0.0.1:{port}"),
        *certificates.key_pair_flags("server"),
        *("--trusted-ca-file", certificates["ca.crt"]),
        *("--client-cert-auth", "--bcrypt-cost", "4", "--auth-token-ttl", str(token_ttl_s)),
    )
    stack.callback(member.close)
    member.start()
    secure = grpc.secure_channel(
        f"127.0.0.1:{port}",
        certificates.grpc_credentials(),
        options=[("grpc.enable_http_proxy", 0)],
    )
    server = AuthServer(
        member,
        stack.enter_context(member.channel()),
        stack.enter_context(secure),
    )
    server.prepare()
    return server


ServerByCaller = dict[str, AuthServer]


@pytest.fixture(scope="module")
def auth_servers(
    etcd_command: Sequence[str],
    subject_command: Sequence[str],
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[list[ServerByCaller]]:
    """The server that each caller uses: first for etcd, then for the program under test.

    The expired token has servers of its own, so that no valid token races a short TTL.
    """
    directory = tmp_path_factory.mktemp("matrix")
    write_certificates(directory / "certificates", users=("user",))
    certificates = Certificates(directory / "certificates", default_client="user-user")
    with ExitStack() as stack:

        def start_both(ttl_s: int) -> list[AuthServer]:
            return [
                _start_auth_server(
                    command, directory / f"{name}-{ttl_s}", ttl_s, certificates, stack
                )
                for name, command in (("etcd", etcd_command), ("subject", subject_command))
            ]

        short_ttl_servers = start_both(SHORT_TOKEN_TTL_S)
        expired_at = time.monotonic() + SHORT_TOKEN_TTL_S + EXPIRY_MARGIN_S
        long_ttl_servers = start_both(LONG_TOKEN_TTL_S)
        # The sleep is unavoidable: using a token to check whether it has expired would renew it.
        time.sleep(max(0.0, expired_at - time.monotonic()))
        yield [
            dict.fromkeys(CALLERS, long_ttl) | {"expired_token": short_ttl}
            for long_ttl, short_ttl in zip(long_ttl_servers, short_ttl_servers, strict=True)
        ]


@pytest.mark.medium
def test_auth_matrix_covers_every_etcd_method() -> None:
    assert {row.path for row in AUTH_MATRIX} == {
        each for each in METHODS if each.startswith(_ETCD_SERVICE_PREFIXES)
    }


@pytest.mark.parametrize("row", AUTH_MATRIX, ids=str)
def test_each_caller_gets_result_in_auth_matrix(
    row: AuthMatrixRow, auth_servers: list[ServerByCaller]
) -> None:
    reference, subject = auth_servers
    actual = {caller: subject[caller].outcome(row, caller) for caller in CALLERS}
    assert actual == {caller: row.expected(caller) for caller in CALLERS}
    if row.in_etcd:
        actual = {caller: reference[caller].outcome(row, caller) for caller in CALLERS}
        assert actual == {caller: row.expected_from_etcd(caller) for caller in CALLERS}
