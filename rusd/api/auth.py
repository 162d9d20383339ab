"""The Auth service: logins, and the management of users, roles and permissions.

A password is hashed before it is proposed, and only if the caller may set it.

A login is checked twice. The entry that registers a token carries a digest of the password hash
that was verified, so the login fails if the password has changed by then.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from hashlib import sha256
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from rusd.api import errors
from rusd.api.async_handlers import cancel_with_call
from rusd.api.batch import BatchHandler, each_request
from rusd.api.method_permissions import Access
from rusd.api.pipeline import Call, Pipeline, Read
from rusd.api.rpc import Audit, Rpc
from rusd.auth.errors import (
    AuthError,
    AuthFailedError,
    AuthNotEnabledError,
    NoPasswordUserError,
    PasswordNotAllowedError,
)
from rusd.auth.password_hasher import (
    MAX_PASSWORD_BYTES,
    LoginSource,
    PasswordHasher,
    check_password_length,
)
from rusd.auth.simple_tokens import TokenRecord, new_secret, secret_digest
from rusd.auth.store import AuthIdentity
from rusd.node.proposer import Proposer
from rusd.node.read_barrier import ReadScope
from rusd.node.role import RoleAvailability
from rusd.pb import login_pb2
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.fair_semaphore import FairSemaphore
from rusd.runtime.log import Logger
from rusd.runtime.replicated_rules import LOGIN_TIME_LEVEL
from rusd.runtime.tasks import BackgroundTasks, run_steps
from rusd.statemachine.apply_auth import AuthApplier
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.feature_level import FeatureLevel
from rusd.wire.address import client_network
from rusd.wire.credentials import MAX_ANONYMOUS_REQUEST_BYTES
from rusd.wire.grpc import Code, Status
from rusd.wire.memory_budget import Reservation
from rusd.wire.service import Responder, UnaryCall, flow_of

_SERVICE: Final = "/etcdserverpb.Auth/"
_CONSOLE_HEADER: Final = b"console"
_JWT_LOGOUT: Final = Status(
    Code.FAILED_PRECONDITION, "rusd: a JWT cannot be revoked, and stays valid until it expires"
)

_Request = TypeVar("_Request")
_Work = Callable[[Responder, int, _Request], Coroutine[Any, Any, None]]

_HASHING_CALL_BYTES: Final = 6 << 10
"""The memory of a call that waits for bcrypt, besides its request: a task, its coroutines and a
queued job. A client without an account can start tens of thousands of such calls.
"""
_LOGIN_BUDGET_DIVISOR: Final = 16
"""Once the waiting logins are as large as this fraction of the memory budget, a connection may have
only one. A proxy's further logins are then told to retry, before it holds enough to be closed.
"""


class AuthService:
    """Implements `etcdserverpb.Auth` and `rusd.Login`. Reads are linearizable, and changes go
    through the Raft log.
    """

    def __init__(
        self,
        proposer: Proposer,
        pipeline: Pipeline,
        availability: RoleAvailability,
        auth_applier: AuthApplier,
        hasher: PasswordHasher,
        level: FeatureLevel,
        time: Callable[[], float],
        log: Logger,
    ) -> None:
        """`time` returns the Unix time."""
        self._proposer = proposer
        self._pipeline = pipeline
        self._auth_applier = auth_applier
        self._availability = availability
        self._auth_store = auth_applier.store
        self._hasher = hasher
        self._level = level
        self._time = time
        self._log = log
        self._tasks = BackgroundTasks()
        self._waiting_login_bytes = 0
        self._waiting_logins: Counter[str] = Counter()
        """The number of unfinished logins, by their connection's address and port."""
        self._signing_slot = FairSemaphore(1)
        """Lets one JWT be signed at a time, in fair order. A signature can take milliseconds, so
        one client's logins could otherwise occupy every core, and those of other users would wait
        behind them.
        """

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""

        def change(name: str, handler: BatchHandler, route: str) -> Rpc:
            return Rpc(_SERVICE + name, handler, Access.PER_REQUEST, Audit.ALL, route)

        read = self._read_rpc
        propose = self._pipeline.proposing
        with_hashing = self._password_hashing_handler
        login = with_hashing(
            rpc.AuthenticateRequest.FromString,
            self._authenticate,
            partial(self._authenticate, is_for_console=True),
        )
        log_out = each_request(login_pb2.LogOutRequest.FromString, self._log_out)
        add_user = with_hashing(rpc.AuthUserAddRequest.FromString, self._user_add)
        change_password = with_hashing(
            rpc.AuthUserChangePasswordRequest.FromString, self._user_change_password
        )
        return [
            change("AuthEnable", propose(RequestKind.AUTH_ENABLE), "auth/enable"),
            change("AuthDisable", propose(RequestKind.AUTH_DISABLE), "auth/disable"),
            change("UserDelete", propose(RequestKind.USER_DELETE), "auth/user/delete"),
            change("UserGrantRole", propose(RequestKind.USER_GRANT_ROLE), "auth/user/grant"),
            change("UserRevokeRole", propose(RequestKind.USER_REVOKE_ROLE), "auth/user/revoke"),
            change("RoleAdd", propose(RequestKind.ROLE_ADD), "auth/role/add"),
            change("RoleDelete", propose(RequestKind.ROLE_DELETE), "auth/role/delete"),
            change(
                "RoleGrantPermission", propose(RequestKind.ROLE_GRANT_PERMISSION), "auth/role/grant"
            ),
            change(
                "RoleRevokePermission",
                propose(RequestKind.ROLE_REVOKE_PERMISSION),
                "auth/role/revoke",
            ),
            read("AuthStatus", rpc.AuthStatusRequest.FromString, self._auth_status, "auth/status"),
            read("UserGet", rpc.AuthUserGetRequest.FromString, self._user_get, "auth/user/get"),
            read("UserList", rpc.AuthUserListRequest.FromString, self._user_list, "auth/user/list"),
            read("RoleGet", rpc.AuthRoleGetRequest.FromString, self._role_get, "auth/role/get"),
            read("RoleList", rpc.AuthRoleListRequest.FromString, self._role_list, "auth/role/list"),
            change("UserAdd", add_user, "auth/user/add"),
            change("UserChangePassword", change_password, "auth/user/changepw"),
            Rpc(_SERVICE + "Authenticate", login, Access.PUBLIC, Audit.ALL, "auth/authenticate"),
            Rpc("/rusd.Login/LogOut", log_out, Access.ANY_USER, Audit.ALL, "auth/logout"),
            read(
                "ListPasswordless",
                login_pb2.ListPasswordlessRequest.FromString,
                self._list_passwordless,
                "auth/user/passwordless",
                "/rusd.Login/",
            ),
        ]

    # The methods below serve the Auth RPCs that only read, such as UserGet and RoleList.

    def _read_rpc(
        self,
        name: str,
        parse: Callable[[bytes], _Request],
        respond: Callable[[_Request], Message],
        route: str,
        service: str = _SERVICE,
    ) -> Rpc:
        read = Read(
            parse=parse,
            scope=self._scope_of,
            authorize=self._authorize_read,
            execute=lambda call: respond(call.request),
            is_small=lambda _: True,
        )
        return Rpc(service + name, read, Access.PER_REQUEST, Audit.DENIALS, route)

    def _scope_of(self, call: Call[Any]) -> ReadScope:
        is_own = self._is_about_caller(call.identity, call.request)
        return ReadScope.CLUSTER if is_own else ReadScope.METADATA

    def _authorize_read(self, identity: AuthIdentity | None, request: object) -> None:
        """Raises `AuthError` unless the caller may make this Auth read. Root may read everything,
        and other users only what concerns themselves.
        """
        if not self._is_about_caller(identity, request):
            self._auth_store.check_admin(identity)

    def _is_about_caller(self, identity: AuthIdentity | None, request: object) -> bool:
        """Returns whether a read concerns only the caller's own access to this cluster: whether it
        must log in, its roles, or their permissions.
        """
        if isinstance(request, rpc.AuthUserGetRequest):
            return request.name == (identity.user if identity is not None else "")
        if isinstance(request, rpc.AuthRoleGetRequest):
            user = None if identity is None else self._auth_store.find_user(identity.user)
            return user is not None and request.role in user.roles
        return isinstance(request, rpc.AuthStatusRequest)

    def _auth_status(self, _: rpc.AuthStatusRequest) -> rpc.AuthStatusResponse:
        """Handles AuthStatus: returns whether auth is enabled, and the auth revision. Any client
        may call it, as in etcd since 3.6.
        """
        return rpc.AuthStatusResponse(
            enabled=self._auth_store.enabled, authRevision=self._auth_store.revision
        )

    def _user_get(self, request: rpc.AuthUserGetRequest) -> rpc.AuthUserGetResponse:
        return rpc.AuthUserGetResponse(roles=self._auth_store.roles_of(request.name))

    def _user_list(self, _: rpc.AuthUserListRequest) -> rpc.AuthUserListResponse:
        return rpc.AuthUserListResponse(users=self._auth_store.users())

    def _list_passwordless(self, _: login_pb2.ListPasswordlessRequest) -> rpc.AuthUserListResponse:
        users, _roles = self._auth_store.contents()
        names = sorted(each.name for each in users if each.options.no_password)
        return rpc.AuthUserListResponse(users=[name.decode() for name in names])

    def _role_get(self, request: rpc.AuthRoleGetRequest) -> rpc.AuthRoleGetResponse:
        return rpc.AuthRoleGetResponse(perm=self._auth_store.permissions(request.role))

    def _role_list(self, _: rpc.AuthRoleListRequest) -> rpc.AuthRoleListResponse:
        return rpc.AuthRoleListResponse(roles=self._auth_store.roles())

    def _log_out(self, call: UnaryCall, _: login_pb2.LogOutRequest) -> None:
        client, tag, _head, _message = call
        user = client.identity.user if client.identity else ""
        if user and self._auth_applier.tokens.signs_tokens:
            client.fail(tag, _JWT_LOGOUT)
        else:
            self._proposer.propose(RequestKind.LOG_OUT, user.encode(), user, client, tag)

    # The methods below serve the Auth RPCs that wait for bcrypt to hash or verify a password.

    def _password_hashing_handler(
        self,
        parse: Callable[[bytes], _Request],
        work: _Work[_Request],
        console_work: _Work[_Request] | None = None,
    ) -> BatchHandler:
        """`console_work` replaces `work` for the calls of a web console."""

        async def run(
            serve: _Work[_Request], caller: Responder, tag: int, request: _Request
        ) -> None:
            reservation = Reservation(self._pipeline.memory, flow_of(caller))
            # Safety: a call without a user must not take the users' memory. Waiting logins have
            # their own limit, and an anonymous client is charged for its open calls.
            if caller.identity is not None or not self._auth_store.enabled:
                reservation.resize(_HASHING_CALL_BYTES)
                # Count the memory as the connection's. Otherwise the budget could not tell whom to
                # disconnect, and a flood would block large calls until all were hashed.
                reservation.set_client_paced(is_paced=True)
            try:
                await serve(caller, tag, request)
            except errors.CLIENT_ERRORS as error:
                status = errors.status_of(error)
                is_login = isinstance(request, rpc.AuthenticateRequest)
                caller.fail(tag, _make_retryable(status) if is_login else status)
            except Exception:
                caller.fail(tag, errors.INTERNAL)
                raise
            finally:
                reservation.release()

        def handle(call: UnaryCall, request: _Request) -> None:
            client, tag, head, message = call
            is_login = isinstance(request, rpc.AuthenticateRequest)
            if is_login and not self._has_room_for_login(client.remote, len(message)):
                client.fail(tag, errors.TOO_MANY_LOGINS)
                return
            serve = console_work if console_work and _CONSOLE_HEADER in head.metadata else work
            task = self._tasks.start(run(serve, client, tag, request))
            if is_login:
                self._track_login(task, client.remote, len(message))
            cancel_with_call(task, client, tag)

        return each_request(parse, handle)

    def _has_room_for_login(self, remote: str, request_bytes: int) -> bool:
        # Always accept a connection's only login if it has an ordinary size, so that a flood on
        # other connections cannot keep honest clients from logging in.
        if remote not in self._waiting_logins and request_bytes <= MAX_ANONYMOUS_REQUEST_BYTES:
            return True
        max_bytes = self._pipeline.memory.capacity_bytes // _LOGIN_BUDGET_DIVISOR
        return self._waiting_login_bytes < max_bytes

    def _track_login(self, task: "asyncio.Task[None]", remote: str, request_bytes: int) -> None:
        """Counts a login as waiting until its task has ended."""
        size_bytes = _HASHING_CALL_BYTES + request_bytes
        self._waiting_login_bytes += size_bytes
        self._waiting_logins[remote] += 1

        def forget(_: "asyncio.Task[None]") -> None:
            self._waiting_login_bytes -= size_bytes
            self._waiting_logins[remote] -= 1
            if not self._waiting_logins[remote]:
                del self._waiting_logins[remote]

        task.add_done_callback(forget)

    async def _user_add(self, caller: Responder, tag: int, request: rpc.AuthUserAddRequest) -> None:
        request.hashedPassword = ""
        if not request.options.no_password:
            await self._check_may_set_password(caller, request.password)
            request.hashedPassword = (await self._hasher.hash(request.password)).decode()
        request.password = ""
        self._propose(RequestKind.USER_ADD, request, caller, tag)

    async def _user_change_password(
        self, caller: Responder, tag: int, request: rpc.AuthUserChangePasswordRequest
    ) -> None:
        # As in etcd, an empty password makes every later login fail.
        request.hashedPassword = ""
        if request.password:
            await self._check_may_set_password(caller, request.password)
            user = self._auth_store.find_user(request.name)
            if user and user.options.no_password:
                # etcd reports success here, although no login will accept the password.
                raise PasswordNotAllowedError
            if user and await self._hasher.is_unchanged(request.password, user.password):
                # The password is unchanged, as when a configuration management tool sets it on
                # every run. Keep the stored hash: a new one would have another salt, count as a
                # change, and revoke the user's tokens.
                request.hashedPassword = user.password.decode()
            else:
                request.hashedPassword = (await self._hasher.hash(request.password)).decode()
        request.password = ""
        self._propose(RequestKind.USER_CHANGE_PASSWORD, request, caller, tag)

    async def _check_may_set_password(self, caller: Responder, password: str) -> None:
        """Raises `AuthError` unless the caller is root and the password fits bcrypt's length limit.
        This runs before the expensive hashing.
        """
        check_password_length(password)
        await self._pipeline.barrier.confirm(ReadScope.CLUSTER)
        self._auth_store.check_admin(caller.identity)

    def _propose(
        self,
        kind: RequestKind,
        request: rpc.AuthUserAddRequest | rpc.AuthUserChangePasswordRequest,
        caller: Responder,
        tag: int,
    ) -> None:
        self._proposer.propose(kind, request.SerializeToString(), request, caller, tag)

    async def _authenticate(
        self,
        caller: Responder,
        tag: int,
        request: rpc.AuthenticateRequest,
        *,
        is_for_console: bool = False,
    ) -> None:
        await self._pipeline.barrier.confirm(ReadScope.CLUSTER)
        tokens = self._auth_applier.tokens
        try:
            while (verified := await self._verify_password(request, caller.remote)) is None:
                pass
        except AuthError as error:
            if not isinstance(error, AuthNotEnabledError):
                # Do not log an unknown name: it may be a password, typed in place of the name.
                name = self._known_name(request) or "(unknown)"
                self._log.warn("invalid authentication was requested", user=name)
            raise
        name = request.name
        hashed, revision = verified
        if tokens.signs_tokens:
            signing = self._tasks.run(asyncio.to_thread, tokens.sign, AuthIdentity(name, revision))
            token = await run_steps(self._signing_slot.run((name, caller.remote), signing))
            header = self._pipeline.header()
            caller.reply(tag, header + rpc.AuthenticateResponse(token=token).SerializeToString())
            return
        is_outdated = self._availability.are_passwords_outdated
        secret = new_secret(revision if is_outdated else 0, is_for_console=is_for_console)
        time = self._time() if self._level.number >= LOGIN_TIME_LEVEL else 0.0
        login = TokenRecord(name, secret_digest(secret), sha256(hashed).digest(), time)
        responder = _LoginResponder(caller, secret, is_hash_outdated=is_outdated)
        self._proposer.propose(RequestKind.AUTHENTICATE, login.encode(), login, responder, tag)

    def _known_name(self, request: rpc.AuthenticateRequest) -> str:
        return request.name if self._auth_store.find_user(request.name) is not None else ""

    async def _verify_password(
        self, request: rpc.AuthenticateRequest, remote: str
    ) -> tuple[bytes, int] | None:
        """Verifies a user's password. Returns the stored hash, and the auth revision at which the
        password was valid. Returns None if the hash has changed meanwhile, so that the password
        must be verified again. Raises `AuthError`.
        """
        # A login may wait a long time for bcrypt, and the memory budget counts its request only
        # once. A client can send a huge name or password, so avoid keeping uncounted copies:
        # replace an unknown name with "", and cut the password to the length that bcrypt reads.
        name = self._known_name(request)
        password = request.password[:MAX_PASSWORD_BYTES]
        source = LoginSource(client_network(remote), name)
        hashed = self._password_hash(name)
        availability = self._availability
        # A standby cluster whose copy of the passwords may be outdated forwards logins to the
        # primary cluster. In that case, skip the cache of correct passwords, so that each login
        # first waits for bcrypt here. That wait is the only limit on the rate of forwarded logins,
        # which could otherwise flood the primary.
        use_cache = not availability.are_passwords_outdated
        is_match = await self._hasher.verify(password, hashed, source, use_cache=use_cache)
        await availability.poll_users()
        revision = None
        # Safety: a standby cluster copies its password hashes from the primary cluster, where the
        # password may have changed since. The old password would still match the local hash, so ask
        # the primary to verify the login.
        if hashed is not None and availability.are_passwords_outdated:
            revision = await availability.log_in_to_primary(name, password)
        if revision is None and not is_match:
            await availability.wait_for_users()
        # Safety: the user may have been added, changed or deleted during the waits above. The
        # outcome for the previous hash then says nothing about the password.
        if self._password_hash(request.name) != hashed:
            return None
        # `hashed` is None for an unknown user. Reject that user only here, after the same wait for
        # bcrypt as for a wrong password, because a faster rejection would reveal which names exist.
        if hashed is None or (revision is None and not is_match):
            raise AuthFailedError
        if revision is None:
            revision = availability.outdated_passwords_revision or self._auth_store.revision
        return hashed, revision

    def _password_hash(self, name: str) -> bytes | None:
        """Returns a user's bcrypt password hash, or None for an unknown user. Raises `AuthError` if
        auth is disabled or the user has no password.
        """
        if not self._auth_store.enabled:
            raise AuthNotEnabledError
        user = self._auth_store.find_user(name)
        if user is None:
            return None
        if user.options.no_password:
            raise NoPasswordUserError
        return user.password


