"""Applies the log's user, role and login requests, after `Applier` has checked their
permissions.
"""

from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import Any, Final

from rusd.auth.errors import (
    AuthFailedError,
    AuthNotEnabledError,
    PermissionNotGivenError,
    UserEmptyError,
)
from rusd.auth.simple_tokens import NoTokens, TokenProvider, TokenRecord
from rusd.auth.store import AuthStore, RowWrites
from rusd.mvcc.execution.txn import WriteResult
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb import rpc_pb2
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.auth_pb2 import Role, User
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.revision_bump import bumped_revision

AUTH_PARSERS: Final[dict[int, Callable[[bytes], Any]]] = {
    RequestKind.AUTH_ENABLE: rpc_pb2.AuthEnableRequest.FromString,
    RequestKind.AUTH_DISABLE: rpc_pb2.AuthDisableRequest.FromString,
    RequestKind.AUTHENTICATE: TokenRecord.decode,
    RequestKind.LOG_OUT: bytes.decode,
    RequestKind.USER_ADD: rpc_pb2.AuthUserAddRequest.FromString,
    RequestKind.USER_DELETE: rpc_pb2.AuthUserDeleteRequest.FromString,
    RequestKind.USER_CHANGE_PASSWORD: rpc_pb2.AuthUserChangePasswordRequest.FromString,
    RequestKind.USER_GRANT_ROLE: rpc_pb2.AuthUserGrantRoleRequest.FromString,
    RequestKind.USER_REVOKE_ROLE: rpc_pb2.AuthUserRevokeRoleRequest.FromString,
    RequestKind.ROLE_ADD: rpc_pb2.AuthRoleAddRequest.FromString,
    RequestKind.ROLE_DELETE: rpc_pb2.AuthRoleDeleteRequest.FromString,
    RequestKind.ROLE_GRANT_PERMISSION: rpc_pb2.AuthRoleGrantPermissionRequest.FromString,
    RequestKind.ROLE_REVOKE_PERMISSION: rpc_pb2.AuthRoleRevokePermissionRequest.FromString,
}
"""The parser for the message of each kind of auth request."""

TOKEN_KINDS: Final = frozenset((RequestKind.AUTHENTICATE, RequestKind.LOG_OUT))
"""The requests that change only tokens. The proposing member has checked their user."""

ADMIN_KINDS: Final = frozenset(AUTH_PARSERS) - TOKEN_KINDS
"""The requests that require the root role while auth is enabled."""


