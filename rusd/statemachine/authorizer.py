"""Checks that a request's user has the key permissions or the root role that it requires, while
auth is enabled.
"""

from collections.abc import Iterable
from typing import Final, Protocol

from rusd.auth.errors import AuthOldRevisionError, PermissionDeniedError, UserEmptyError
from rusd.auth.store import AccessType, AuthIdentity, AuthStore
from rusd.mvcc.execution.fast_path import ParsedTxn
from rusd.mvcc.execution.txn import (
    DELETE_RANGE,
    PUT,
    PlainPut,
    RequiredPermission,
    permissions_for_op,
)
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from rusd.runtime.steps import Steps
from rusd.statemachine.lessor import Lease, Lessor

_KEYS_PER_STEP: Final = 2000
"""How many keys have their permissions checked before yielding to the event loop: about 2 ms of
work.
"""

_MAX_CACHED_LEASE_CHECKS: Final = 10_000
"""The maximum number of (lease, user) pairs whose successful write check is cached."""

READ = AccessType.READ
WRITE = AccessType.WRITE


class HasKeyRange(Protocol):
    """A message with a key range: RangeRequest, DeleteRangeRequest, Compare or
    WatchCreateRequest.
    """

    @property
    def key(self) -> bytes: ...
    @property
    def range_end(self) -> bytes: ...


