"""Reads, watches and leases enforce each user's permissions while auth is enabled."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

from rusd.api import errors
from rusd.auth.simple_tokens import NoTokens, SimpleTokens, TokenRecord, secret_digest
from rusd.auth.store import AuthIdentity
from rusd.pb.rpc_pb2 import (
    AuthUserChangePasswordRequest,
    AuthUserRevokeRoleRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Status
from rusd.wire.service import RequestHeaders, StreamHandler, UnaryCall
from tests.unit.api.fakes import RecordedStream
from tests.unit.running import Running, running, until
from tests.unit.users import BOTH, READ, RIGHTS, WRITE, Calling, Users

EVERYBODY = (None, *RIGHTS, "root")
READERS = {"reader", "both", "root"}
FREE, OF_A, OF_Z = 1, 2, 3
"""Lease IDs: one without keys, one with the key a, and one with the key z."""


class Client(RecordedStream):
    """A stream of a user who authenticates by certificate or token."""

    def __init__(self, user: str | None, token: bytes | None = None) -> None:
        super().__init__(None if token is None else {b"token": token}, user)
        self.handler: StreamHandler | None = None

    def responses(self) -> list[WatchResponse]:
        found = [WatchResponse.FromString(message) for message in self.sent]
        self.sent.clear()
        return found


class Connection(Calling):
    """A connection of a user who authenticates by certificate or token."""

    def __init__(
        self, user: str | None, identity: AuthIdentity | None, token: bytes | None = None
    ) -> None:
        super().__init__(identity)
        self.common_name = user
        self._head = RequestHeaders(b"", {} if token is None else {b"token": token})

    def call(self, message: bytes) -> UnaryCall:
        self.answers.clear()
        return cast(UnaryCall, (self, 1, self._head, message))


class Fixed(NoTokens):
    """A token provider that resolves every token to one fixed identity, like a JWT."""

    def __init__(self, identity: AuthIdentity) -> None:
        self._identity = identity

    def resolve(self, _: str) -> AuthIdentity:
        return self._identity


class Scene:
    """A member with users, a key a and a key z, and its services."""

    def __init__(self, member: Running) -> None:
        self.member, self.users = member, Users(member)
        services = member.services
        self.kv, self.watches, self.leases = services.kv, services.watch, services.lease

    async def set_up(self) -> None:
        for lease in (FREE, OF_A, OF_Z):
            await self.member.propose(
                RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=1000)
            )
        await self.put(b"a", OF_A)
        await self.put(b"z", OF_Z)
        await self.users.set_up()

    async def put(self, key: bytes, lease: int = 0) -> None:
        request = PutRequest(key=key, value=b"secret", lease=lease)
        answer = await self.users.ask("root", RequestKind.PUT, request)
        assert isinstance(answer, bytes)

    async def ask(
        self, method: Callable[[list[UnaryCall]], None], user: str | None, request: Any
    ) -> bytes | Status:
        """Makes a unary call as `user`, and returns its result."""
        caller = Connection(user, self.users.identity(user))
        method([caller.call(request.SerializeToString())])
        return await caller.answer()

    def watch(self, client: Client, **create: Any) -> WatchResponse:
        """Creates a watcher, and returns the response to the create request."""
        if client.handler is None:
            (method,) = self.watches.methods()
            client.handler = method.open(client.stream)
        request = WatchRequest(create_request=WatchCreateRequest(**create))
        client.handler.message(request.SerializeToString())
        (response,) = client.responses()
        return response

    def keep_alive(self, client: Client, lease: int) -> list[int | Status | None]:
        """Renews a lease, and returns the TTLs received, followed by the stream's final status if
        any.
        """
        if client.handler is None:
            client.handler = self.leases.open_keep_alive(client.stream)
        client.handler.message(LeaseKeepAliveRequest(ID=lease).SerializeToString())
        ttls = [LeaseKeepAliveResponse.FromString(message).TTL for message in client.sent]
        client.sent.clear()
        return [*ttls, *client.ended]


@asynccontextmanager
async def acting(directory: Path) -> AsyncIterator[Scene]:
    async with running(directory) as member:
        scene = Scene(member)
        await scene.set_up()
        yield scene
        assert not member.failures


def refused(user: str | None, may: set[str]) -> Status | None:
    if user is None:
        return errors.USER_EMPTY
    return None if user in may else errors.PERMISSION_DENIED


def reason(status: Status) -> str:
    code = {
        errors.USER_EMPTY: "InvalidArgument",
        errors.PERMISSION_DENIED: "PermissionDenied",
        errors.INVALID_AUTH_TOKEN: "Unauthenticated",
    }[status]
    return f"rpc error: code = {code} desc = {status.message}"


async def test_calls_that_come_together_are_each_answered_for_who_asks(tmp_path: Path) -> None:
    async with acting(tmp_path) as scene:
        callers = [Connection(user, scene.users.identity(user)) for user in EVERYBODY]
        message = RangeRequest(key=b"a").SerializeToString()
        for _ in range(2):  # the second round uses cached permissions
            scene.kv.range([caller.call(message) for caller in callers])
        for user, caller in zip(EVERYBODY, callers, strict=True):
            answer = await caller.answer()
            if user in READERS:
                assert isinstance(answer, bytes)
                assert RangeResponse.FromString(answer).kvs[0].value == b"secret"
            else:
                assert answer == refused(user, READERS)


async def test_a_read_is_judged_when_it_is_answered(tmp_path: Path) -> None:
    async with acting(tmp_path) as scene:
        request = RangeRequest(key=b"a")
        assert isinstance(await scene.ask(scene.kv.range, "both", request), bytes)
        tokens = Fixed(scene.users.store.identity("both"))
        scene.member.applier.auth_applier.activate_tokens(tokens)
        caller = Connection(None, None, b"token")
        scene.kv.range([caller.call(request.SerializeToString())])
        assert isinstance(await caller.answer(), bytes)
        await scene.users.revoke("both", b"a")
        caller = Connection(None, None, b"token")
        scene.kv.range([caller.call(request.SerializeToString())])
        assert await caller.answer() == errors.AUTH_OLD_REVISION
        assert await scene.ask(scene.kv.range, "both", request) == errors.PERMISSION_DENIED


async def test_who_is_nobody_is_told_of_no_progress(tmp_path: Path) -> None:
    async with acting(tmp_path) as scene:
        client = Client("root", b"no token")
        assert scene.watch(client, key=b"a").cancel_reason == reason(errors.INVALID_AUTH_TOKEN)
        assert client.handler is not None
        asked = WatchRequest(progress_request=WatchProgressRequest())
        client.handler.message(asked.SerializeToString())
        assert not client.sent


async def test_a_watcher_ends_with_the_right_to_its_range_and_others_go_on(tmp_path: Path) -> None:
    async with acting(tmp_path) as scene:
        both, reader, root = Client("both"), Client("reader"), Client("root")
        scene.watch(both, key=b"p", range_end=b"q", watch_id=5)
        scene.watch(both, key=b"a", watch_id=6)
        scene.watch(reader, key=b"a")
        scene.watch(root, key=b"a", range_end=b"\0")
        await scene.users.grant("reader", WRITE, b"x")  # nothing that matters
        assert not any(client.sent for client in (both, reader, root))
        await scene.users.revoke("both", b"a")
        (ended,) = both.responses()
        assert (ended.watch_id, ended.canceled, ended.created) == (6, True, False)
        assert ended.cancel_reason == reason(errors.PERMISSION_DENIED)
        await scene.put(b"a")
        await scene.put(b"p")
        await until(lambda: len(root.sent) == 2, "root sees both")
        assert [event.kv.key for each in reader.responses() for event in each.events] == [b"a"]
        seen = both.responses()
        assert [event.kv.key for each in seen for event in each.events] == [b"p"]
        # Neither a narrower permission nor a write-only one is enough.
        await scene.users.grant("both", READ, b"p", b"p9")
        await scene.users.revoke("both", b"p", b"q")
        assert [each.watch_id for each in both.responses()] == [5]
        await scene.users.grant("reader", WRITE, b"a")
        assert [each.canceled for each in reader.responses()] == [True]
        assert not both.ended
        await scene.users.grant("both", BOTH, b"a")
        assert not scene.watch(both, key=b"a", watch_id=6).canceled, "the id is free"


async def test_nothing_is_seen_of_what_is_written_after_a_right_has_gone(tmp_path: Path) -> None:
    """This holds even if the put and the revocation are in the same log entry."""
    async with acting(tmp_path) as scene:
        client = Client("both")
        scene.watch(client, key=b"a")
        users, root = scene.users, scene.users.identity("root")
        request = AuthUserRevokeRoleRequest(name="both", role="both")
        callers = [
            users.propose(root, RequestKind.PUT, PutRequest(key=b"a")),
            users.propose(root, RequestKind.USER_REVOKE_ROLE, request),
        ]
        for caller in callers:
            assert isinstance(await caller.answer(), bytes)
        await scene.put(b"a")
        assert [(each.canceled, len(each.events)) for each in client.responses()] == [(True, 0)]


async def test_watches_and_keep_alives_end_with_their_user(tmp_path: Path) -> None:
    async with acting(tmp_path) as scene:
        both, other = Client("both"), Client("reader")
        scene.watch(both, key=b"a")
        scene.watch(other, key=b"a")
        alive, kept = Client("both"), Client("reader")
        assert scene.keep_alive(alive, OF_A) == [1000]
        assert scene.keep_alive(kept, FREE) == [1000]
        await scene.users.delete("both")
        (ended,) = both.responses()
        assert ended.canceled
        assert ended.cancel_reason == reason(errors.PERMISSION_DENIED)
        assert alive.ended == [errors.PERMISSION_DENIED]
        assert not kept.ended
        assert not other.sent
        assert scene.keep_alive(kept, FREE) == [1000]


async def test_watches_and_keep_alives_from_before_auth_was_on_end_unless_their_user_is_known(
    tmp_path: Path,
) -> None:
    async with acting(tmp_path) as scene:
        await scene.users.disable()
        nobody, user = Client(None), Client("reader")
        for client in (nobody, user):
            assert not scene.watch(client, key=b"z").canceled
        idle, busy, known = Client(None), Client(None), Client("reader")
        scene.leases.open_keep_alive(idle.stream)
        assert scene.keep_alive(busy, OF_Z) == [1000]
        assert scene.keep_alive(known, OF_Z) == [1000]
        await scene.users.enable()
        # These clients may have a password that they had no reason to use before.
        assert nobody.ended == idle.ended == busy.ended == [errors.LOGIN_EXPIRED]
        assert not nobody.sent
        assert [each.canceled for each in user.responses()] == [True]
        assert not user.ended
        assert not known.ended
        assert scene.keep_alive(known, OF_Z) == [errors.PERMISSION_DENIED]


async def test_streams_outlive_their_token_but_a_watch_not_its_users_password(
    tmp_path: Path,
) -> None:
    """A stream authenticates once, so it survives token expiry and auth being disabled for a while.

    etcd rejects new watchers on such a stream, which Go's client treats as permanent.
    """
    async with acting(tmp_path) as scene:
        member, now = scene.member, 0.0
        replica, authority = member.replica, member.applier.auth_applier
        tokens = SimpleTokens(authority.store, lambda: replica.applied_index, lambda: now, 300)
        authority.activate_tokens(tokens)
        tokens.add(TokenRecord("both", secret_digest("letters"), b""), replica.applied_index)
        token = f"letters.{replica.applied_index}".encode()
        client, alive, by_certificate = Client(None, token), Client(None, token), Client("both")
        for each in (client, by_certificate):
            assert not scene.watch(each, key=b"a").canceled
        assert scene.keep_alive(alive, OF_A) == [1000]
        now = 1000.0
        await scene.users.disable()
        await scene.users.enable()
        await asyncio.sleep(0.15)  # longer than the token cache's TTL
        assert scene.watch(Client(None, token), key=b"a").canceled, "it has expired"
        assert not scene.watch(client, key=b"a").canceled
        assert scene.keep_alive(alive, OF_A) == [1000]
        request = AuthUserChangePasswordRequest(name="both", hashedPassword="another")
        assert isinstance(
            await scene.users.ask("root", RequestKind.USER_CHANGE_PASSWORD, request), bytes
        )
        assert client.ended == [errors.LOGIN_EXPIRED], "Go's client logs in again and resumes"
        assert not client.sent
        assert scene.keep_alive(alive, OF_A) == [1000], "no lock is lost"
        await scene.put(b"a")
        await until(lambda: by_certificate.sent, "a certificate's user needs no password")
        assert not by_certificate.ended
