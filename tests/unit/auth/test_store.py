"""The auth store. Its errors and revision increments are as observed on etcd 3.5.30."""

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.auth import errors
from rusd.auth.store import AccessType, AuthIdentity, AuthStore, RowWrites
from rusd.mvcc.store.backend import new_batch, scan_prefix
from rusd.pb.auth_pb2 import Permission, Role, User, UserAddOptions
from rusd.storage.engine import Engine
from tests.support.mvcc.keyspace_harness import fresh_directory
from tests.unit.auth.test_permissions import keys_in_range

READ = AccessType.READ
WRITE = AccessType.WRITE
WITH_PASSWORD = UserAddOptions()


def permission(
    key: bytes, range_end: bytes = b"", kind: "Permission.Type" = Permission.READWRITE
) -> Permission:
    return Permission(permType=kind, key=key, range_end=range_end)


def store_with_users() -> AuthStore:
    """Returns a store with root, and with alice, whose role grants the keys [b, d)."""
    store = AuthStore()
    store.add_user("root", b"hash", WITH_PASSWORD)
    store.add_role("root")
    store.grant_role("root", "root")
    store.add_user("alice", b"hash", WITH_PASSWORD)
    store.add_role("letters")
    store.grant_permission("letters", permission(b"b", b"d"))
    store.grant_role("alice", "letters")
    return store


@pytest.fixture
def store() -> AuthStore:
    made = store_with_users()
    made.enable()
    return made


def test_auth_revision_counts_changes_like_etcd() -> None:
    store = store_with_users()
    assert store.revision == 8
    store.grant_role("alice", "letters")
    assert store.revision == 8, "alice already has the role"
    store.enable()
    store.enable()
    assert store.revision == 8, "enabling auth does not count"
    store.disable()
    assert store.revision == 9
    store.disable()
    assert store.revision == 9
    store.grant_permission("letters", permission(b"b", b"d"))
    assert store.revision == 10, "the same grant again counts"
    store.delete_role("letters")
    store.change_password("alice", b"")
    store.delete_user("alice")
    assert store.revision == 13


def recreate_role(store: AuthStore) -> None:
    """Deletes and recreates a role, which must leave it granted to no user."""
    store.delete_role("letters")
    store.add_role("letters")
    store.grant_permission("letters", permission(b"b", b"d"))


@pytest.mark.parametrize(
    "change",
    [
        lambda s: s.revoke_role("alice", "letters"),
        lambda s: s.delete_role("letters"),
        lambda s: s.revoke_permission("letters", b"b", b"d"),
        lambda s: s.grant_permission("letters", permission(b"b", b"d", Permission.READ)),
        lambda s: s.delete_user("alice"),
        recreate_role,
    ],
)
def test_revocation_invalidates_cached_permission(
    store: AuthStore, change: Callable[[AuthStore], object]
) -> None:
    store.check(store.identity("alice"), WRITE, b"b", b"d")
    change(store)
    with pytest.raises(errors.PermissionDeniedError):
        store.check(store.identity("alice"), WRITE, b"b", b"d")


def test_unknown_permission_type_grants_nothing(store: AuthStore) -> None:
    granted = Permission(key=b"x")
    granted.ParseFromString(b"\x08\x07\x12\x01x")
    store.grant_permission("letters", granted)
    assert store.permissions("letters")[-1].permType == 7
    for access in AccessType:
        with pytest.raises(errors.PermissionDeniedError):
            store.check(store.identity("alice"), access, b"x", b"")


def test_listeners_are_notified_of_changes_and_invalidated_users() -> None:
    store = store_with_users()
    notifications: list[str] = []
    store.on_change.append(lambda: notifications.append("change"))
    store.on_user_invalidated.append(notifications.append)
    store.notify_listeners()  # of the changes that made the users
    notifications.clear()
    for change, expected in (
        (store.enable, ["change"]),
        (store.enable, []),
        (partial(store.change_password, "alice", b""), ["alice", "change"]),
        (partial(store.delete_user, "alice"), ["alice", "change"]),
        (store.disable, ["change"]),
        (store.disable, []),
    ):
        change()
        assert notifications == []
        if store.has_unnotified_changes:
            store.notify_listeners()
        assert notifications == expected
        notifications.clear()