class AuthApplier:
    """Applies auth requests to this member's auth store and token provider."""

    def __init__(self, store: AuthStore, keyspace: Keyspace) -> None:
        self.store = store
        self.tokens: TokenProvider = NoTokens()
        """The token provider. It accepts no token until `activate_tokens` is called."""
        self._is_recent_login: Callable[[int], bool] | None = None
        self._keyspace = keyspace
        self.handlers: dict[int, Callable[[Any], WriteResult]] = {
            RequestKind.AUTH_ENABLE: self._enable,
            RequestKind.AUTH_DISABLE: self._disable,
            RequestKind.AUTHENTICATE: self._authenticate,
            RequestKind.LOG_OUT: self._log_out,
            RequestKind.USER_ADD: self._user_add,
            RequestKind.USER_DELETE: self._user_delete,
            RequestKind.USER_CHANGE_PASSWORD: self._user_change_password,
            RequestKind.USER_GRANT_ROLE: self._user_grant_role,
            RequestKind.USER_REVOKE_ROLE: self._user_revoke_role,
            RequestKind.ROLE_ADD: self._role_add,
            RequestKind.ROLE_DELETE: self._role_delete,
            RequestKind.ROLE_GRANT_PERMISSION: self._role_grant_permission,
            RequestKind.ROLE_REVOKE_PERMISSION: self._role_revoke_permission,
        }

    def activate_tokens(
        self, tokens: TokenProvider, is_recent: Callable[[int], bool] | None = None
    ) -> None:
        """Starts recording logins in `tokens`.

        Until the member has applied the committed log, `is_recent` must select them by their log
        index, or an expired token would become valid again.
        """
        self.tokens = tokens
        self._is_recent_login = is_recent

    def replace(
        self, revision: int, users: Iterable[User], roles: Iterable[Role], *, enabled: bool
    ) -> None:
        """Replaces all users and roles with a copy of another cluster's, on a standby. Revokes the
        tokens of users who were deleted or have another password.
        """
        store = self.store
        before = [store.find_user(name) for name in store.users()]
        self._store_rows(store.replace(enabled, revision, users, roles))
        for user in filter(None, before):
            now = store.find_user(user.name.decode())
            if not enabled or now is None or now.password != user.password:
                self.tokens.revoke_user(user.name.decode())

    def bump_revision(self, min_revision: int) -> None:
        """Skips the auth revision ahead after a recovery, to at least `min_revision`."""
        store = self.store
        # Safety: a JWT has the auth revision of its login. One from the discarded history would be
        # newer than the next changes of users and roles, and so outlive a change of its password.
        if store.users():
            self._store_rows(store.skip_to_revision(bumped_revision(store.revision, min_revision)))

    def _enable(self, _: Any) -> WriteResult:
        return self._store_rows(self.store.enable())

    def _disable(self, _: Any) -> WriteResult:
        self.tokens.clear()
        return self._store_rows(self.store.disable())

    def _authenticate(self, login: TokenRecord) -> WriteResult:
        """Applies a login by registering its simple token.

        The token in the response has only the log index. Its secret part is never in the log, and
        the member that serves the client adds it.
        """
        if not self.store.enabled:
            raise AuthNotEnabledError
        user = self.store.find_user(login.user)
        if user is None or sha256(user.password).digest() != login.password_hash_digest:
            raise AuthFailedError
        index = self._keyspace.consistent_index.log_index + 1
        if self._is_recent_login is None or self._is_recent_login(index):
            self.tokens.add(login, index)
        response = rpc.AuthenticateResponse(token=f".{index}")
        return self._keyspace.revision, response.SerializeToString()

    def _log_out(self, user: str) -> WriteResult:
        if not self.store.enabled:
            raise AuthNotEnabledError
        if not user:
            raise UserEmptyError
        self.tokens.log_out(user, self._keyspace.consistent_index.log_index + 1)
        self.store.note_logout(user)
        return self._keyspace.revision, b""

    def _user_add(self, request: rpc.AuthUserAddRequest) -> WriteResult:
        hashed = request.hashedPassword.encode()
        return self._store_rows(self.store.add_user(request.name, hashed, request.options))

    def _user_delete(self, request: rpc.AuthUserDeleteRequest) -> WriteResult:
        rows = self.store.delete_user(request.name)
        self.tokens.revoke_user(request.name)
        return self._store_rows(rows)

    def _user_change_password(self, request: rpc.AuthUserChangePasswordRequest) -> WriteResult:
        before = self.store.find_user(request.name)
        hashed = request.hashedPassword.encode()
        rows = self.store.change_password(request.name, hashed)
        if before is not None and before.password != hashed:
            self.tokens.revoke_user(request.name)
        return self._store_rows(rows)

    def _user_grant_role(self, request: rpc.AuthUserGrantRoleRequest) -> WriteResult:
        return self._store_rows(self.store.grant_role(request.user, request.role))

    def _user_revoke_role(self, request: rpc.AuthUserRevokeRoleRequest) -> WriteResult:
        return self._store_rows(self.store.revoke_role(request.name, request.role))

    def _role_add(self, request: rpc.AuthRoleAddRequest) -> WriteResult:
        return self._store_rows(self.store.add_role(request.name))

    def _role_delete(self, request: rpc.AuthRoleDeleteRequest) -> WriteResult:
        return self._store_rows(self.store.delete_role(request.role))

    def _role_grant_permission(self, request: rpc.AuthRoleGrantPermissionRequest) -> WriteResult:
        if not request.HasField("perm"):
            raise PermissionNotGivenError
        return self._store_rows(self.store.grant_permission(request.name, request.perm))

    def _role_revoke_permission(self, request: rpc.AuthRoleRevokePermissionRequest) -> WriteResult:
        rows = self.store.revoke_permission(request.role, request.key, request.range_end)
        return self._store_rows(rows)

    def _store_rows(self, rows: RowWrites) -> WriteResult:
        """Writes changed auth rows to the state table, and returns an empty response."""
        for name, row in rows:
            self._keyspace.set_state_row(name, row)
        return self._keyspace.revision, b""
