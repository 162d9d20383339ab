"""Checks that a request's user has the key permissions or the root role that it requires, while
auth is enabled.
"""

from collections.abc import Iterable
from typing import Final, Protocol

from rusd.auth.errors import PermissionDeniedError, UserEmptyError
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
from rusd.statemachine.lessor import LeaseWriteCheck, Lessor

_KEYS_PER_STEP: Final = 2000
"""How many keys have their permissions checked before yielding to the event loop: about 2 ms of
work.
"""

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

        As in etcd, an empty transaction needs no permission, but its token must not be
        outdated.
        """
        required = request.required_permissions()
        if not required and identity is not None:
            self.store.check_revision(identity)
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
                self._check_lease_keys(identity, lease)

    # Permission checks for leases, which depend on the keys attached to them.

    def check_lease_write(self, identity: AuthIdentity | None, lease: int) -> None:
        """Requires write permission on all of a lease's keys, in order to revoke or renew it.

        As in etcd, root may do anything with leases, even with a token from an older auth revision.
        """
        self.check_user(identity)
        self._check_lease_keys(identity, lease)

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

    def _check_lease_keys(self, identity: AuthIdentity | None, lease_id: int) -> None:
        """Requires write permission on all keys of a lease, if it exists.

        Without the cached result, every key added to a large lease would cost a check of all.
        """
        if not self.store.enabled or lease_id not in self._lessor or self.store.is_root(identity):
            return
        lease = self._lessor.get(lease_id)
        if not lease.keys:
            return
        permitted = self.store.permitted_keys(identity, WRITE)
        last = lease.write_check
        keys = lease.keys
        if last is not None and last.permitted() is permitted:
            keys = last.unchecked_keys
        for key in keys:
            if not permitted.covers(key, b""):
                raise PermissionDeniedError
        if keys and len(lease.keys) > 1:
            lease.write_check = LeaseWriteCheck(permitted)
