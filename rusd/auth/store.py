"""The auth store: a cluster's users, roles and permissions, and the checks against them.

Changes come from the Raft log and are deterministic. Each returns the state table rows to write.
"""

import struct
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final, NamedTuple, TypeVar

from rocksdict import Rdict

from rusd.auth import errors
from rusd.auth.permissions import OPEN, Intervals, is_range
from rusd.mvcc.backend import rows_under
from rusd.pb.auth_pb2 import Permission, Role, User, UserAddOptions

M = TypeVar("M", User, Role)

ROOT: Final = "root"
"""The name of the user that must exist while auth is enabled, and of the role with all
permissions.
"""

ENABLED_ROW: Final = b"auth/enabled"
"""This row exists while auth is enabled."""
REVISION_ROW: Final = b"auth/revision"
USER_PREFIX: Final = b"auth/user/"
ROLE_PREFIX: Final = b"auth/role/"
"""Rows with a serialized authpb.User or Role. A user's `password` is the hash."""

_ROOTS: Final = Permission(permType=Permission.READWRITE, range_end=b"\0")
_ENABLED: Final = b"\x01"
_REVISION: Final = struct.Struct(">Q")
_FIRST_REVISION: Final = 1

Rows = list[tuple[bytes, bytes | None]]
"""Names and values of rows in the state table; None deletes the row."""


class Access(IntEnum):
    """The type of access to keys that a request requires."""

    READ = 0
    WRITE = 1


_ACCESSES: Final = {
    Permission.READ: (Access.READ,),
    Permission.WRITE: (Access.WRITE,),
    Permission.READWRITE: (Access.READ, Access.WRITE),
}


_EVERYTHING: Final = Intervals([(b"", OPEN)])


class Identity(NamedTuple):
    """The user of a request, and the store's revision when the user was authenticated."""

    user: str
    revision: int


