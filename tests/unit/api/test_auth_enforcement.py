"""Reads, watches and leases enforce each user's permissions while auth is enabled."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest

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
from tests.support.api.fakes import RecordedStream, only_stream
from tests.support.inprocess_member import RunningMember, running, until
from tests.support.users import (
    READ,
    READ_WRITE,
    USER_PERMISSIONS,
    WRITE,
    AuthUsers,
    IdentifiedClient,
    accepts_token,
)

ALL_CALLERS = (None, *USER_PERMISSIONS, "root")
READERS = {"reader", "both", "root"}
# Lease IDs: one without keys, one with the key a, and one with the key z.
EMPTY_LEASE = 1
LEASE_OF_A = 2
LEASE_OF_Z = 3


class UserStream(RecordedStream):
    """A stream of a user who authenticates by certificate or token."""

    def __init__(self, user: str | None, token: bytes | None = None) -> None:
        super().__init__(None if token is None else {b"token": token}, user)
        self.handler: StreamHandler | None = None

    def responses(self) -> list[WatchResponse]:
        found = [WatchResponse.FromString(message) for message in self.sent]
        self.sent.clear()
        return found


class UserConnection(IdentifiedClient):
    """A connection of a user who authenticates by certificate or token."""

    def __init__(
        self, user: str | None, identity: AuthIdentity | None, token: bytes | None = None
    ) -> None:
        super().__init__(identity)
        self.common_name = user
        self._head = RequestHeaders(b"", {} if token is None else {b"token": token})

    def call(self, message: bytes) -> UnaryCall:
        self.responses.clear()
        return cast(UnaryCall, (self, 1, self._head, message))


class FixedIdentityTokens(NoTokens):
    """A token provider that resolves every token to one fixed identity, like a JWT."""

    def __init__(self, identity: AuthIdentity) -> None:
        self._identity = identity

    def resolve(self, _: str) -> AuthIdentity:
        return self._identity


class EnforcementHarness:
    """A member with users, a key a and a key z, and its services."""

    def __init__(self, member: RunningMember) -> None:
        self.member = member
        self.users = AuthUsers(member)
        services = member.services
        self.kv = services.kv
        self.watches = services.watch
        self.leases = services.lease

    async def set_up(self) -> None:
        for lease in (EMPTY_LEASE, LEASE_OF_A, LEASE_OF_Z):
            await self.member.propose(
                RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=1000)
            )
        await self.put(b"a", LEASE_OF_A)
        await self.put(b"z", LEASE_OF_Z)
        await self.users.set_up()

    async def put(self, key: bytes, lease: int = 0) -> None:
        request = PutRequest(key=key, value=b"secret", lease=lease)
        response = await self.users.request("root", RequestKind.PUT, request)
        assert isinstance(response, bytes)

    async def call(
        self, method: Callable[[list[UnaryCall]], None], user: str | None, request: Any
    ) -> bytes | Status:
        """Makes a unary call as `user`, and returns its result."""
        caller = UserConnection(user, self.users.identity(user))
        method([caller.call(request.SerializeToString())])
        return await caller.wait_response()

    def watch(self, client: UserStream, **create: Any) -> WatchResponse:
        """Creates a watcher, and returns the response to the create request."""
        if client.handler is None:
            method = only_stream(self.watches.rpcs())
            client.handler = method.open(client.stream)
        request = WatchRequest(create_request=WatchCreateRequest(**create))
        client.handler.message(request.SerializeToString())
        (response,) = client.responses()
        return response

    def keep_alive(self, client: UserStream, lease: int) -> list[int | Status | None]:
        """Renews a lease, and returns the TTLs received, followed by the stream's final status if
        any.
        """
        if client.handler is None:
            client.handler = self.leases.open_keep_alive(client.stream)
        client.handler.message(LeaseKeepAliveRequest(ID=lease).SerializeToString())
        ttls = [LeaseKeepAliveResponse.FromString(message).TTL for message in client.sent]
        client.sent.clear()
        return [*ttls, *client.final_statuses]


@asynccontextmanager
async def enforcing_member(directory: Path) -> AsyncIterator[EnforcementHarness]:
    async with running(directory) as member:
        harness = EnforcementHarness(member)
        await harness.set_up()
        yield harness
        assert not member.failures


def expected_rejection(user: str | None, permitted_users: set[str]) -> Status | None:
    if user is None:
        return errors.USER_EMPTY
    return None if user in permitted_users else errors.PERMISSION_DENIED


def cancel_reason(status: Status) -> str:
    code = {
        errors.USER_EMPTY: "InvalidArgument",
        errors.PERMISSION_DENIED: "PermissionDenied",
        errors.INVALID_AUTH_TOKEN: "Unauthenticated",
    }[status]
    return f"rpc error: code = {code} desc = {status.message}"


async def test_batched_ranges_are_authorized_per_caller(tmp_path: Path) -> None:
    async with enforcing_member(tmp_path) as harness:
        callers = [UserConnection(user, harness.users.identity(user)) for user in ALL_CALLERS]
        message = RangeRequest(key=b"a").SerializeToString()
        for _ in range(2):  # the second round uses cached permissions
            harness.kv.range([caller.call(message) for caller in callers])
        for user, caller in zip(ALL_CALLERS, callers, strict=True):
            response = await caller.wait_response()
            if user in READERS:
                assert isinstance(response, bytes)
                assert RangeResponse.FromString(response).kvs[0].value == b"secret"
            else:
                assert response == expected_rejection(user, READERS)


async def test_range_is_authorized_when_it_is_served(tmp_path: Path) -> None:
    async with enforcing_member(tmp_path) as harness:
        request = RangeRequest(key=b"a")
        assert isinstance(await harness.call(harness.kv.range, "both", request), bytes)
        tokens = FixedIdentityTokens(harness.users.store.identity("both"))
        harness.member.applier.auth_applier.activate_tokens(tokens)
        caller = UserConnection(None, None, b"token")
        harness.kv.range([caller.call(request.SerializeToString())])
        assert isinstance(await caller.wait_response(), bytes)
        await harness.users.revoke("both", b"a")
        caller = UserConnection(None, None, b"token")
        harness.kv.range([caller.call(request.SerializeToString())])
        assert await caller.wait_response() == errors.AUTH_OLD_REVISION
        stream = UserStream(None, b"token")
        for _ in range(2):  # the stream must not remember the user of an outdated token
            assert harness.watch(stream, key=b"p").canceled
        assert await harness.call(harness.kv.range, "both", request) == errors.PERMISSION_DENIED


async def test_outdated_jwt_does_not_count_as_a_request_in_flight(tmp_path: Path) -> None:
    async with enforcing_member(tmp_path) as harness:
        tokens = FixedIdentityTokens(harness.users.store.identity("both"))
        harness.member.applier.auth_applier.activate_tokens(tokens)
        await harness.users.add("other")
        caller = UserConnection(None, None, b"token")
        harness.kv.range([caller.call(RangeRequest(key=b"a").SerializeToString())])
        assert await caller.wait_response() == errors.AUTH_OLD_REVISION


async def test_unauthenticated_watch_gets_no_progress_response(tmp_path: Path) -> None:
    async with enforcing_member(tmp_path) as harness:
        client = UserStream("root", b"no token")
        assert harness.watch(client, key=b"a").cancel_reason == cancel_reason(
            errors.INVALID_AUTH_TOKEN
        )
        assert client.handler is not None
        request = WatchRequest(progress_request=WatchProgressRequest())
        client.handler.message(request.SerializeToString())
        assert not client.sent


async def test_revoking_permission_cancels_only_affected_watchers(tmp_path: Path) -> None:
    async with enforcing_member(tmp_path) as harness:
        both = UserStream("both")
        reader = UserStream("reader")
        root = UserStream("root")
        harness.watch(both, key=b"p", range_end=b"q", watch_id=5)
        harness.watch(both, key=b"a", watch_id=6)
        harness.watch(reader, key=b"a")
        harness.watch(root, key=b"a", range_end=b"\0")
        await harness.users.grant("reader", WRITE, b"x")  # nothing that matters
        assert not any(client.sent for client in (both, reader, root))
        await harness.users.revoke("both", b"a")
        (ended,) = both.responses()
        assert (ended.watch_id, ended.canceled, ended.created) == (6, True, False)
        assert ended.cancel_reason == cancel_reason(errors.PERMISSION_DENIED)
        await harness.put(b"a")
        await harness.put(b"p")
        await until(lambda: len(root.sent) == 2, "root sees both")
        assert [event.kv.key for each in reader.responses() for event in each.events] == [b"a"]
        seen = both.responses()
        assert [event.kv.key for each in seen for event in each.events] == [b"p"]
        # Neither a narrower permission nor a write-only one is enough.
        await harness.users.grant("both", READ, b"p", b"p9")
        await harness.users.revoke("both", b"p", b"q")
        assert [each.watch_id for each in both.responses()] == [5]
        await harness.users.grant("reader", WRITE, b"a")
        assert [each.canceled for each in reader.responses()] == [True]
        assert not both.final_statuses
        await harness.users.grant("both", READ_WRITE, b"a")
        assert not harness.watch(both, key=b"a", watch_id=6).canceled, "the id is free"
        await harness.users.grant("both", READ, b"a", b"\0")
        assert not harness.watch(both, key=b"a", range_end=b"\0", watch_id=7).canceled
        await harness.users.revoke("both", b"a", b"\0")
        assert [each.watch_id for each in both.responses()] == [7], "its first key is not enough"


async def test_watcher_gets_no_events_after_permission_is_revoked(tmp_path: Path) -> None:
    """This holds even if the put and the revocation are in the same log entry."""
    async with enforcing_member(tmp_path) as harness:
        client = UserStream("both")
        harness.watch(client, key=b"a")
        users = harness.users
        root = harness.users.identity("root")
        request = AuthUserRevokeRoleRequest(name="both", role="both")
        callers = [
            users.propose(root, RequestKind.PUT, PutRequest(key=b"a")),
            users.propose(root, RequestKind.USER_REVOKE_ROLE, request),
        ]
        for caller in callers:
            assert isinstance(await caller.wait_response(), bytes)
        await harness.put(b"a")
        assert [(each.canceled, len(each.events)) for each in client.responses()] == [(True, 0)]


async def test_deleting_user_ends_its_watches_and_keep_alives(tmp_path: Path) -> None:
    async with enforcing_member(tmp_path) as harness:
        both = UserStream("both")
        other = UserStream("reader")
        harness.watch(both, key=b"a")
        harness.watch(other, key=b"a")
        alive = UserStream("both")
        kept = UserStream("reader")
        assert harness.keep_alive(alive, LEASE_OF_A) == [1000]
        assert harness.keep_alive(kept, EMPTY_LEASE) == [1000]
        await harness.users.delete("both")
        (ended,) = both.responses()
        assert ended.canceled
        assert ended.cancel_reason == cancel_reason(errors.PERMISSION_DENIED)
        assert alive.final_statuses == [errors.PERMISSION_DENIED]
        assert not kept.final_statuses
        assert not other.sent
        assert harness.keep_alive(kept, EMPTY_LEASE) == [1000]


async def test_enabling_auth_ends_anonymous_streams(
    tmp_path: Path,
) -> None:
    async with enforcing_member(tmp_path) as harness:
        await harness.users.disable()
        anonymous = UserStream(None)
        user = UserStream("reader")
        for client in (anonymous, user):
            assert not harness.watch(client, key=b"z").canceled
        idle = UserStream(None)
        busy = UserStream(None)
        known = UserStream("reader")
        harness.leases.open_keep_alive(idle.stream)
        assert harness.keep_alive(busy, LEASE_OF_Z) == [1000]
        assert harness.keep_alive(known, LEASE_OF_Z) == [1000]
        await harness.users.add("new")
        assert not any(each.final_statuses for each in (anonymous, idle, busy))
        await harness.users.enable()
        # These clients may have a password that they had no reason to use before.
        assert (
            anonymous.final_statuses
            == idle.final_statuses
            == busy.final_statuses
            == [errors.LOGIN_EXPIRED]
        )
        assert not anonymous.sent
        assert [each.canceled for each in user.responses()] == [True]
        assert not user.final_statuses
        assert not known.final_statuses
        harness.member.clock.now += 1
        assert harness.keep_alive(known, LEASE_OF_Z) == [errors.PERMISSION_DENIED]
        lessor = harness.member.lessor
        assert lessor.seconds_left(lessor.get(LEASE_OF_Z)) == 999, "it was not renewed"


@pytest.mark.parametrize("is_watch", [False, True])
async def test_each_request_on_a_stream_extends_its_token(tmp_path: Path, is_watch: bool) -> None:
    async with enforcing_member(tmp_path) as harness:
        member = harness.member
        now = 0.0
        replica = member.replica
        authority = member.applier.auth_applier
        tokens = SimpleTokens(authority.store, lambda: replica.applied_index, lambda: now, 300)
        authority.activate_tokens(tokens)
        tokens.add(TokenRecord("both", secret_digest("letters"), b""), replica.applied_index)
        token = f"letters.{replica.applied_index}"
        stream = UserStream(None, token.encode())
        member.services.authenticator._now = lambda: now
        for pauses_s, is_valid in ((0, 200, 200), True), ((300,), False):
            for pause_s in pauses_s:
                now += pause_s
                if is_watch:
                    assert not harness.watch(stream, key=b"a").canceled
                else:
                    assert harness.keep_alive(stream, LEASE_OF_A) == [1000]
            assert accepts_token(tokens, token) == is_valid

        tokens.add(TokenRecord("both", secret_digest("letters"), b""), replica.applied_index)
        now += 200
        for notify in authority.store.on_permissions_changed:
            notify({"both"})
        now += 200
        assert not accepts_token(tokens, token), "only the client's requests count"


async def test_streams_survive_token_expiry_but_password_change_ends_watch(
    tmp_path: Path,
) -> None:
    """A stream authenticates once, so it survives token expiry and auth being disabled for a while.

    etcd rejects new watchers on such a stream, which Go's client treats as permanent.
    """
    async with enforcing_member(tmp_path) as harness:
        member = harness.member
        now = 0.0
        replica = member.replica
        authority = member.applier.auth_applier
        tokens = SimpleTokens(authority.store, lambda: replica.applied_index, lambda: now, 300)
        authority.activate_tokens(tokens)
        tokens.add(TokenRecord("both", secret_digest("letters"), b""), replica.applied_index)
        token = f"letters.{replica.applied_index}".encode()
        client = UserStream(None, token)
        alive = UserStream(None, token)
        by_certificate = UserStream("both")
        for each in (client, by_certificate):
            assert not harness.watch(each, key=b"a").canceled
        assert harness.keep_alive(alive, LEASE_OF_A) == [1000]
        now = 1000.0
        await harness.users.disable()
        await harness.users.enable()
        await asyncio.sleep(0.15)  # longer than the token cache's TTL
        assert harness.watch(UserStream(None, token), key=b"a").canceled, "it has expired"
        assert not harness.watch(client, key=b"a").canceled
        assert harness.keep_alive(alive, LEASE_OF_A) == [1000]
        await harness.users.delete("reader")
        assert not client.final_statuses, "only another user's tokens are revoked"
        request = AuthUserChangePasswordRequest(name="both", hashedPassword="another")
        assert isinstance(
            await harness.users.request("root", RequestKind.USER_CHANGE_PASSWORD, request), bytes
        )
        assert client.final_statuses == [errors.LOGIN_EXPIRED], (
            "Go's client logs in again and resumes"
        )
        assert not client.sent
        assert harness.keep_alive(alive, LEASE_OF_A) == [1000], "no lock is lost"
        await harness.put(b"a")
        await until(lambda: by_certificate.sent, "a certificate's user needs no password")
        assert not by_certificate.final_statuses