def test_change_reports_only_the_users_whom_it_affects():
    store = AuthStore()
    for name in ("ann", "bob"):
        store.add_user(name, b"", WITH_PASSWORD)
    store.notify_listeners()
    reports = []
    store.on_permissions_changed.append(reports.append)
    permission = Permission(key=b"k")
    for change, expected in (
        (partial(store.add_role, "r"), []),
        (partial(store.grant_role, "ann", "r"), [{"ann"}]),
        (partial(store.grant_permission, "r", permission), [{"ann"}]),
        (partial(store.grant_role, "bob", "r"), [{"bob"}]),
        (partial(store.revoke_permission, "r", b"k", b""), [{"ann", "bob"}]),
        (partial(store.delete_user, "ann"), [{"ann"}]),
        (partial(store.delete_role, "r"), [{"bob"}]),
        (partial(store.add_role, "r"), []),
    ):
        change()
        store.notify_listeners()
        assert reports == expected
        reports.clear()


def write_rows(engine: Engine, rows: RowWrites) -> None:
    batch = new_batch()
    for name, row in rows:
        if row is None:
            batch.delete(name)
        else:
            batch.put(name, row)
    engine.tables.write(batch)


_NAMES = st.sampled_from(["root", "a", "b", ""])


_KEYS = st.sampled_from([b"", b"\0", b"a", b"b", b"c"])


_CHANGES = st.one_of(
    st.tuples(st.just("reload")),
    st.tuples(st.just("enable")),
    st.tuples(st.just("disable")),
    st.tuples(
        st.just("add_user"),
        _NAMES,
        st.binary(max_size=3),
        st.builds(UserAddOptions, no_password=st.booleans()),
    ),
    st.tuples(st.just("delete_user"), _NAMES),
    st.tuples(st.just("change_password"), _NAMES, st.binary(max_size=3)),
    st.tuples(st.just("grant_role"), _NAMES, _NAMES),
    st.tuples(st.just("revoke_role"), _NAMES, _NAMES),
    st.tuples(st.just("add_role"), _NAMES),
    st.tuples(st.just("delete_role"), _NAMES),
    st.tuples(
        st.just("grant_permission"),
        _NAMES,
        st.builds(
            permission,
            _KEYS,
            _KEYS,
            st.sampled_from([Permission.READ, Permission.WRITE, Permission.READWRITE]),
        ),
    ),
    st.tuples(st.just("revoke_permission"), _NAMES, _KEYS, _KEYS),
)


def store_contents(store: AuthStore) -> object:
    return (
        store.enabled,
        store.revision,
        [store.find_user(name) for name in store.users()],
        [(name, store.permissions(name)) for name in store.roles()],
    )


_SETUP: list[tuple[Any, ...]] = [
    *(("add_user", name, b"hash", WITH_PASSWORD) for name in ("root", "a", "b")),
    *(("add_role", name) for name in ("a", "b")),
    *(("grant_role", *pair) for pair in (("root", "root"), ("a", "a"), ("a", "b"), ("b", "b"))),
    ("grant_permission", "a", permission(b"a", b"b")),
    ("grant_permission", "b", permission(b"b", b"c", Permission.READ)),
    ("enable",),
    ("reload",),
]
_REQUESTS = {
    pair: keys_in_range(*pair)
    for pair in ((b"a", b""), (b"b", b""), (b"a", b"b"), (b"a", b"c"), (b"c", b"\0"))
}