class AuthStore:
    """The in-memory users and roles of a cluster, with permission checks.

    Methods that change them return the rows to persist, or raise an `AuthError` without changing
    anything. Only these methods and `reload` may set `enabled` and `revision`.
    """

    def __init__(self) -> None:
        self.enabled = False
        self.revision = _FIRST_REVISION
        """The auth revision, which counts changes. An older identity gets
        `AuthOldRevisionError`.
        """
        self.has_news = False
        """Whether anything has changed since the last `notify_listeners`."""
        self.on_change: list[Callable[[], None]] = []
        """Listeners that `notify_listeners` calls after any change."""
        self.on_invalidate: list[Callable[[str], None]] = []
        """Listeners called with the name of each user that was deleted or whose password changed.

        They run before `on_change`, because logging in again may help such a client, but not one
        that lacks a permission.
        """
        self._invalid: list[str] = []
        self._users: dict[str, User] = {}
        self._roles: dict[str, Role] = {}
        self._rights: dict[str, tuple[Intervals, ...]] = {}
        """Merged permissions by user, then by access. Every change clears this cache."""

    @classmethod
    def load(cls, state: Rdict) -> "AuthStore":
        """Returns a store with the users and roles in a state table."""
        store = cls()
        store.reload(state)
        return store

    def reload(self, state: Rdict) -> None:
        """Replaces the store's content with that of a state table, as after installing a
        snapshot.
        """
        self.enabled = state.get(ENABLED_ROW) is not None
        revision: bytes | None = state.get(REVISION_ROW)
        self.revision = _FIRST_REVISION if revision is None else _REVISION.unpack(revision)[0]
        users = (User.FromString(row) for _, row in rows_under(state, USER_PREFIX))
        before, self._users = self._users, {user.name.decode(): user for user in users}
        for name, user in before.items():
            now = self._users.get(name)
            if now is None or now.password != user.password:
                self._invalid.append(name)
        roles = (Role.FromString(row) for _, row in rows_under(state, ROLE_PREFIX))
        self._roles = {role.name.decode(): role for role in roles}
        self._changed()

    # Queries.

    def identity(self, user: str) -> Identity:
        """Returns a user's identity at the current auth revision."""
        return Identity(user, self.revision)

    def check(
        self, identity: Identity | None, access: Access, key: bytes, range_end: bytes
    ) -> None:
        """Raises an `AuthError` unless auth is disabled or the user may access the whole range."""
        if not self.enabled:
            return
        if identity is None:
            raise errors.UserEmptyError
        name, revision = identity
        if revision < self.revision:
            raise errors.AuthOldRevisionError
        rights = self._rights.get(name)
        if rights is None:
            user = self._users.get(name)
            if user is None:
                raise errors.PermissionDeniedError
            rights = self._rights[name] = self._merged(user)
        if not rights[access].cover(key, range_end):
            raise errors.PermissionDeniedError

    def check_admin(self, identity: Identity | None) -> None:
        """Raises an `AuthError` unless auth is disabled or the user currently has the root role."""
        if not self.enabled:
            return
        if identity is None:
            raise errors.UserEmptyError
        if not self.is_root(identity):
            raise errors.PermissionDeniedError

    def is_root(self, identity: Identity | None) -> bool:
        """Returns whether the user currently has the root role, regardless of the identity's
        revision.
        """
        user = self._users.get(identity.user) if identity is not None else None
        return user is not None and ROOT in user.roles

    def find(self, name: str) -> User | None:
        """Returns the user with this name, or None."""
        return self._users.get(name)

    def roles_of(self, name: str) -> list[str]:
        """Returns the names of a user's roles. Raises `UserNotFoundError`."""
        return list(self._user(name).roles)

    def users(self) -> list[str]:
        """Returns all user names, sorted bytewise."""
        return sorted(self._users, key=str.encode)

    def roles(self) -> list[str]:
        """Returns all role names, sorted bytewise."""
        return sorted(self._roles, key=str.encode)

    def permissions(self, role: str) -> list[Permission]:
        """Returns a role's permissions, sorted by key. The root role has a single one for
        all keys.
        """
        granted = self._role(role).keyPermission
        return [_ROOTS] if role == ROOT else list(granted)

    # Changes.

    def enable(self) -> Rows:
        """Enables auth. The root user must exist and have the root role."""
        if self.enabled:
            return []
        root = self._users.get(ROOT)
        if root is None:
            raise errors.RootUserNotExistError
        if ROOT not in root.roles:
            raise errors.RootRoleNotExistError
        self.enabled = True
        self._changed()
        return [(ENABLED_ROW, _ENABLED)]

    def disable(self) -> Rows:
        """Disables auth. Does nothing if it is already disabled."""
        if not self.enabled:
            return []
        self.enabled = False
        return self._commit([(ENABLED_ROW, None)])

    def add_user(self, name: str, password: bytes, options: UserAddOptions) -> Rows:
        """Adds a user with a bcrypt password hash. The name must be new and not empty."""
        if not name:
            raise errors.UserEmptyError
        if name in self._users:
            raise errors.UserAlreadyExistsError
        return self._put_users([User(name=name.encode(), password=password, options=options)])

    def delete_user(self, name: str) -> Rows:
        """Deletes a user. The root user cannot be deleted while auth is enabled."""
        if self.enabled and name == ROOT:
            raise errors.InvalidAuthMgmtError
        self._user(name)
        self._invalid.append(name)
        del self._users[name]
        return self._commit([(USER_PREFIX + name.encode(), None)])

    def change_password(self, name: str, password: bytes) -> Rows:
        """Sets a user's password hash. If it differs, the user's tokens are invalidated."""
        user = _copy(self._user(name))
        if user.password != password:
            user.password = password
            self._invalid.append(name)
        return self._put_users([user])

    def grant_role(self, name: str, role: str) -> Rows:
        """Grants a role to a user. Does nothing if the user already has it."""
        user = _copy(self._user(name))
        if role != ROOT:  # the role root can be granted before it exists
            self._role(role)
        if role in user.roles:
            return []
        user.roles[:] = sorted([*user.roles, role], key=str.encode)
        return self._put_users([user])

    def revoke_role(self, name: str, role: str) -> Rows:
        """Revokes a role from a user. Root cannot lose the root role while auth is enabled."""
        if self.enabled and name == role == ROOT:
            raise errors.InvalidAuthMgmtError
        user = _copy(self._user(name))
        if role not in user.roles:
            raise errors.RoleNotGrantedError
        user.roles.remove(role)
        return self._put_users([user])

    def add_role(self, name: str) -> Rows:
        """Adds a role without permissions. The name must be new and not empty."""
        if not name:
            raise errors.RoleEmptyError
        if name in self._roles:
            raise errors.RoleAlreadyExistsError
        return self._put_role(Role(name=name.encode()))

    def delete_role(self, name: str) -> Rows:
        """Deletes a role, and revokes it from all users."""
        if self.enabled and name == ROOT:
            raise errors.InvalidAuthMgmtError
        self._role(name)
        del self._roles[name]
        users = (self._users[each] for each in self.users())
        having = [_copy(user) for user in users if name in user.roles]
        for user in having:
            user.roles.remove(name)
        return [(ROLE_PREFIX + name.encode(), None), *self._put_users(having)]

    def grant_permission(self, name: str, permission: Permission) -> Rows:
        """Adds a permission to a role, or changes the type of its permission for the same range."""
        if not is_range(permission.key, permission.range_end):
            raise errors.InvalidAuthMgmtError
        role = _copy(self._role(name))
        same = [each for each in role.keyPermission if _is_for(each, permission)]
        if same:
            # etcd up to 3.7 compares only with the first permission that has the same key. It could
            # add a second one for this range, and the old permission would stay in force.
            same[0].permType = permission.permType
        else:
            role.keyPermission.append(permission)
            role.keyPermission.sort(key=lambda each: each.key)
        return self._put_role(role)

    def revoke_permission(self, name: str, key: bytes, range_end: bytes) -> Rows:
        """Removes a role's permission for exactly this range. Raises
        `PermissionNotGrantedError`.
        """
        role = _copy(self._role(name))
        revoked = Permission(key=key, range_end=range_end)
        kept = [each for each in role.keyPermission if not _is_for(each, revoked)]
        if len(kept) == len(role.keyPermission):
            raise errors.PermissionNotGrantedError
        del role.keyPermission[:]
        role.keyPermission.extend(kept)
        return self._put_role(role)

    def _user(self, name: str) -> User:
        user = self._users.get(name)
        if user is None:
            raise errors.UserNotFoundError
        return user

    def _role(self, name: str) -> Role:
        role = self._roles.get(name)
        if role is None:
            raise errors.RoleNotFoundError
        return role

    def _merged(self, user: User) -> tuple[Intervals, ...]:
        """Merges a user's permissions by access type. Missing roles and unknown types grant
        nothing.
        """
        if ROOT in user.roles:
            return tuple(_EVERYTHING for _ in Access)
        granted = [
            permission
            for name in user.roles
            if (role := self._roles.get(name)) is not None
            for permission in role.keyPermission
        ]
        return tuple(
            Intervals(
                (permission.key, permission.range_end)
                for permission in granted
                if access in _ACCESSES.get(permission.permType, ())
            )
            for access in Access
        )

    def _put_users(self, users: Iterable[User]) -> Rows:
        stored: Rows = []
        for user in users:
            self._users[user.name.decode()] = user
            stored.append((USER_PREFIX + user.name, user.SerializeToString(deterministic=True)))
        return self._commit(stored)

    def _put_role(self, role: Role) -> Rows:
        self._roles[role.name.decode()] = role
        return self._commit([(ROLE_PREFIX + role.name, role.SerializeToString(deterministic=True))])

    def _commit(self, stored: Rows) -> Rows:
        self.revision += 1
        self._changed()
        return [*stored, (REVISION_ROW, _REVISION.pack(self.revision))]

    def _changed(self) -> None:
        self._rights.clear()
        self.has_news = True

    def announce(self) -> None:
        """Notifies the listeners of the changes since the last call.

        This is separate from applying a change, which must have the same result on every member,
        whereas listeners serve only this member's clients.
        """
        invalid, self._invalid, self.has_news = self._invalid, [], False
        for name in invalid:
            for invalidate in self.on_invalidate:
                invalidate(name)
        for listener in self.on_change:
            listener()


def _copy(message: M) -> M:
    copied = type(message)()
    copied.CopyFrom(message)
    return copied


def _is_for(permission: Permission, other: Permission) -> bool:
    return permission.key == other.key and permission.range_end == other.range_end
