"""The auth store. Its errors and revision increments are as observed on etcd 3.5.30."""

from collections.abc import Callable
from contextlib import closing
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.auth import errors
from rusd.auth.store import AccessType, AuthStore, RowWrites
from rusd.mvcc.store.backend import new_batch
from rusd.pb.auth_pb2 import Permission, UserAddOptions
from rusd.storage.engine import Engine
from tests.support.mvcc.keyspace_harness import fresh_directory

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


@given(st.lists(_CHANGES, max_size=30))
@pytest.mark.medium
def test_auth_store_round_trips_through_backend(changes: list[tuple[object, ...]]) -> None:
    store = AuthStore()
    with fresh_directory() as directory:
        engine = Engine(directory)
        for name, *arguments in changes:
            try:
                write_rows(engine, getattr(store, str(name))(*arguments))
            except errors.AuthError:
                continue
        loaded = AuthStore.load(engine.tables.state)
        reloaded = store_with_users()
        reloaded.reload(engine.tables.state)
        engine.close()
        vars(engine).clear()
    assert store_contents(loaded) == store_contents(store)
    assert store_contents(reloaded) == store_contents(store)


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
