"""The auth store. Its errors and revision increments are as observed on etcd 3.5.30."""

from collections.abc import Callable
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.auth import errors
from rusd.auth.store import AccessType, AuthStore, RowWrites
from rusd.mvcc.backend import new_batch
from rusd.pb.auth_pb2 import Permission, UserAddOptions
from rusd.storage.engine import Engine
from tests.unit.mvcc.keyspace_harness import fresh_directory

READ, WRITE = AccessType.READ, AccessType.WRITE
PASSWORD = UserAddOptions()


def permission(
    key: bytes, range_end: bytes = b"", kind: "Permission.Type" = Permission.READWRITE
) -> Permission:
    return Permission(permType=kind, key=key, range_end=range_end)


def with_users() -> AuthStore:
    """Returns a store with root, and with alice, whose role grants the keys [b, d)."""
    store = AuthStore()
    store.add_user("root", b"hash", PASSWORD)
    store.add_role("root")
    store.grant_role("root", "root")
    store.add_user("alice", b"hash", PASSWORD)
    store.add_role("letters")
    store.grant_permission("letters", permission(b"b", b"d"))
    store.grant_role("alice", "letters")
    return store


@pytest.fixture
def store() -> AuthStore:
    made = with_users()
    made.enable()
    return made


def test_only_changes_count() -> None:
    store = with_users()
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


def made_again(store: AuthStore) -> None:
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
        made_again,
    ],
)
def test_a_right_that_was_used_and_taken_is_gone(
    store: AuthStore, change: Callable[[AuthStore], object]
) -> None:
    store.check(store.identity("alice"), WRITE, b"b", b"d")
    change(store)
    with pytest.raises(errors.PermissionDeniedError):
        store.check(store.identity("alice"), WRITE, b"b", b"d")


def test_a_type_that_is_none_gives_no_right(store: AuthStore) -> None:
    granted = Permission(key=b"x")
    granted.ParseFromString(b"\x08\x07\x12\x01x")
    store.grant_permission("letters", granted)
    assert store.permissions("letters")[-1].permType == 7
    for access in AccessType:
        with pytest.raises(errors.PermissionDeniedError):
            store.check(store.identity("alice"), access, b"x", b"")


def test_listeners_hear_of_changes_and_of_passwords_that_are_no_longer_good() -> None:
    store = with_users()
    heard: list[str] = []
    store.on_change.append(lambda: heard.append("change"))
    store.on_invalidate.append(heard.append)
    store.notify_listeners()  # of the changes that made the users
    heard.clear()
    for change, expected in (
        (store.enable, ["change"]),
        (partial(store.change_password, "alice", b""), ["alice", "change"]),
        (partial(store.delete_user, "alice"), ["alice", "change"]),
        (store.disable, ["change"]),
        (store.disable, []),
    ):
        change()
        assert heard == []
        if store.has_unnotified_changes:
            store.notify_listeners()
        assert heard == expected
        heard.clear()


def write(engine: Engine, rows: RowWrites) -> None:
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


def content(store: AuthStore) -> object:
    return (
        store.enabled,
        store.revision,
        [store.find_user(name) for name in store.users()],
        [(name, store.permissions(name)) for name in store.roles()],
    )


@given(st.lists(_CHANGES, max_size=30))
def test_what_is_stored_is_the_store(changes: list[tuple[object, ...]]) -> None:
    store = AuthStore()
    with fresh_directory() as directory:
        engine = Engine(directory)
        for name, *arguments in changes:
            try:
                write(engine, getattr(store, str(name))(*arguments))
            except errors.AuthError:
                continue
        loaded = AuthStore.load(engine.tables.state)
        again = with_users()
        again.reload(engine.tables.state)
        engine.close()
        vars(engine).clear()
    assert content(loaded) == content(store)
    assert content(again) == content(store)


def test_reload_from_snapshot_drops_cached_permissions() -> None:
    lagging, current = AuthStore(), AuthStore()
    with fresh_directory() as directory:
        engine = Engine(directory)
        for store in (lagging, current):
            write(engine, store.add_user("root", b"hash", PASSWORD))
            write(engine, store.add_role("root"))
            write(engine, store.grant_role("root", "root"))
            write(engine, store.add_user("alice", b"hash", PASSWORD))
            write(engine, store.add_role("letters"))
            write(engine, store.grant_role("alice", "letters"))
            write(engine, store.grant_permission("letters", permission(b"b")))
            write(engine, store.enable())
        lagging.check(lagging.identity("alice"), READ, b"b", b"")
        write(engine, current.revoke_permission("letters", b"b", b""))
        lagging.reload(engine.tables.state)
        engine.close()
        vars(engine).clear()
    with pytest.raises(errors.PermissionDeniedError):
        lagging.check(lagging.identity("alice"), READ, b"b", b"")
