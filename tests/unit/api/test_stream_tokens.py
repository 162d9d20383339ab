"""A stream whose token was issued by another member waits until this member has caught up."""

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from time import monotonic, time

import pytest

from rusd.api import errors, interceptors
from rusd.api.method_permissions import AccessLevel, access_level_of
from rusd.auth.jwt_tokens import JwtTokens
from rusd.auth.simple_tokens import SimpleTokens, TokenRecord, secret_digest
from rusd.node.errors import ReadTimeoutError
from rusd.pb.rpc_pb2 import AuthUserGrantRoleRequest, WatchRequest, WatchResponse
from rusd.statemachine.entry import RequestKind
from rusd.wire.service import StreamHandler, StreamMethod
from tests.unit.api.fakes import RecordedStream
from tests.unit.api.interceptor_harness import SNAPSHOT, WATCH, Gated
from tests.unit.running import Running, running, until
from tests.unit.trio import Trio, three
from tests.unit.users import Users

_CREATE = WatchRequest(create_request={"key": b"a"}).SerializeToString()


def _open(member: Running, path: str, token: bytes) -> tuple[RecordedStream, StreamHandler]:
    (method,) = [each for each in member.services.guarded_methods() if each.path == path]
    assert isinstance(method, StreamMethod)
    client = RecordedStream({b"token": token})
    return client, method.open(client.stream)


def _use_simple_tokens(member: Running) -> None:
    replica, authority = member.replica, member.applier.auth_applier
    authority.activate_tokens(
        SimpleTokens(authority.store, lambda: replica.applied_index, monotonic)
    )


@asynccontextmanager
async def _lagging(
    directory: Path, *, jwt: bool = False, auth_applied: bool = True
) -> AsyncIterator[tuple[Trio, bytes]]:
    """Yields a cluster, and the token of a new root user whose entries member 3 has not
    received.
    """
    async with three(directory) as trio:
        users = Users(trio[1])
        await users.set_up()
        if not auth_applied:
            await users.disable()
        await trio.level()
        trio.cut_off(3)
        if not auth_applied:
            await users.enable()
        await users.add("new")
        await users.ask(
            "root", RequestKind.USER_GRANT_ROLE, AuthUserGrantRoleRequest(user="new", role="root")
        )
        authority = trio[3].applier.auth_applier
        if jwt:
            key = directory / "key"
            key.write_text(secrets.token_hex())
            authority.activate_tokens(
                JwtTokens({"sign-method": "HS256", "priv-key": str(key)}, time)
            )
            token = authority.tokens.sign(users.store.identity("new"))
        else:
            index = trio[1].replica.applied_index
            _use_simple_tokens(trio[3])
            authority.tokens.add(TokenRecord("new", secret_digest("secret"), b""), index)
            token = f"secret.{index}"
        try:
            yield trio, token.encode()
        finally:
            trio.heal()


@pytest.mark.parametrize("auth_applied", [True, False])
@pytest.mark.parametrize("jwt", [False, True], ids=["simple", "jwt"])
async def test_stream_waits_until_its_token_is_applied(
    tmp_path: Path, jwt: bool, auth_applied: bool
) -> None:
    async with _lagging(tmp_path, jwt=jwt, auth_applied=auth_applied) as (trio, token):
        watch, handler = _open(trio[3], WATCH, token)
        handler.message(_CREATE)
        gated = Gated(trio[3])
        snapshot, _handler = gated.open(SNAPSHOT, {b"token": token})
        assert (watch.sent, watch.ended, snapshot.ended, gated.opened) == ([], [], [], [])

        trio.heal()

        def caught_up() -> bool:
            trio[1].tick()
            return bool(watch.sent and gated.opened)

        await until(caught_up, "the streams are opened")
        response = WatchResponse.FromString(watch.sent[0])
        assert response.created
        assert not response.canceled, response.cancel_reason
        assert (watch.ended, snapshot.ended) == ([], [])


async def test_waiting_streams_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interceptors, "_MAX_CATCHING_UP_STREAMS", 3)
    retry = [errors.TIMEOUT_WAIT_APPLIED_INDEX]
    async with _lagging(tmp_path) as (trio, token):
        gated, metadata = Gated(trio[3]), {b"token": token}
        (flooding, handler), (timed_out, _), (_, _), (surplus, _) = (
            gated.open(WATCH, metadata) for _ in range(4)
        )
        assert (flooding.ended, surplus.ended) == ([], retry)
        for _ in range(4000):
            handler.message(b"")
        assert (flooding.ended, timed_out.ended) == (retry, [])

        trio[3].reads.fail_all(ReadTimeoutError)
        await until(lambda: timed_out.ended, "the wait fails")
        assert timed_out.ended == retry

        stopped, _ = gated.open(WATCH, metadata)
        gated.gate.stop()
        assert (stopped.ended, gated.opened) == ([errors.STOPPED], [])


@pytest.mark.parametrize("ahead", [1, 10**9])
async def test_forged_token_with_a_future_index_opens_no_stream(tmp_path: Path, ahead: int) -> None:
    async with running(tmp_path) as member:
        await Users(member).set_up()
        _use_simple_tokens(member)
        token = b"forged.%d" % (member.replica.applied_index + ahead)
        streams = [each.path for each in member.services.methods if isinstance(each, StreamMethod)]
        assert SNAPSHOT in streams
        for path in streams:
            if access_level_of(path) not in (AccessLevel.PUBLIC, AccessLevel.PER_REQUEST):
                client, _handler = _open(member, path, token)
                await until(lambda client=client: client.ended or client.sent, path)
                assert not client.sent
                assert client.ended[0] is not None
                assert client.ended[0].message == errors.INVALID_AUTH_TOKEN.message
        watch, handler = _open(member, WATCH, token)
        handler.message(_CREATE)
        (response,) = await watch.messages(1)
        assert WatchResponse.FromString(response).canceled
