"""A stream whose token was issued by another member waits until this member has caught up."""

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from time import monotonic, time

import pytest

from rusd.api import errors
from rusd.api.method_permissions import Access
from rusd.auth.jwt_tokens import JwtTokens
from rusd.auth.simple_tokens import SimpleTokens, TokenRecord, secret_digest
from rusd.node.errors import ReadTimeoutError
from rusd.pb.rpc_pb2 import AuthUserGrantRoleRequest, RangeRequest, WatchRequest, WatchResponse
from rusd.statemachine.entry import RequestKind
from rusd.wire.service import RequestHeaders, StreamHandler, StreamMethod
from tests.support.api.fakes import RecordedStream
from tests.support.api.interceptor_harness import HEALTH_WATCH, SNAPSHOT, WATCH, InterceptorHarness
from tests.support.declared_rpcs import RPCS
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster
from tests.support.inprocess_member import ResponseRecorder, RunningMember, running, until
from tests.support.users import AuthUsers

_CREATE_WATCH_REQUEST = WatchRequest(create_request={"key": b"a"}).SerializeToString()


def _open(member: RunningMember, path: str, token: bytes) -> tuple[RecordedStream, StreamHandler]:
    (method,) = [each for each in member.services.intercepted_methods() if each.path == path]
    assert isinstance(method, StreamMethod)
    client = RecordedStream({b"token": token})
    return client, method.open(client.stream)


def _use_simple_tokens(member: RunningMember) -> None:
    replica = member.replica
    authority = member.applier.auth_applier
    authority.activate_tokens(
        SimpleTokens(authority.store, lambda: replica.applied_index, monotonic)
    )


@asynccontextmanager
async def _cluster_with_lagging_member(
    directory: Path, *, jwt: bool = False, auth_applied: bool = True
) -> AsyncIterator[tuple[InProcessCluster, bytes]]:
    """Yields a cluster, and the token of a new root user whose entries member 3 has not
    received.
    """
    async with inprocess_cluster(directory) as cluster:
        users = AuthUsers(cluster[1])
        await users.set_up()
        if not auth_applied:
            await users.disable()
        await cluster.wait_until_synced()
        cluster.isolate(3)
        if not auth_applied:
            await users.enable()
        await users.add("new")
        await users.request(
            "root", RequestKind.USER_GRANT_ROLE, AuthUserGrantRoleRequest(user="new", role="root")
        )
        authority = cluster[3].applier.auth_applier
        if jwt:
            key = directory / "key"
            key.write_text(secrets.token_hex())
            authority.activate_tokens(
                JwtTokens({"sign-method": "HS256", "priv-key": str(key)}, time)
            )
            token = authority.tokens.sign(users.store.identity("new"))
        else:
            index = cluster[1].replica.applied_index
            _use_simple_tokens(cluster[3])
            authority.tokens.add(TokenRecord("new", secret_digest("secret"), b""), index)
            token = f"secret.{index}"
        try:
            yield cluster, token.encode()
        finally:
            cluster.heal()


@pytest.mark.parametrize("auth_applied", [True, False])
@pytest.mark.parametrize("jwt", [False, True], ids=["simple", "jwt"])
@pytest.mark.medium
async def test_stream_waits_until_its_token_is_applied(
    tmp_path: Path, jwt: bool, auth_applied: bool
) -> None:
    async with _cluster_with_lagging_member(tmp_path, jwt=jwt, auth_applied=auth_applied) as (
        cluster,
        token,
    ):
        watch, handler = _open(cluster[3], WATCH, token)
        handler.message(_CREATE_WATCH_REQUEST)
        harness = InterceptorHarness(cluster[3])
        snapshot, _handler = harness.open(SNAPSHOT, {b"token": token})
        assert (
            watch.sent,
            watch.final_statuses,
            snapshot.final_statuses,
            harness.opened_handlers,
        ) == ([], [], [], [])

        cluster.heal()

        def caught_up() -> bool:
            cluster[1].tick()
            return bool(watch.sent and harness.opened_handlers)

        await until(caught_up, "the streams are opened")
        response = WatchResponse.FromString(watch.sent[0])
        assert response.created
        assert not response.canceled, response.cancel_reason
        assert (watch.final_statuses, snapshot.final_statuses) == ([], [])


@pytest.mark.medium
async def test_any_number_of_streams_wait_with_bounded_messages(tmp_path: Path) -> None:
    retry = [errors.TIMEOUT_WAIT_APPLIED_INDEX]
    async with _cluster_with_lagging_member(tmp_path) as (cluster, token):
        harness = InterceptorHarness(cluster[3])
        metadata = {b"token": token}
        streams = [harness.open(WATCH, metadata) for _ in range(1100)]
        (flooding, handler), (timed_out, _) = streams[0], streams[-1]
        for _ in range(4000):
            handler.message(b"")
        assert (flooding.final_statuses, timed_out.final_statuses) == (retry, [])

        cluster[3].consensus.read_index.fail_all(ReadTimeoutError)
        await until(lambda: timed_out.final_statuses, "the wait fails")
        assert timed_out.final_statuses == retry

        stopped, _ = harness.open(WATCH, metadata)
        harness.interceptor.stop()
        assert (stopped.final_statuses, harness.opened_handlers) == ([errors.STOPPED], [])
        harness.open(HEALTH_WATCH, metadata)
        assert harness.opened_handlers, "a public method does not wait for its token"
        lock = "/v3lockpb.Lock/Lock"
        status = harness.authenticator.check_stream(lock, stopped.stream, caught_up=False)
        assert status is None, "the calls that it makes wait for the token"


@pytest.mark.parametrize("ahead", [1, 10**9])
async def test_forged_token_with_a_future_index_opens_no_stream(tmp_path: Path, ahead: int) -> None:
    async with running(tmp_path) as member:
        await AuthUsers(member).set_up()
        _use_simple_tokens(member)
        token = b"forged.%d" % (member.replica.applied_index + ahead)
        streams = [each.path for each in member.services.methods if isinstance(each, StreamMethod)]
        assert SNAPSHOT in streams
        for path in streams:
            if RPCS[path].access not in (Access.PUBLIC, Access.PER_REQUEST):
                client, _handler = _open(member, path, token)
                await until(lambda client=client: client.final_statuses or client.sent, path)
                assert not client.sent
                assert client.final_statuses[0] is not None
                assert client.final_statuses[0].message == errors.INVALID_AUTH_TOKEN.message
        watch, handler = _open(member, WATCH, token)
        handler.message(_CREATE_WATCH_REQUEST)
        (response,) = await watch.messages(1)
        assert WatchResponse.FromString(response).canceled


@pytest.mark.medium
async def test_serializable_reads_wait_for_their_token_or_time_out(tmp_path: Path) -> None:
    async with _cluster_with_lagging_member(tmp_path) as (cluster, token):
        client = ResponseRecorder()

        def read(tag: int, range_end: bytes) -> None:
            request = RangeRequest(key=b"a", range_end=range_end, serializable=True)
            head = RequestHeaders(b"", {b"token": token})
            cluster[3].services.kv.range([(client, tag, head, request.SerializeToString())])

        read(1, b"")
        read(2, b"b")
        cluster[3].consensus.read_index.fail_all(ReadTimeoutError)
        assert [await client.wait_response(tag) for tag in (1, 2)] == [errors.TIMEOUT] * 2
        cluster.heal()
        read(3, b"b")
        await cluster.wait_until_synced()
        assert isinstance(await client.wait_response(3), bytes)
