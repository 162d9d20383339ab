"""Sets up authentication on a test member, with users of different permissions."""

from typing import Any

from rusd.auth.errors import InvalidAuthTokenError
from rusd.auth.simple_tokens import TokenProvider
from rusd.auth.store import AuthIdentity
from rusd.pb.auth_pb2 import Permission
from rusd.pb.rpc_pb2 import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserAddRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
)
from rusd.statemachine.apply import REQUEST_PARSERS
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Status
from tests.support.inprocess_member import ResponseRecorder, RunningMember

READ = Permission.READ
WRITE = Permission.WRITE
READ_WRITE = Permission.READWRITE

USER_PERMISSIONS: dict[str, list[tuple[Permission.Type, bytes, bytes]]] = {
    "nobody": [],
    "reader": [(READ, b"a", b""), (READ, b"p", b"q")],
    "writer": [(WRITE, b"a", b""), (WRITE, b"p", b"q")],
    "both": [(READ_WRITE, b"a", b""), (READ_WRITE, b"p", b"q")],
}
"""The permissions of each test user, who has a role of the same name. The user root exists
as well.
"""


def accepts_token(tokens: TokenProvider, token: str) -> bool:
    """Returns whether the provider accepts a token."""
    try:
        tokens.resolve(token)
    except InvalidAuthTokenError:
        return False
    return True


class IdentifiedClient(ResponseRecorder):
    """A test client with a user's identity, or anonymous if that is None."""

    def __init__(self, identity: AuthIdentity | None) -> None:
        super().__init__()
        self.identity = identity


class AuthUsers:
    """Manages a member's users, and proposes requests on their behalf."""

    def __init__(self, member: RunningMember) -> None:
        self.member = member
        self.store = member.storage.authorizer.store

    async def set_up(self) -> None:
        """Creates the users and roles, and enables authentication."""
        for user, permissions in USER_PERMISSIONS.items():
            await self.add(user)
            await self._request_as_root(RequestKind.ROLE_ADD, AuthRoleAddRequest(name=user))
            for each in permissions:
                await self.grant(user, *each)
            await self._request_as_root(
                RequestKind.USER_GRANT_ROLE, AuthUserGrantRoleRequest(user=user, role=user)
            )
        await self.add("root")
        await self._request_as_root(
            RequestKind.USER_GRANT_ROLE, AuthUserGrantRoleRequest(user="root", role="root")
        )
        await self.enable()

    async def enable(self) -> None:
        await self._request_as_root(RequestKind.AUTH_ENABLE, AuthEnableRequest())

    async def disable(self) -> None:
        await self._request_as_root(RequestKind.AUTH_DISABLE, AuthDisableRequest())

    async def add(self, user: str) -> None:
        await self._request_as_root(
            RequestKind.USER_ADD, AuthUserAddRequest(name=user, hashedPassword="none")
        )

    async def delete(self, user: str) -> None:
        await self._request_as_root(RequestKind.USER_DELETE, AuthUserDeleteRequest(name=user))

    async def grant(self, role: str, kind: Permission.Type, key: bytes, end: bytes = b"") -> None:
        permission = Permission(permType=kind, key=key, range_end=end)
        await self._request_as_root(
            RequestKind.ROLE_GRANT_PERMISSION,
            AuthRoleGrantPermissionRequest(name=role, perm=permission),
        )

    async def revoke(self, role: str, key: bytes, end: bytes = b"") -> None:
        request = AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)
        await self._request_as_root(RequestKind.ROLE_REVOKE_PERMISSION, request)

    def identity(self, user: str | None) -> AuthIdentity | None:
        return None if user is None else self.store.identity(user)

    async def request(self, user: str | None, kind: int, request: Any) -> bytes | Status:
        """Proposes a request as `user`, and returns the response."""
        return await self.request_as(self.identity(user), kind, request)

    async def request_as(
        self, identity: AuthIdentity | None, kind: int, request: Any
    ) -> bytes | Status:
        return await self.propose(identity, kind, request).wait_response()

    def propose(self, identity: AuthIdentity | None, kind: int, request: Any) -> IdentifiedClient:
        """Proposes a request with tag 1, and returns the client that will get the response."""
        caller = IdentifiedClient(identity)
        message = request.SerializeToString()
        self.member.consensus.proposer.propose(
            kind, message, REQUEST_PARSERS[kind](message), caller, 1
        )
        return caller

    async def _request_as_root(self, kind: int, request: Any) -> None:
        response = await self.request("root", kind, request)
        assert not isinstance(response, Status), response