class AuthModel:
    """Who may access what, derived from the accepted changes without merging or caching."""

    def __init__(self) -> None:
        self.enabled = False
        self.grants: set[tuple[str, str]] = set()
        """(user, role) pairs."""
        self.permissions: dict[tuple[str, bytes, bytes], int] = {}
        """Permission types by (role, key, range end)."""

    def apply(self, change: tuple[Any, ...]) -> None:
        match change:
            case ("enable" | "disable" as name,):
                self.enabled = name == "enable"
            case ("grant_role", user, role):
                self.grants.add((user, role))
            case ("revoke_role", user, role):
                self.grants.remove((user, role))
            case ("delete_user", user):
                self.grants = {each for each in self.grants if each[0] != user}
            case ("delete_role", role):
                self.grants = {each for each in self.grants if each[1] != role}
                self.permissions = {k: v for k, v in self.permissions.items() if k[0] != role}
            case ("grant_permission", role, granted):
                self.permissions[role, granted.key, granted.range_end] = granted.permType
            case ("revoke_permission", role, key, range_end):
                del self.permissions[role, key, range_end]

    def assert_agrees_with(self, store: AuthStore) -> None:
        kinds = {READ: Permission.READ, WRITE: Permission.WRITE}
        for user, access in product(("root", "a", "b"), AccessType):
            allowed: set[bytes] = set()
            for (role, key, range_end), kind in self.permissions.items():
                if (user, role) in self.grants and kind in (kinds[access], Permission.READWRITE):
                    allowed |= keys_in_range(key, range_end)
            may_do_all = not self.enabled or (user, "root") in self.grants
            for pair, keys in _REQUESTS.items():
                error = error_of(partial(store.check, store.identity(user), access, *pair))
                is_allowed = may_do_all or keys <= allowed
                assert error is (None if is_allowed else errors.PermissionDeniedError), (user, pair)


def error_of(call: Callable[[], object]) -> type[errors.AuthError] | None:
    try:
        call()
    except errors.AuthError as error:
        return type(error)
    return None


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with fresh_directory() as directory, closing(Engine(directory)) as opened:
        yield opened


@pytest.mark.medium
@given(changes=st.lists(_CHANGES, min_size=10, max_size=30), is_set_up=st.integers(0, 4).map(bool))
def test_auth_store_round_trips_through_backend_and_checks_like_a_model(
    engine: Engine, changes: list[tuple[Any, ...]], is_set_up: bool
) -> None:
    """Each comparison fills the store's permission cache, which the next change must invalidate.

    On "reload" the other store takes over, with the cache that it had when it fell behind.
    """
    state = engine.tables.state
    write_rows(engine, [(name, None) for name, _ in scan_prefix(state, b"auth/")])
    store = AuthStore()
    lagging = store_with_users()
    model = AuthModel()
    for change in [*(_SETUP if is_set_up else []), *changes, ("reload",)]:
        before = store_contents(store)
        if change == ("reload",):
            lagging.reload(state)
            assert store_contents(lagging) == store_contents(AuthStore.load(state)) == before
            store, lagging = lagging, store
        else:
            try:
                write_rows(engine, getattr(store, change[0])(*change[1:]))
            except errors.AuthError:
                assert store_contents(store) == before
                continue
            model.apply(change)
        model.assert_agrees_with(store)


def test_copy_of_another_store_writes_exactly_the_changed_rows(store: AuthStore) -> None:
    copy = AuthStore()
    with fresh_directory() as directory, closing(Engine(directory)) as engine:
        for change in store.enable, partial(store.delete_role, "letters"), store.disable:
            change()
            copied = (store.enabled, store.revision, *store.contents())
            write_rows(engine, copy.replace(*copied))
            assert store_contents(AuthStore.load(engine.tables.state)) == store_contents(store)
            assert copy.replace(*copied) == []


def test_reload_from_snapshot_drops_cached_permissions() -> None:
    lagging = AuthStore()
    current = AuthStore()
    with fresh_directory() as directory:
        engine = Engine(directory)
        for store in (lagging, current):
            write_rows(engine, store.add_user("root", b"hash", WITH_PASSWORD))
            write_rows(engine, store.add_role("root"))
            write_rows(engine, store.grant_role("root", "root"))
            write_rows(engine, store.add_user("alice", b"hash", WITH_PASSWORD))
            write_rows(engine, store.add_role("letters"))
            write_rows(engine, store.grant_role("alice", "letters"))
            write_rows(engine, store.grant_permission("letters", permission(b"b")))
            write_rows(engine, store.enable())
        lagging.check(lagging.identity("alice"), READ, b"b", b"")
        write_rows(engine, current.revoke_permission("letters", b"b", b""))
        lagging.reload(engine.tables.state)
        engine.close()
        vars(engine).clear()
    with pytest.raises(errors.PermissionDeniedError):
        lagging.check(lagging.identity("alice"), READ, b"b", b"")


