"""Authentication of calls by token and certificate, and the access levels of methods."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from rusd.api import authenticator, errors
from rusd.api.method_permissions import ACCESS_LEVELS, AccessLevel
from rusd.auth.simple_tokens import SimpleTokens, TokenRecord, secret_digest
from rusd.auth.store import AuthIdentity
from rusd.pb.rpc_pb2 import PutRequest
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Status
from rusd.wire.service import (
    RequestHeaders,
)
from tests.methods import METHODS
from tests.unit.api.interceptor_harness import (
    AUTHENTICATE,
    DEFRAGMENT,
    PUT,
    SECRET,
    SERVED,
    SNAPSHOT,
    STATUS,
    Gated,
)
from tests.unit.running import Clock, Recorder, Running, running, until
from tests.unit.users import READ, Users

TTL = 300.0


class Scene(Gated):
    """A member with users who can log in."""

    def __init__(self, member: Running) -> None:
        super().__init__(member)
        self.member, self.users, self.clock = member, Users(member), Clock()
        replica, authority = member.replica, member.applier.auth_applier
        self.tokens = SimpleTokens(authority.store, lambda: replica.applied_index, self.clock, TTL)
        authority.activate_tokens(self.tokens)

    def log_in(self, user: str, letters: str = "letters") -> bytes:
        """Registers a simple token for a user, and returns it."""
        index = self.member.replica.applied_index
        self.tokens.add(TokenRecord(user, secret_digest(letters), b""), index)
        return f"{letters}.{index}".encode()

    async def ask(
        self, path: str, metadata: dict[bytes, bytes], name: str | None = None
    ) -> bytes | Status:
        (answer,) = await self.call(path, b"", metadata, name=name)
        found: bytes | Status = answer
        return found


@asynccontextmanager
async def gated(directory: Path) -> AsyncIterator[Scene]:
    async with running(directory) as member:
        scene = Scene(member)
        await scene.users.set_up()
        yield scene


async def test_a_token_tells_who_calls_in_either_header(tmp_path: Path) -> None:
    async with gated(tmp_path) as scene:
        token, other = scene.log_in("both"), scene.log_in("reader", "others")
        bad = errors.INVALID_AUTH_TOKEN
        for metadata, expected in (
            ({b"token": token}, b"both"),
            ({b"authorization": token}, b"both"),
            ({b"authorization": b"Bearer " + token}, b"both"),
            ({b"token": b"Bearer " + token}, b"both"),
            ({b"token": other, b"authorization": token}, b"reader"),
            ({b"token": b"no", b"authorization": token}, bad),
            ({b"token": b""}, bad),
            ({b"token": b" " + token}, bad),
            ({b"token": token[:-1]}, bad),
            ({b"token": b"\xff\xfe"}, bad),
            ({b"token": b"letters"}, bad),
            ({}, SERVED),
        ):
            assert await scene.ask(PUT, metadata) == expected, metadata
        assert await scene.ask(AUTHENTICATE, {b"token": b"no"}) == SERVED, (
            "a login ignores an invalid token"
        )


async def test_a_certificate_tells_who_calls_where_no_token_does(tmp_path: Path) -> None:
    async with gated(tmp_path) as scene:
        token = scene.log_in("both")
        assert await scene.ask(PUT, {}, "writer") == b"writer"
        assert await scene.ask(PUT, {b"token": token}, "writer") == b"both"
        assert await scene.ask(PUT, {b"token": b"no"}, "writer") == errors.INVALID_AUTH_TOKEN
        assert await scene.ask(PUT, {}, "") == SERVED
        gateway = {b"grpcgateway-accept": b"*/*"}
        assert await scene.ask(PUT, gateway, "root") == SERVED, "a gateway's certificate is ignored"
        assert await scene.ask(DEFRAGMENT, {}, "root") == b"root"
        assert await scene.ask(DEFRAGMENT, {}, "unknown") == errors.PERMISSION_DENIED


async def test_nothing_is_asked_while_auth_is_off(tmp_path: Path) -> None:
    async with gated(tmp_path) as scene:
        assert scene.turn.gate is not None
        await scene.users.disable()
        assert scene.turn.gate is None, "calls bypass the interceptor"
        for path in (PUT, STATUS, DEFRAGMENT, SECRET):
            assert await scene.ask(path, {b"token": b"no"}, "root") == SERVED
        assert scene.open(SNAPSHOT, {b"token": b"no"})[0].ended == []
        await scene.users.enable()
        assert scene.turn.gate is not None
        assert await scene.ask(DEFRAGMENT, {}) == errors.USER_EMPTY


async def test_a_token_counts_until_it_has_expired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(authenticator, "monotonic", lambda: now)

    async with gated(tmp_path) as scene:
        metadata = {b"token": scene.log_in("both")}
        assert await scene.ask(PUT, metadata) == b"both"
        for _ in range(3):
            scene.clock.now += TTL - 1
            now += TTL - 1
            assert await scene.ask(PUT, metadata) == b"both", "each use extends the TTL"
        scene.clock.now += TTL
        now += TTL
        assert await scene.ask(PUT, metadata) == errors.INVALID_AUTH_TOKEN


async def test_a_token_that_is_taken_back_is_so_at_once(tmp_path: Path) -> None:
    async with gated(tmp_path) as scene:
        metadata = {b"token": scene.log_in("both")}
        assert await scene.ask(PUT, metadata) == b"both"
        await scene.users.delete("both")
        assert await scene.ask(PUT, metadata) == errors.INVALID_AUTH_TOKEN
        metadata = {b"token": scene.log_in("reader")}
        assert await scene.ask(PUT, metadata) == b"reader"
        await scene.users.disable()
        await scene.users.enable()
        assert await scene.ask(PUT, metadata) == errors.INVALID_AUTH_TOKEN


async def test_an_identity_is_as_of_the_revision_of_now(tmp_path: Path) -> None:
    async with gated(tmp_path) as scene:
        token = {b"token": scene.log_in("both")}
        head = RequestHeaders(b"", token)
        of = scene.identities.identify_call
        store = scene.users.store
        assert of(Recorder(), head) == AuthIdentity("both", store.revision)
        await scene.users.grant("reader", READ, b"x")
        assert of(Recorder(), head) == AuthIdentity("both", store.revision)


async def test_a_call_waits_for_a_token_that_another_member_has_just_given(tmp_path: Path) -> None:
    async with gated(tmp_path) as scene:
        index = scene.member.replica.applied_index + 2
        token = {b"token": f"letters.{index}".encode()}
        waiting = [scene.start(PUT, b"", token) for _ in range(3)]
        other = scene.start(PUT, b"", {b"token": f"unheard.{index}".encode()})
        await asyncio.sleep(0)
        assert not waiting[0].answers
        scene.tokens.add(TokenRecord("both", secret_digest("letters"), b""), index)
        while scene.member.replica.applied_index < index:
            await scene.users.ask("root", RequestKind.PUT, PutRequest(key=b"k"))
        for each in waiting:
            assert await each.answer(0) == b"both"
        assert await other.answer(0) == errors.INVALID_AUTH_TOKEN


async def test_a_call_waits_for_no_token_for_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authenticator, "_TOKEN_WAIT_TIMEOUT_S", 0.05)
    monkeypatch.setattr(authenticator, "_MAX_PARKED_CALLS", 2)

    async with gated(tmp_path) as scene:
        ahead = scene.member.replica.applied_index + 1000
        token = {b"token": f"letters.{ahead}".encode()}
        calls = [scene.start(PUT, b"", token) for _ in range(5)]
        far = scene.start(PUT, b"", {b"token": b"letters.99999999"})
        await until(lambda: far.answers, "an implausible index is rejected immediately")
        assert [bool(each.answers) for each in calls] == [False, False, True, True, True]
        for each in (*calls, far):
            assert await each.answer(0) == errors.INVALID_AUTH_TOKEN


def test_the_table_has_every_method() -> None:
    """A forgotten or misspelled method would silently require root."""
    assert set(ACCESS_LEVELS) == set(METHODS)


def test_only_what_asks_for_nothing_of_etcds_own_methods_is_a_login() -> None:
    open_to_all = {path for path, need in ACCESS_LEVELS.items() if need is AccessLevel.PUBLIC}
    assert {path for path in open_to_all if "etcdserverpb" in path} == {AUTHENTICATE}
