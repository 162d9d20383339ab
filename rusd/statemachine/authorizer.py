"""Checks the rights that a request needs, while auth is on: to keys, to all keys attached to a
lease, or root's.
"""

from collections.abc import Generator, Iterable
from typing import Final, Protocol

from rusd.auth.errors import AuthOldRevisionError, PermissionDeniedError, UserEmptyError
from rusd.auth.store import Access, AuthStore, Identity
from rusd.mvcc.fast_path import Txn
from rusd.mvcc.txn import DELETE_RANGE, PUT, Need, PlainPut, needs_of
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from rusd.statemachine.lessor import Lease, Lessor

_SLICE: Final = 2000
"""Keys checked in a slice: about two milliseconds."""

_MOST_WRITABLE: Final = 10_000
"""Most pairs of a lease and a user for which the right to write all keys is remembered."""

READ, WRITE = Access.READ, Access.WRITE


class Span(Protocol):
    """A message with a range: RangeRequest, DeleteRangeRequest, Compare, WatchCreateRequest."""

    @property
    def key(self) -> bytes: ...
    @property
    def range_end(self) -> bytes: ...


class Rights:
    """Checks requests against the users and roles that are applied here. Raises AuthError."""

    def __init__(self, store: AuthStore, lessor: Lessor) -> None:
        self.store, self._lessor = store, lessor
        self._writable: dict[tuple[int, int, str], _Writable] = {}
        """By lease, position of its grant, and user."""

    def user(self, identity: Identity | None) -> None:
        """Any user may ask, but no anonymous caller. As in etcd, a token from an older auth
        revision is accepted, but the user must still exist.
        """
        if identity is None:
            raise UserEmptyError
        if self.store.find(identity.user) is None:
            raise PermissionDeniedError

    def admin(self, identity: Identity | None) -> None:
        """Only a user with the role root may ask."""
        self.store.check_admin(identity)

    def range(self, identity: Identity | None, request: Span) -> None:
        """Reading a range needs the right to the whole of it."""
        self.store.check(identity, READ, request.key, request.range_end)

    def put(self, identity: Identity | None, request: PutRequest | PlainPut) -> None:
        if isinstance(request, PlainPut):
            self.store.check(identity, WRITE, request.key, b"")
        else:
            self._have(identity, needs_of(PUT, request))

    def delete_range(self, identity: Identity | None, request: DeleteRangeRequest) -> None:
        self._have(identity, needs_of(DELETE_RANGE, request))

    def txn(self, identity: Identity | None, request: Txn) -> None:
        """An empty transaction needs no permission, but, as in etcd, a token of this revision."""
        needs = request.needs()
        if not needs and identity is not None and identity.revision < self.store.revision:
            raise AuthOldRevisionError
        self._have(identity, needs)

    def _have(self, identity: Identity | None, needs: list[Need]) -> None:
        """Who attaches a key to a lease must have the right to write all keys of that lease."""
        check = self.store.check
        for writes, key, end, lease in needs:
            check(identity, WRITE if writes else READ, key, end)
            if lease:
                self._attach(identity, lease, key)

    def forget(self) -> None:
        """Drops all remembered checks: the leases may be others now, as after a snapshot."""
        self._writable.clear()

    # Leases.

    def lease(self, identity: Identity | None, lease: int) -> None:
        """To revoke a lease or keep it alive needs the right to write all of its keys. As in etcd,
        root may do everything with leases, also with an older token.
        """
        self.user(identity)
        if lease in self._lessor and not self.store.is_root(identity):
            self._write_all(identity, self._lessor.get(lease))

    def shown(
        self, identity: Identity | None, keys: Iterable[Iterable[bytes]]
    ) -> Generator[None, None, None]:
        """To see leases needs the right to read all of their `keys`. Works in slices."""
        self.user(identity)
        if self.store.is_root(identity):
            return
        check, left = self.store.check, _SLICE
        for of_one in keys:
            left -= 1
            for key in of_one:
                check(identity, READ, key, b"")
                left -= 1
                if left <= 0:
                    left = _SLICE
                    yield

    def _attach(self, identity: Identity | None, lease: int, key: bytes) -> None:
        """Checks that a key, which the user may write, may also be attached to the lease."""
        if lease in self._lessor:
            found = self._lessor.get(lease)
            known = self._write_all(identity, found)
            if key not in found.keys:
                known.coming.add(key)

    def _write_all(self, identity: Identity | None, lease: Lease) -> "_Writable":
        """Checks all keys of a lease, and remembers the success: otherwise each key that is added
        to a lease of very many would cost a check of them all.
        """
        name = (lease.id, lease.granted, identity.user if identity is not None else "")
        known = self._writable.get(name)
        revision = self.store.revision
        # The remembered check was made for the present revision, and does not cover older tokens.
        is_old = identity is None or identity.revision < revision
        if known is None or is_old or not known.holds(lease, revision):
            check = self.store.check
            for key in lease.keys:
                check(identity, WRITE, key, b"")
            if len(self._writable) >= _MOST_WRITABLE:
                self._writable.clear()
            known = self._writable[name] = _Writable(revision, lease.attached)
        return known


class _Writable:
    """The remembered fact that one user may write all keys of a lease."""

    __slots__ = ("attached", "coming", "revision")

    def __init__(self, revision: int, attached: int) -> None:
        self.revision, self.attached = revision, attached
        self.coming: set[bytes] = set()
        """Keys that the user may write, and that the user's later requests attach. Some of these
        requests may have failed, and other users may have attached other keys meanwhile."""

    def holds(self, lease: Lease, revision: int) -> bool:
        """Whether the fact still holds: no key was attached since, or exactly those in `coming`."""
        if self.revision != revision:
            return False
        if self.attached + len(self.coming) != lease.attached or not self.coming <= lease.keys:
            return self.attached == lease.attached
        self.attached = lease.attached
        self.coming.clear()
        return True
