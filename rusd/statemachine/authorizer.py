"""Checks a request's permissions while auth is enabled: on keys, on a lease's keys, or as root."""

from collections.abc import Generator, Iterable
from typing import Final, Protocol

from rusd.auth.errors import AuthOldRevisionError, PermissionDeniedError, UserEmptyError
from rusd.auth.store import AccessType, AuthIdentity, AuthStore
from rusd.mvcc.fast_path import ParsedTxn
from rusd.mvcc.txn import DELETE_RANGE, PUT, PlainPut, RequiredPermission, permissions_for_op
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from rusd.statemachine.lessor import Lease, Lessor

_SLICE: Final = 2000
"""The number of keys checked in one step, which takes about 2 ms."""

_MOST_WRITABLE: Final = 10_000
"""The maximum number of (lease, user) pairs whose successful write check is cached."""

READ, WRITE = AccessType.READ, AccessType.WRITE


class Span(Protocol):
    """A message with a key range: RangeRequest, DeleteRangeRequest, Compare or
    WatchCreateRequest.
    """

    @property
    def key(self) -> bytes: ...
    @property
    def range_end(self) -> bytes: ...


class Rights:
    """Checks requests against the applied users and roles. Each check raises AuthError on failure.

    An identity of None is an anonymous caller.
    """

    def __init__(self, store: AuthStore, lessor: Lessor) -> None:
        self.store, self._lessor = store, lessor
        self._writable: dict[tuple[int, int, str], _Writable] = {}
        """Cached checks, keyed by lease ID, the log index of its grant, and user name."""

    def user(self, identity: AuthIdentity | None) -> None:
        """Requires an authenticated user.

        As in etcd, a token from an older auth revision is accepted, but its user must still exist.
        """
        if identity is None:
            raise UserEmptyError
        if self.store.find_user(identity.user) is None:
            raise PermissionDeniedError

    def admin(self, identity: AuthIdentity | None) -> None:
        """Requires a user with the root role."""
        self.store.check_admin(identity)

    def range(self, identity: AuthIdentity | None, request: Span) -> None:
        """Requires read permission on the whole key range."""
        self.store.check(identity, READ, request.key, request.range_end)

    def put(self, identity: AuthIdentity | None, request: PutRequest | PlainPut) -> None:
        """Requires write permission on the key and on its lease's keys, and read permission for
        `prev_kv`.
        """
        if isinstance(request, PlainPut):
            self.store.check(identity, WRITE, request.key, b"")
        else:
            self._have(identity, permissions_for_op(PUT, request))

    def delete_range(self, identity: AuthIdentity | None, request: DeleteRangeRequest) -> None:
        """Requires write permission on the range, and read permission if `prev_kv` is set."""
        self._have(identity, permissions_for_op(DELETE_RANGE, request))

    def txn(self, identity: AuthIdentity | None, request: ParsedTxn) -> None:
        """Requires the permissions for every comparison and operation of a transaction.

        As in etcd, an empty transaction needs no permission, but its token must have the current
        auth revision.
        """
        needs = request.required_permissions()
        if not needs and identity is not None and identity.revision < self.store.revision:
            raise AuthOldRevisionError
        self._have(identity, needs)

    def _have(self, identity: AuthIdentity | None, needs: list[RequiredPermission]) -> None:
        """Checks each required permission. Attaching a key to a lease requires write permission on
        all of that lease's keys.
        """
        check = self.store.check
        for writes, key, end, lease in needs:
            check(identity, WRITE if writes else READ, key, end)
            if lease:
                self._attach(identity, lease, key)

    def forget(self) -> None:
        """Drops all cached checks, because the leases may have been replaced, for example by a
        snapshot.
        """
        self._writable.clear()

    # Leases.

    def lease(self, identity: AuthIdentity | None, lease: int) -> None:
        """Requires write permission on all of a lease's keys, in order to revoke or renew it.

        As in etcd, root may do anything with leases, even with a token from an older auth revision.
        """
        self.user(identity)
        if lease in self._lessor and not self.store.is_root(identity):
            self._write_all(identity, self._lessor.get(lease))

    def shown(
        self, identity: AuthIdentity | None, keys: Iterable[Iterable[bytes]]
    ) -> Generator[None, None, None]:
        """Requires read permission on the keys of the leases to be listed, given as one iterable
        per lease.

        It is a generator that yields after every `_KEYS_PER_STEP` keys, and checks nothing unless
        iterated.
        """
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

    def _attach(self, identity: AuthIdentity | None, lease: int, key: bytes) -> None:
        """Checks that the user may attach `key`, which it may write, to the lease."""
        if lease in self._lessor:
            found = self._lessor.get(lease)
            known = self._write_all(identity, found)
            if key not in found.keys:
                known.coming.add(key)

    def _write_all(self, identity: AuthIdentity | None, lease: Lease) -> "_Writable":
        """Requires write permission on all of a lease's keys, and caches a success.

        Without the cache, every key added to a large lease would cost a check of all its keys.
        """
        name = (lease.id, lease.granted, identity.user if identity is not None else "")
        known = self._writable.get(name)
        revision = self.store.revision
        # The cached check is valid for the current auth revision only, not for older tokens.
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
    """A cached result: one user may write all keys of one lease."""

    __slots__ = ("attached", "coming", "revision")

    def __init__(self, revision: int, attached: int) -> None:
        self.revision, self.attached = revision, attached
        self.coming: set[bytes] = set()
        """Keys that the user may write and has since requested to attach. Some of those requests
        may have failed, and other users may have attached other keys in the meantime.
        """

    def holds(self, lease: Lease, revision: int) -> bool:
        """Returns whether the result is still valid: no key was attached since, or only
        `pending_keys`.
        """
        if self.revision != revision:
            return False
        if self.attached + len(self.coming) != lease.attached or not self.coming <= lease.keys:
            return self.attached == lease.attached
        self.attached = lease.attached
        self.coming.clear()
        return True