def test_role_needs_a_name() -> None:
    with pytest.raises(errors.RoleEmptyError):
        AuthStore().add_role("")


@pytest.mark.parametrize(
    "change",
    [
        lambda s: s.delete_user("root"),
        lambda s: s.delete_role("root"),
        lambda s: s.revoke_role("root", "root"),
    ],
)
def test_root_can_lose_its_permissions_only_while_auth_is_disabled(
    store: AuthStore, change: Callable[[AuthStore], object]
) -> None:
    before = store_contents(store)
    with pytest.raises(errors.InvalidAuthMgmtError):
        change(store)
    assert store_contents(store) == before
    store.disable()
    assert change(store)


def test_only_a_granted_role_can_be_revoked(store: AuthStore) -> None:
    for user, role in ("alice", "root"), ("root", "letters"):
        with pytest.raises(errors.RoleNotGrantedError):
            store.revoke_role(user, role)
        store.grant_role(user, role)
        assert store.revoke_role(user, role)


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda s: s.add_user("", b"", WITH_PASSWORD), errors.UserEmptyError),
        (lambda s: s.add_user("alice", b"", WITH_PASSWORD), errors.UserAlreadyExistsError),
        (lambda s: s.delete_user("bob"), errors.UserNotFoundError),
        (lambda s: s.change_password("bob", b""), errors.UserNotFoundError),
        (lambda s: s.roles_of("bob"), errors.UserNotFoundError),
        (lambda s: s.grant_role("alice", "digits"), errors.RoleNotFoundError),
        (lambda s: s.add_role("letters"), errors.RoleAlreadyExistsError),
        (lambda s: s.delete_role("digits"), errors.RoleNotFoundError),
        (lambda s: s.grant_permission("letters", permission(b"")), errors.InvalidAuthMgmtError),
        (lambda s: s.revoke_permission("letters", b"b", b"c"), errors.PermissionNotGrantedError),
        (lambda s: s.revoke_permission("letters", b"a", b"d"), errors.PermissionNotGrantedError),
    ],
)
def test_invalid_request_raises_and_changes_nothing(
    store: AuthStore, call: Callable[[AuthStore], object], error: type[errors.AuthError]
) -> None:
    before = store_contents(store)
    assert error_of(partial(call, store)) is error
    assert store_contents(store) == before


def test_enabling_auth_needs_root_with_the_root_role_and_writes_stable_rows() -> None:
    store = AuthStore()
    assert not store.has_unnotified_changes
    assert error_of(store.enable) is errors.RootUserNotExistError
    assert store.add_user("root", b"h", WITH_PASSWORD) == [
        (b"auth/user/root", b"\x0a\x04root\x12\x01h\x22\x00"),
        (b"auth/revision", b"\0\0\0\0\0\0\0\2"),
    ]
    assert error_of(store.enable) is errors.RootRoleNotExistError
    store.grant_role("root", "root")
    assert store.enable() == [(b"auth/enabled", b"\1")]
    assert store.add_role("r")[0] == (b"auth/role/r", b"\x0a\x01r")


def test_deletions_and_disabling_auth_delete_their_rows(store: AuthStore) -> None:
    assert store.delete_user("alice")[:-1] == [(b"auth/user/alice", None)]
    assert store.delete_role("letters")[:-1] == [(b"auth/role/letters", None)]
    assert store.disable()[:-1] == [(b"auth/enabled", None)]