class Authorizer:
    """Checks requests against the applied users and roles. Each check raises AuthError on failure.

    An identity of None is an anonymous caller.
    """

    def __init__(self, store: AuthStore, lessor: Lessor) -> None:
        self.store = store
        self._lessor = lessor
        self._lease_checks: dict[tuple[int, int, str], _LeaseWriteCheck] = {}
        """Cached results that a user may write all keys of a lease, keyed by (lease ID, log index
        of the grant, user name).
        """

    def check_user(self, identity: AuthIdentity | None) -> None:
        """Requires an authenticated user.

        As in etcd, a token from an older auth revision is accepted, but its user must still exist.
        """
        if identity is None:
            raise UserEmptyError
        if self.store.find_user(identity.user) is None:
            raise PermissionDeniedError

    def check_admin(self, identity: AuthIdentity | None) -> None:
        """Requires a user with the root role."""
        self.store.check_admin(identity)

    def check_range(self, identity: AuthIdentity | None, request: HasKeyRange) -> None:
        """Requires read permission on the whole key range."""
        self.store.check(identity, READ, request.key, request.range_end)

    def check_put(self, identity: AuthIdentity | None, request: PutRequest | PlainPut) -> None:
        """Raises `AuthError` unless the user may write the key.

        A put with a lease also needs write permission on all keys of that lease, and one with
        `prev_kv` needs read permission.
        """
        if isinstance(request, PlainPut):
            self.store.check(identity, WRITE, request.key, b"")
        else:
            self._check_permissions(identity, permissions_for_op(PUT, request))

    def check_delete_range(
        self, identity: AuthIdentity | None, request: DeleteRangeRequest
    ) -> None:
        """Requires write permission on the range, and read permission if `prev_kv` is set."""
        self._check_permissions(identity, permissions_for_op(DELETE_RANGE, request))

    def check_txn(self, identity: AuthIdentity | None, request: ParsedTxn) -> None:
        """Requires the permissions for every comparison and operation of a transaction.

        As in etcd, an empty transaction needs no permission, but its token must have the current
        auth revision.
        """
        required = request.required_permissions()
        if not required and identity is not None and identity.revision < self.store.revision:
            raise AuthOldRevisionError
        self._check_permissions(identity, required)

    def _check_permissions(
        self, identity: AuthIdentity | None, required: list[RequiredPermission]
    ) -> None:
        """Checks each required permission. Attaching a key to a lease requires write permission on
        all of that lease's keys.
        """
        check = self.store.check
        for writes, key, end, lease in required:
            check(identity, WRITE if writes else READ, key, end)
            if lease:
                self._check_attach(identity, lease, key)

    def clear_cache(self) -> None:
        """Drops all cached checks, because the leases may have been replaced, for example by a
        snapshot.
        """
        self._lease_checks.clear()

    # Leases.

    def check_lease_write(self, identity: AuthIdentity | None, lease: int) -> None:
        """Requires write permission on all of a lease's keys, in order to revoke or renew it.

        As in etcd, root may do anything with leases, even with a token from an older auth revision.
        """
        self.check_user(identity)
        if lease in self._lessor and not self.store.is_root(identity):
            self._check_lease_keys(identity, self._lessor.get(lease))

    def check_lease_read(
        self, identity: AuthIdentity | None, keys: Iterable[Iterable[bytes]]
    ) -> Steps[None]:
        """Raises `AuthError` unless the user may read every key of the leases to be listed. `keys`
        has one iterable per lease.

        This generator yields to the event loop after every `_KEYS_PER_STEP` keys, and checks
        nothing unless it is iterated.
        """
        self.check_user(identity)
        if self.store.is_root(identity):
            return
        check = self.store.check
        budget = _KEYS_PER_STEP
        for lease_keys in keys:
            budget -= 1
            for key in lease_keys:
                check(identity, READ, key, b"")
                budget -= 1
                if budget <= 0:
                    budget = _KEYS_PER_STEP
                    yield None

    def _check_attach(self, identity: AuthIdentity | None, lease: int, key: bytes) -> None:
        """Raises `AuthError` unless the user may write all keys already attached to `lease`, which
        attaching `key` requires.

        The caller must have checked write permission on `key` itself.
        """
        if lease in self._lessor:
            live_lease = self._lessor.get(lease)
            cached = self._check_lease_keys(identity, live_lease)
            if key not in live_lease.keys:
                cached.pending_keys.add(key)

    def _check_lease_keys(self, identity: AuthIdentity | None, lease: Lease) -> "_LeaseWriteCheck":
        """Requires write permission on all of a lease's keys, and caches a success.

        Without the cache, every key added to a large lease would cost a check of all its keys.
        """
        cache_key = (lease.id, lease.grant_index, identity.user if identity is not None else "")
        cached = self._lease_checks.get(cache_key)
        revision = self.store.revision
        # The cached check is valid for the current auth revision only, not for older tokens.
        is_stale_token = identity is None or identity.revision < revision
        if cached is None or is_stale_token or not cached.is_valid(lease, revision):
            check = self.store.check
            for key in lease.keys:
                check(identity, WRITE, key, b"")
            if len(self._lease_checks) >= _MAX_CACHED_LEASE_CHECKS:
                self._lease_checks.clear()
            cached = _LeaseWriteCheck(revision, lease.attach_count)
            # Without auth nothing was checked, and enabling it keeps the auth revision.
            if self.store.enabled:
                self._lease_checks[cache_key] = cached
        return cached


class _LeaseWriteCheck:
    """A cached result: one user may write all keys of one lease."""

    __slots__ = ("attach_count", "auth_revision", "pending_keys")

    def __init__(self, revision: int, attached: int) -> None:
        self.auth_revision = revision
        self.attach_count = attached
        self.pending_keys: set[bytes] = set()
        """Keys that the user has asked to attach to the lease since this result was cached, and is
        known to have write permission on.

        Some of those requests may have failed, and other users may have attached other keys in the
        meantime.
        """

    def is_valid(self, lease: Lease, revision: int) -> bool:
        """Returns whether the cached result, that the user may write all keys of `lease`, still
        holds.

        It does if the auth `revision` is unchanged, and the keys attached since are none or exactly
        `pending_keys`.
        """
        if self.auth_revision != revision:
            return False
        if (
            self.attach_count + len(self.pending_keys) != lease.attach_count
            or not self.pending_keys <= lease.keys
        ):
            return self.attach_count == lease.attach_count
        self.attach_count = lease.attach_count
        self.pending_keys.clear()
        return True
