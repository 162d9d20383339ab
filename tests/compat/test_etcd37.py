"""Compares the features that etcd 3.5 lacks with etcd 3.7."""

import random
from collections.abc import Sequence
from typing import Any

import pytest
from google.protobuf.message import Message

from rusd.pb import auth_pb2 as auth
from rusd.pb import rpc_pb2 as rpc
from tests.conftest import StartMember
from tests.support.compat.etcd37 import Etcd37Client
from tests.support.compat.pair import assert_same
from tests.support.compat.side_by_side import REFERENCE_FLAGS

pytestmark = pytest.mark.timeout(900)  # the first run may have to build etcd


@pytest.fixture
def clients(
    etcd37_command: Sequence[str], subject_command: Sequence[str], start_member: StartMember
) -> list[Etcd37Client]:
    """Clients of a fresh etcd 3.7 and of a fresh server under test."""
    members = start_member(etcd37_command, *REFERENCE_FLAGS), start_member(subject_command)
    return [Etcd37Client(member.channel()) for member in members]


def assert_same_result(
    clients: list[Etcd37Client], method: str, request: Message, tokens: Any = ("", "")
) -> None:
    """Calls both servers, and asserts that the results are equal."""
    responses = [
        client.start_call(method, request, (("token", token),) if token else ())
        for client, token in zip(clients, tokens, strict=True)
    ]
    assert_same(*(response() for response in responses))


@pytest.mark.soak
def test_large_range_streams_match_etcd37(clients: list[Etcd37Client]) -> None:
    """The servers split their streams differently, but the merged responses are equal."""
    rng = random.Random(1)
    for _ in range(20):
        puts = [
            rpc.RequestOp(
                request_put=rpc.PutRequest(
                    key=b"%04d" % rng.randrange(5000),
                    value=bytes(rng.choice((0, 10, 100, 1000, 20_000))),
                )
            )
            for _ in range(60)
        ]
        unique = {put.request_put.key: put for put in puts}
        assert_same_result(clients, "Txn", rpc.TxnRequest(success=unique.values()))
    for _ in range(30):
        key = b"%04d" % rng.randrange(5000)
        end = b"%04d" % rng.randrange(5000)
        request = rpc.RangeRequest(
            key=key,
            range_end=rng.choice((end, b"\0")),
            limit=rng.choice((0, 0, 1, 9, 10, 11, 70, 500, 1500, -1)),
            revision=rng.choice((0, 0, 10, 19)),
            keys_only=rng.random() < 0.2,
        )
        assert_same_result(clients, "RangeStream", request)


def test_range_stream_permissions_match_etcd37(clients: list[Etcd37Client]) -> None:
    """Covers no token, an invalid token, a user with permission on one range, and root."""
    for client in clients:
        client.add_user("root")
        client.add_user("ann")
    grant = rpc.AuthRoleGrantPermissionRequest(
        name="ann", perm=auth.Permission(permType=auth.Permission.READ, key=b"a", range_end=b"c")
    )
    assert_same_result(clients, "RoleGrantPermission", grant)
    assert_same_result(clients, "Put", rpc.PutRequest(key=b"b"))
    assert_same_result(clients, "AuthEnable", rpc.AuthEnableRequest())
    users = [["", ""], ["wrong"] * 2]
    users += [[client.login(name, name)[1] for client in clients] for name in ("ann", "root")]
    requests = (
        rpc.RangeRequest(key=b"a", range_end=b"c"),
        rpc.RangeRequest(key=b"a", range_end=b"d"),
        rpc.RangeRequest(key=b"a", range_end=b"\0", serializable=True),
        rpc.RangeRequest(key=b"b", revision=99),
        rpc.RangeRequest(key=b"x", revision=99),
        rpc.RangeRequest(key=b"x", range_end=b"b"),
        rpc.RangeRequest(key=b"x", min_mod_revision=1),
        rpc.RangeRequest(),
    )
    for tokens in users:
        for request in requests:
            assert_same_result(clients, "RangeStream", request, tokens)