@pytest.mark.parametrize(
    ("identity", "key_error", "admin_error"),
    [
        (None, errors.UserEmptyError, errors.UserEmptyError),
        (AuthIdentity("bob", 8), errors.PermissionDeniedError, errors.PermissionDeniedError),
        (AuthIdentity("alice", 8), None, errors.PermissionDeniedError),
        (AuthIdentity("root", 7), errors.AuthOldRevisionError, None),
        (AuthIdentity("root", 9), None, None),
    ],
)
def test_identity_is_checked_only_while_auth_is_enabled(
    store: AuthStore,
    identity: AuthIdentity | None,
    key_error: type[errors.AuthError] | None,
    admin_error: type[errors.AuthError] | None,
) -> None:
    checks = [partial(store.check, identity, READ, b"b", b""), partial(store.check_admin, identity)]
    assert [error_of(check) for check in checks] == [key_error, admin_error]
    assert store.is_root(identity) is (admin_error is None)
    store.disable()
    assert [error_of(check) for check in checks] == [None, None]


def test_roles_and_permissions_are_sorted_with_one_permission_per_range(store: AuthStore) -> None:
    granted = [permission(b"a", b"d"), permission(b"b", b"d", Permission.READ), permission(b"b")]
    for each in granted:
        store.grant_permission("letters", each)
    assert store.permissions("letters") == granted
    store.revoke_permission("letters", b"b", b"d")
    assert store.permissions("letters") == [granted[0], granted[2]]
    assert store.permissions("root") == [permission(b"", b"\0")]
    store.grant_role("root", "letters")
    assert store.roles_of("root") == store.roles() == ["letters", "root"]


def test_grant_also_narrows_a_duplicate_permission_from_etcd(store: AuthStore) -> None:
    users, _ = store.contents()
    granted = [permission(b"b", b"d", Permission.READ), permission(b"b"), permission(b"b")]
    store.replace(
        store.enabled, store.revision, users, [Role(name=b"letters", keyPermission=granted)]
    )
    store.check(store.identity("alice"), WRITE, b"b", b"")
    store.grant_permission("letters", permission(b"b", kind=Permission.READ))
    store.check(store.identity("alice"), READ, b"b", b"")
    with pytest.raises(errors.PermissionDeniedError):
        store.check(store.identity("alice"), WRITE, b"b", b"")


def test_only_a_deletion_or_a_new_password_invalidates_a_user(store: AuthStore) -> None:
    invalidated: list[str] = []
    store.on_user_invalidated.append(invalidated.append)
    for name in ("bob", "carol"):
        store.add_user(name, b"hash", WITH_PASSWORD)
    store.change_password("root", b"hash")
    store.change_password("carol", b"new")
    hashes = {b"root": b"hash", b"alice": b"new", b"carol": b"new"}
    users = [User(name=name, password=hashed) for name, hashed in hashes.items()]
    store.replace(store.enabled, 20, users, [])
    store.notify_listeners()
    assert invalidated == ["carol", "alice", "bob"]


def test_granted_role_that_does_not_exist_grants_nothing(store: AuthStore) -> None:
    alice = User(name=b"alice", roles=["digits", "letters"])
    letters = Role(name=b"letters", keyPermission=[permission(b"a")])
    store.replace(store.enabled, 20, [alice], [letters])
    check = partial(store.check, store.identity("alice"), READ)
    outcomes = [error_of(partial(check, key, b"")) for key in (b"a", b"1")]
    assert outcomes == [None, errors.PermissionDeniedError]


def test_permissions_of_a_copied_role_are_found_in_any_order() -> None:
    store = AuthStore()
    granted = [Permission(key=key) for key in (b"c", b"a", b"b", b"a")]
    store.replace(False, 5, [], [Role(name=b"copied", keyPermission=granted)])
    store.grant_permission("copied", Permission(key=b"b", range_end=b"c"))
    store.revoke_permission("copied", b"a", b"")
    store.revoke_permission("copied", b"c", b"")
    left = [(each.key, each.range_end) for each in store.permissions("copied")]
    assert left == [(b"b", b""), (b"b", b"c")]
