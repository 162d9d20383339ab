"""The auth store: a cluster's users, roles and permissions, and the checks against them.

Changes come from the Raft log and are deterministic. Each returns the state table rows to write.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Container, Iterable
from enum import IntEnum
from operator import attrgetter
from typing import Final, TypeVar

from rocksdict import Rdict

from rusd.auth import errors
from rusd.auth.permissions import UNBOUNDED_END, IntervalSet, is_valid_range
from rusd.mvcc.store.backend import get, scan_prefix
from rusd.pb.auth_pb2 import Permission, Role, User, UserAddOptions
from rusd.wire.service import AuthIdentity as AuthIdentity

M = TypeVar("M", User, Role)

ROOT: Final = "root"
"""The name of the user that must exist while auth is enabled, and of the role with all
permissions.
"""

AUTH_ENABLED_ROW: Final = b"auth/enabled"
"""The name of the state table row that exists only while auth is enabled."""
AUTH_REVISION_ROW: Final = b"auth/revision"
USER_PREFIX: Final = b"auth/user/"
"""The name prefix of the state table rows that each hold a serialized `authpb.User`, whose
`password` is the bcrypt hash.
"""
ROLE_PREFIX: Final = b"auth/role/"
"""The name prefix of the state table rows that each hold a serialized `authpb.Role`."""
VALID_SINCE_PREFIX: Final = b"auth_valid_since/"
"""The name prefix of the state table rows that each hold an entry of `AuthStore._valid_since`. They
are outside "auth/", because backups do not need them.
"""

_ROOT_PERMISSION: Final = Permission(permType=Permission.READWRITE, range_end=b"\0")
_ENABLED_VALUE: Final = b"\x01"
_REVISION_STRUCT: Final = struct.Struct(">Q")
_FIRST_REVISION: Final = 1
_ALL_USERS: Final = ""
"""Stands for all users in `AuthStore._valid_since`. No user can have this name."""
_PERMISSION_KEY: Final = attrgetter("key")

RowWrites = list[tuple[bytes, bytes | None]]
"""Changes to write to the backend's state table, as (row name, value) pairs. A value of None
deletes the row.
"""


class AccessType(IntEnum):
    """The type of access to keys that a request requires."""

    READ = 0
    WRITE = 1


_ACCESS_BY_PERMISSION_TYPE: Final = {
    Permission.READ: (AccessType.READ,),
    Permission.WRITE: (AccessType.WRITE,),
    Permission.READWRITE: (AccessType.READ, AccessType.WRITE),
}


_ALL_KEYS: Final = IntervalSet([(b"", UNBOUNDED_END)])


class AuthStore:
    """The in-memory users and roles of a cluster, with permission checks.

    Methods that change them return the rows to persist, or raise an `AuthError` without changing
    anything. Only these methods and `reload` may set `enabled` and `revision`.
    """

    def __init__(self) -> None:
        self.enabled = False
        self.revision = _FIRST_REVISION
        """The auth revision, which increases with every change to users, roles or permissions.

        `check_revision` decides about a request that was authenticated at an older revision.
        """
        self.records_valid_since = False
        """Whether the cluster's feature level allows the rows of `_valid_since`."""
        self._valid_since: dict[str, int] = {}
        """The auth revision at which each user was created or got its password. It is replicated.

        `_ALL_USERS` has the revision at which these records begin. Without that entry, nothing is
        known about earlier revisions, as after an upgrade or a restore.
        """
        self.has_unnotified_changes = False
        """Whether anything has changed since the last `notify_listeners`."""
        self.on_change: list[Callable[[], None]] = []
        """Listeners that `notify_listeners` calls after any change."""
        self.on_user_invalidated: list[Callable[[str], None]] = []
        """Listeners called with the name of each user that was deleted or whose password changed.

        They run before the `on_change` listeners, so that such a user's client is told to log in
        again rather than that it lacks a permission.
        """
        self.on_logout: list[Callable[[str], None]] = []
        """Listeners called, after those of `on_change`, with each user that has logged out."""
        self.on_user_deleted: list[Callable[[str], None]] = []
        """Listeners that `delete_user` calls at once, because the name may soon be another user's.
        They must not raise.
        """
        self.on_user_added: list[Callable[[str, int], None]] = []
        """Like `on_user_deleted`, for `add_user`. They also get an auth revision that is not before
        the last restore, and since which every change is known; 0 if there is none.
        """
        self.on_permissions_changed: list[Callable[[Container[str]], None]] = []
        """Listeners called, after those of `on_change`, with the names of the users whose
        permissions may have changed. They are not called for a change that affects no user.
        """
        self._invalidated_users: list[str] = []
        self._logged_out_users: set[str] = set()
        self._affected_users: set[str] | None = set()
        """The users for `on_permissions_changed`; None for everyone, anonymous clients included."""
        self._grantees_by_role: dict[str, set[str]] = {}
        self._users: dict[str, User] = {}
        self._password_revisions: dict[str, int] = {}
        """For each user, an auth revision since which its password has not changed. It is not
        replicated: after a restart it is the revision that was loaded.
        """
        self._roles: dict[str, Role] = {}
        """The permissions of each role are sorted by key, as in etcd."""
        self._permission_cache: dict[str, tuple[IntervalSet, ...]] = {}
        """For each user name, the key ranges that the user may read and may write, indexed by
        `AccessType`. `_mark_changed` removes the users whom a change affects.
        """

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
        self.enabled = get(state, AUTH_ENABLED_ROW) is not None
        revision = get(state, AUTH_REVISION_ROW)
        self.revision = (
            _FIRST_REVISION if revision is None else _REVISION_STRUCT.unpack(revision)[0]
        )
        self._valid_since = {
            name.removeprefix(VALID_SINCE_PREFIX).decode(): _REVISION_STRUCT.unpack(row)[0]
            for name, row in scan_prefix(state, VALID_SINCE_PREFIX)
        }
        users = (User.FromString(row) for _, row in scan_prefix(state, USER_PREFIX))
        roles = (Role.FromString(row) for _, row in scan_prefix(state, ROLE_PREFIX))
        self._set_users_and_roles(users, roles)

    def _set_users_and_roles(self, users: Iterable[User], roles: Iterable[Role]) -> None:
        before = self._users
        self._users = {user.name.decode(): user for user in users}
        for name, user in before.items():
            now = self._users.get(name)
            if now is None or now.password != user.password:
                self._invalidated_users.append(name)
        self._password_revisions = {
            name: self._password_revisions[name]
            if name in before and before[name].password == user.password
            else self.revision
            for name, user in self._users.items()
        }
        self._roles = {role.name.decode(): role for role in roles}
        for role in self._roles.values():
            # Safety: a revocation bisects, so it could miss a permission that is out of order.
            role.keyPermission.sort(key=_PERMISSION_KEY)
        self._grantees_by_role = {}
        for name, user in self._users.items():
            self._reindex_roles(name, (), user.roles)
        # Safety: `_mark_changed` clears the permission cache. Otherwise users would keep the
        # permissions of the roles that were just replaced.
        self._mark_changed(None)

    # The methods below query the auth store's users, roles and permissions.

    def identity(self, user: str) -> AuthIdentity:
        """Returns a user's identity at the current auth revision."""
        return AuthIdentity(user, self.revision)

    def check(
        self, identity: AuthIdentity | None, access: AccessType, key: bytes, range_end: bytes
    ) -> None:
        """Raises an `AuthError` unless auth is disabled or the user may access the whole range."""
        if self.enabled and not self.permitted_keys(identity, access).covers(key, range_end):
            raise errors.PermissionDeniedError

    def permitted_keys(self, identity: AuthIdentity | None, access: AccessType) -> IntervalSet:
        """Returns the keys that a user may access while auth is enabled. The same object is
        returned until a change affects the user. Raises an `AuthError` if the identity is not
        valid.
        """
        if identity is None:
            raise errors.UserEmptyError
        name, revision = identity
        if revision < self.revision:
            self.check_revision(identity)
        permissions = self._permission_cache.get(name)
        if permissions is None:
            user = self._users.get(name)
            if user is None:
                raise errors.PermissionDeniedError
            permissions = self._permission_cache[name] = self._merge_permissions(user)
        return permissions[access]

    def check_revision(self, identity: AuthIdentity) -> None:
        """Raises `AuthOldRevisionError` unless a request still belongs to the user who sent it.

        etcd rejects every request that is in flight during any change to users or roles. Here such
        a request is judged by its user's current permissions, unless that user may since have been
        deleted, created again or given another password.
        """
        name, revision = identity
        if revision >= self.revision:
            return
        begin = self._valid_since.get(_ALL_USERS, self.revision)
        # Safety: a new user of the same name must not inherit the request, and a replaced password
        # must not write.
        if name not in self._users or revision < self._valid_since.get(name, begin):
            raise errors.AuthOldRevisionError

    def check_admin(self, identity: AuthIdentity | None) -> None:
        """Raises an `AuthError` unless auth is disabled or the user currently has the root role."""
        if not self.enabled:
            return
        if identity is None:
            raise errors.UserEmptyError
        if not self.is_root(identity):
            raise errors.PermissionDeniedError

    def is_root(self, identity: AuthIdentity | None) -> bool:
        """Returns whether the user currently has the root role, regardless of the identity's
        revision.
        """
        user = self._users.get(identity.user) if identity is not None else None
        return user is not None and ROOT in user.roles

    def is_replaced_admin_login(self, identity: AuthIdentity) -> bool:
        """Returns whether a user with the root role may have got another password since the login
        at the identity's revision. Only checks of keys reject an old revision automatically.
        """
        return (
            self.is_root(identity) and identity.revision < self._password_revisions[identity.user]
        )

    def find_user(self, name: str) -> User | None:
        """Returns the user with this name, or None."""
        return self._users.get(name)

    def roles_of(self, name: str) -> list[str]:
        """Returns the names of a user's roles. Raises `UserNotFoundError`."""
        return list(self._require_user(name).roles)

    def users(self) -> list[str]:
        """Returns all user names, sorted bytewise."""
        return sorted(self._users, key=str.encode)

    def roles(self) -> list[str]:
        """Returns all role names, sorted bytewise."""
        return sorted(self._roles, key=str.encode)

    def contents(self) -> tuple[list[User], list[Role]]:
        """Returns all users and roles as they are stored. The caller must not change them."""
        return list(self._users.values()), list(self._roles.values())

    def permissions(self, role: str) -> list[Permission]:
        """Returns a role's permissions, sorted by key. The root role has a single one for
        all keys.
        """
        granted = self._require_role(role).keyPermission
        return [_ROOT_PERMISSION] if role == ROOT else list(granted)

    # The methods below change the auth store, and return the database rows to write.

    def replace(
        self, enabled: bool, revision: int, users: Iterable[User], roles: Iterable[Role]
    ) -> RowWrites:
        """Replaces the store's content with a copy of another cluster's, on a standby."""
        before = self._rows()
        self.enabled = enabled
        self.revision = revision
        self._set_users_and_roles(map(_copy, users), map(_copy, roles))
        after = self._rows()
        names = sorted(before.keys() | after.keys())
        changed = [(name, after.get(name)) for name in names if after.get(name) != before.get(name)]
        return [*changed, *self._forget_valid_since()]

    def skip_to_revision(self, revision: int) -> RowWrites:
        """Raises the auth revision after a recovery, which ends all earlier JWTs."""
        self.revision = revision
        self._password_revisions = dict.fromkeys(self._users, revision)
        self._mark_changed(())
        return [(AUTH_REVISION_ROW, _REVISION_STRUCT.pack(revision)), *self._forget_valid_since()]

    def _rows(self) -> dict[bytes, bytes]:
        rows = {AUTH_REVISION_ROW: _REVISION_STRUCT.pack(self.revision)}
        if self.enabled:
            rows[AUTH_ENABLED_ROW] = _ENABLED_VALUE
        for prefix, items in ((USER_PREFIX, self._users), (ROLE_PREFIX, self._roles)):
            for item in items.values():
                rows[prefix + item.name] = item.SerializeToString(deterministic=True)
        return rows

    def enable(self) -> RowWrites:
        """Enables auth. The root user must exist and have the root role."""
        if self.enabled:
            return []
        root = self._users.get(ROOT)
        if root is None:
            raise errors.RootUserNotExistError
        if ROOT not in root.roles:
            raise errors.RootRoleNotExistError
        self.enabled = True
        self._mark_changed(None)
        return [(AUTH_ENABLED_ROW, _ENABLED_VALUE)]

    def disable(self) -> RowWrites:
        """Disables auth. Does nothing if it is already disabled."""
        if not self.enabled:
            return []
        self.enabled = False
        return [*self._bump_revision([(AUTH_ENABLED_ROW, None)], ()), *self._forget_valid_since()]

    def add_user(self, name: str, password_hash: bytes, options: UserAddOptions) -> RowWrites:
        """Adds a user with a bcrypt password hash. The name must be new and not empty."""
        if not name:
            raise errors.UserEmptyError
        if name in self._users:
            raise errors.UserAlreadyExistsError
        rows = self._put_users([User(name=name.encode(), password=password_hash, options=options)])
        for listener in self.on_user_added:
            listener(name, self._valid_since.get(_ALL_USERS, 0))
        return rows

    def delete_user(self, name: str) -> RowWrites:
        """Deletes a user. The root user cannot be deleted while auth is enabled."""
        if self.enabled and name == ROOT:
            raise errors.InvalidAuthMgmtError
        self._reindex_roles(name, self._require_user(name).roles, ())
        self._invalidated_users.append(name)
        del self._users[name]
        del self._password_revisions[name]
        for listener in self.on_user_deleted:
            listener(name)
        rows: RowWrites = [(USER_PREFIX + name.encode(), None)]
        if self._valid_since.pop(name, None) is not None:
            rows.append((VALID_SINCE_PREFIX + name.encode(), None))
        return self._bump_revision(rows, [name])

    def change_password(self, name: str, password_hash: bytes) -> RowWrites:
        """Sets a user's password hash. If it differs, the user's tokens are invalidated."""
        user = _copy(self._require_user(name))
        if user.password != password_hash:
            user.password = password_hash
            self._invalidated_users.append(name)
        return self._put_users([user])

    def grant_role(self, name: str, role: str) -> RowWrites:
        """Grants a role to a user. Does nothing if the user already has it."""
        user = _copy(self._require_user(name))
        # The root role can be granted before it has been created. Any other role must exist.
        if role != ROOT:
            self._require_role(role)
        if role in user.roles:
            return []
        user.roles[:] = sorted([*user.roles, role], key=str.encode)
        return self._put_users([user])

    def revoke_role(self, name: str, role: str) -> RowWrites:
        """Revokes a role from a user. Root cannot lose the root role while auth is enabled."""
        if self.enabled and name == role == ROOT:
            raise errors.InvalidAuthMgmtError
        user = _copy(self._require_user(name))
        if role not in user.roles:
            raise errors.RoleNotGrantedError
        user.roles.remove(role)
        return self._put_users([user])

    def add_role(self, name: str) -> RowWrites:
        """Adds a role without permissions. The name must be new and not empty."""
        if not name:
            raise errors.RoleEmptyError
        if name in self._roles:
            raise errors.RoleAlreadyExistsError
        return self._put_role(Role(name=name.encode()))

    def delete_role(self, name: str) -> RowWrites:
        """Deletes a role, and revokes it from all users."""
        if self.enabled and name == ROOT:
            raise errors.InvalidAuthMgmtError
        self._require_role(name)
        del self._roles[name]
        names = sorted(self._grantees_by_role.get(name, ()), key=str.encode)
        grantees = [_copy(self._users[each]) for each in names]
        for user in grantees:
            user.roles.remove(name)
        return [(ROLE_PREFIX + name.encode(), None), *self._put_users(grantees)]

    def grant_permission(self, name: str, permission: Permission) -> RowWrites:
        """Adds a permission to a role, or changes the type of its permission for the same range."""
        if not is_valid_range(permission.key, permission.range_end):
            raise errors.InvalidAuthMgmtError
        role = _copy(self._require_role(name))
        same = _find_permissions(role, permission.key, permission.range_end)
        # A role that was copied from etcd can have several permissions for this range, because etcd
        # up to 3.7 looks for a duplicate only in the first permission with the same key. Change the
        # type of all of them, or one would keep granting the old access.
        for position in same:
            role.keyPermission[position].permType = permission.permType
        if not same:
            position = bisect_right(role.keyPermission, permission.key, key=_PERMISSION_KEY)
            role.keyPermission.insert(position, permission)
        return self._put_role(role)

    def revoke_permission(self, name: str, key: bytes, range_end: bytes) -> RowWrites:
        """Removes a role's permission for exactly this range. Raises
        `PermissionNotGrantedError`.
        """
        role = _copy(self._require_role(name))
        revoked = _find_permissions(role, key, range_end)
        if not revoked:
            raise errors.PermissionNotGrantedError
        for position in reversed(revoked):
            del role.keyPermission[position]
        return self._put_role(role)

    def _require_user(self, name: str) -> User:
        user = self._users.get(name)
        if user is None:
            raise errors.UserNotFoundError
        return user

    def _require_role(self, name: str) -> Role:
        role = self._roles.get(name)
        if role is None:
            raise errors.RoleNotFoundError
        return role

    def _merge_permissions(self, user: User) -> tuple[IntervalSet, ...]:
        """Returns the key ranges that a user's roles allow it to read and to write, indexed by
        `AccessType`.

        Roles that do not exist and unknown permission types grant nothing.
        """
        if ROOT in user.roles:
            return tuple(_ALL_KEYS for _ in AccessType)
        granted = [
            permission
            for name in user.roles
            if (role := self._roles.get(name)) is not None
            for permission in role.keyPermission
        ]
        return tuple(
            IntervalSet(
                (permission.key, permission.range_end)
                for permission in granted
                if access in _ACCESS_BY_PERMISSION_TYPE.get(permission.permType, ())
            )
            for access in AccessType
        )

    def _put_users(self, users: list[User]) -> RowWrites:
        stored: RowWrites = []
        names = [user.name.decode() for user in users]
        for name, user in zip(names, users, strict=True):
            before = self._users.get(name)
            if before is None or before.password != user.password:
                self._password_revisions[name] = self.revision + 1
                stored += self._record_valid_since(name, self.revision + 1)
            self._reindex_roles(name, () if before is None else before.roles, user.roles)
            self._users[name] = user
            stored.append((USER_PREFIX + user.name, user.SerializeToString(deterministic=True)))
        return self._bump_revision(stored, names)

    def _reindex_roles(self, user: str, before: Iterable[str], after: Iterable[str]) -> None:
        """Updates `_grantees_by_role` for a user whose roles change."""
        for role in set(before):
            self._grantees_by_role[role].remove(user)
            if not self._grantees_by_role[role]:
                del self._grantees_by_role[role]
        for role in after:
            self._grantees_by_role.setdefault(role, set()).add(user)

    def _put_role(self, role: Role) -> RowWrites:
        name = role.name.decode()
        self._roles[name] = role
        row = ROLE_PREFIX + role.name, role.SerializeToString(deterministic=True)
        return self._bump_revision([row], self._grantees_by_role.get(name, ()))

    def _record_valid_since(self, name: str, revision: int) -> RowWrites:
        if not self.records_valid_since:
            return []
        self._valid_since[name] = revision
        return [(VALID_SINCE_PREFIX + name.encode(), _REVISION_STRUCT.pack(revision))]

    def _forget_valid_since(self) -> RowWrites:
        """Makes `check_revision` reject every request from before the current revision."""
        names = sorted(self._valid_since)
        self._valid_since = {}
        return [(VALID_SINCE_PREFIX + name.encode(), None) for name in names]

    def _bump_revision(self, stored: RowWrites, affected_users: Collection[str]) -> RowWrites:
        if _ALL_USERS not in self._valid_since:
            stored = [*stored, *self._record_valid_since(_ALL_USERS, self.revision)]
        self.revision += 1
        self._mark_changed(affected_users)
        return [*stored, (AUTH_REVISION_ROW, _REVISION_STRUCT.pack(self.revision))]

    def _mark_changed(self, affected_users: Collection[str] | None) -> None:
        """Records a change that may alter the permissions of some users, or with None of all."""
        self.has_unnotified_changes = True
        if affected_users is None:
            self._permission_cache.clear()
            self._affected_users = None
            return
        for name in affected_users:
            self._permission_cache.pop(name, None)
        if self._affected_users is not None:
            self._affected_users.update(affected_users)

    def note_logout(self, name: str) -> None:
        """Records for the listeners that some tokens of a user have ended."""
        self._logged_out_users.add(name)
        self._mark_changed(())

    def notify_listeners(self) -> None:
        """Notifies the listeners of the changes since the last call.

        This is separate from applying a change, which must have the same result on every member,
        whereas listeners serve only this member's clients.
        """
        invalidated = self._invalidated_users
        self._invalidated_users = []
        affected = _Everyone() if self._affected_users is None else self._affected_users
        self._affected_users = set()
        self.has_unnotified_changes = False
        for name in invalidated:
            for invalidate in self.on_user_invalidated:
                invalidate(name)
        for listener in self.on_change:
            listener()
        while self._logged_out_users:
            name = self._logged_out_users.pop()
            for end_streams in self.on_logout:
                end_streams(name)
        if affected:
            for recheck in self.on_permissions_changed:
                recheck(affected)


class _Everyone:
    """A container of all user names."""

    def __contains__(self, _name: object) -> bool:
        return True


def _copy(message: M) -> M:
    copied = type(message)()
    copied.CopyFrom(message)
    return copied


def _find_permissions(role: Role, key: bytes, range_end: bytes) -> list[int]:
    """Returns the positions of a role's permissions for exactly this range, in ascending order."""
    granted = role.keyPermission
    first = bisect_left(granted, key, key=_PERMISSION_KEY)
    last = bisect_right(granted, key, first, key=_PERMISSION_KEY)
    return [each for each in range(first, last) if granted[each].range_end == range_end]