class _LoginResponder:
    """Forwards an Authenticate response to the client, and adds the random secret to its simple
    token.

    A simple token is the secret followed by the index of the login's Raft log entry. The state
    machine supplies only the index.
    """

    identity = identify = None
    """The caller's identity for permission checks. Always None, because logging in requires no
    permission.
    """

    def __init__(self, caller: Responder, secret: str, *, is_hash_outdated: bool) -> None:
        self._is_hash_outdated = is_hash_outdated
        self._caller = caller
        self._secret = secret
        self.remote = caller.remote
        self.is_awaiting = caller.is_awaiting

    def reply(self, tag: int, message: bytes, /) -> None:
        response = rpc.AuthenticateResponse.FromString(message)
        response.token = self._secret + response.token
        self._caller.reply(tag, response.SerializeToString())

    def fail(self, tag: int, status: Status, /) -> None:
        if self._is_hash_outdated and status == errors.AUTH_FAILED:
            # The primary has accepted the password, but the standby's copy of its hash has arrived
            # before the login was applied. Another attempt will succeed.
            status = errors.TIMEOUT
        self._caller.fail(tag, _make_retryable(status))


def _make_retryable(status: Status) -> Status:
    """Returns the status to send for a failed login: an UNAVAILABLE status gets a message prefix,
    so that clients retry.

    etcd's Go client drops the gRPC code of any error message that it recognizes. Without the
    prefix, it would cancel a user's watches permanently after a leader change.
    """
    if status.code != Code.UNAVAILABLE:
        return status
    return Status(status.code, f"login failed: {status.message}")
