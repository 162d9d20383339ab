"""The client's key-value, watch and lease calls. Locks, elections and caches are built on them."""

from collections.abc import AsyncGenerator, Callable, Sequence
from time import monotonic
from typing import Unpack

from rusd.client import errors, methods
from rusd.client.codec import OPEN_RANGE_END, Codec, to_bytes
from rusd.client.errors import LeaseNotFoundError, UnavailableError
from rusd.client.methods import Method, Request, Response
from rusd.client.operations import Compare, Data, Delete, Get, Operation, Put, RangeOptions, Txn
from rusd.client.results import (
    DeleteResult,
    EventType,
    KeyValue,
    Lease,
    LeaseInfo,
    PutResult,
    RangeResult,
    TxnResult,
)
from rusd.client.watch import AsyncWatch
from rusd.client.watch_stream import WatchMultiplexer
from rusd.pb import rpc_pb2 as rpc

# Retrying these is harmless: a duplicate lease has no keys and expires, and a second revocation
# finds no lease.
_RETRYABLE_LEASE_GRANT = methods.GRANT._replace(repeatable=True)
_RETRYABLE_LEASE_REVOKE = methods.REVOKE._replace(repeatable=True)


class Store:
    """The client's key-value, watch and lease calls, with an optional key prefix (namespace).

    Each call has a `timeout` in seconds, by default the client's, which includes retries. A call
    raises UnavailableError if it was not served in time, and RejectedError if the server rejects
    it. A write can also raise OutcomeUnknownError.
    """

    def __init__(self, watches: WatchMultiplexer, namespace: bytes) -> None:
        self._transport, self._watches = watches.transport, watches
        self._codec = Codec(namespace)

    async def call(
        self, method: Method[Request, Response], request: Request, *, timeout: float | None = None
    ) -> Response:
        """Sends a raw protobuf `request` to a unary `method` from `rusd.client.methods`, and
        returns the protobuf response.

        The client's usual failover and retries apply, but its namespace is not added to keys.
        """
        return await self._transport.call(method, request, timeout)

    async def get(
        self,
        key: Data,
        *,
        revision: int = 0,
        serializable: bool = False,
        timeout: float | None = None,
    ) -> KeyValue | None:
        """Returns a key, or None if it does not exist.

        Args:
            revision: Read the key as it was at this revision. Raises CompactedError if too old.
            serializable: Read the member's local copy, which needs no quorum but may be stale.
        """
        key = self._codec.key(key)
        request = rpc.RangeRequest(key=key, revision=revision, serializable=serializable)
        found = (await self._transport.call(methods.RANGE, request, timeout)).kvs
        return self._codec.key_value(found[0]) if found else None

    async def get_prefix(
        self, prefix: Data, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """Returns the keys that begin with `prefix`, in one response. For many keys, use `scan`."""
        return await self._read(Get(prefix, prefix=True, **options), timeout)

    async def get_range(
        self,
        start: Data,
        end: Data | None,
        *,
        timeout: float | None = None,
        **options: Unpack[RangeOptions],
    ) -> RangeResult:
        """Returns the keys in the range [`start`, `end`). If `end` is None, returns all keys from
        `start` on.
        """
        return await self._read(
            Get(start, end=OPEN_RANGE_END if end is None else end, **options), timeout
        )

    async def _read(self, get: Get, timeout: float | None) -> RangeResult:
        response = await self._transport.call(
            methods.RANGE, self._codec.range_request(get), timeout
        )
        return self._codec.range_result(response, max(get.revision, 0) or response.header.revision)

    async def scan(
        self,
        key: Data = "",
        *,
        end: Data | None = None,
        revision: int = 0,
        keys_only: bool = False,
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> AsyncGenerator[KeyValue, None]:
        """Yields all keys with the prefix `key`, or those in the range [`key`, `end`), in key
        order.

        It reads `page_size` keys per request, and `timeout` applies to each request. All pages are
        read at `revision`, by default the current one. Raises CompactedError if that revision is
        compacted before the last page.
        """
        if page_size < 1:
            raise ValueError("page_size must be positive")
        get = Get(
            key,
            prefix=end is None,
            end=end,
            limit=page_size,
            revision=revision,
            keys_only=keys_only,
        )
        async for page in self._read_pages(get, timeout):
            for item in page:
                yield item

    async def _read_pages(
        self, get: Get, timeout: float | None
    ) -> AsyncGenerator[RangeResult, None]:
        request = self._codec.range_request(get)
        while True:
            response = await self._transport.call(methods.RANGE, request, timeout)
            request.revision = max(request.revision, 0) or response.header.revision
            yield self._codec.range_result(response, request.revision)
            if not response.more:
                return
            request.key = response.kvs[-1].key + b"\0"

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        lease: int = 0,
        previous: bool = False,
        keep_lease: bool = False,
        keep_value: bool = False,
        timeout: float | None = None,
    ) -> PutResult:
        """Writes a key.

        Args:
            lease: The ID of the lease to attach. Raises LeaseNotFoundError if it does not exist.
            previous: Return the key as it was before.
            keep_lease: Keep the lease of the existing key. Otherwise a put replaces it.
            keep_value: Keep the value of the existing key; `value` must be empty.
        """
        request = self._codec.put_request(key, value, lease, previous, keep_lease, keep_value)
        response = await self._transport.call(methods.PUT, request, timeout)
        return self._codec.put_result(response, response.header.revision)

    async def delete(
        self,
        key: Data,
        *,
        prefix: bool = False,
        end: Data | None = None,
        previous: bool = False,
        timeout: float | None = None,
    ) -> DeleteResult:
        """Deletes `key`, all keys that start with it if `prefix` is true, or the range [`key`,
        `end`).

        With `previous`, the result includes the deleted key-values.
        """
        request = self._codec.delete_request(Delete(key, prefix=prefix, end=end, previous=previous))
        response = await self._transport.call(methods.DELETE_RANGE, request, timeout)
        return self._codec.delete_result(response, response.header.revision)

    async def txn(
        self,
        compare: Sequence[Compare] = (),
        success: Sequence[Operation] = (),
        failure: Sequence[Operation] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically runs the `success` operations if all comparisons hold, else the `failure`
        operations. A failed comparison raises no error: check the result, which is then false.
        """
        txn = Txn(tuple(compare), tuple(success), tuple(failure))
        response = await self._transport.call(methods.TXN, self._codec.txn_request(txn), timeout)
        return self._codec.txn_result(txn, response, response.header.revision)

    async def update(
        self,
        key: Data,
        function: Callable[[bytes | None], Data | None],
        *,
        timeout: float | None = None,
    ) -> bytes | None:
        """Replaces a key's value by `function(value)` atomically, and returns the new value.

        None stands for a missing key, as the argument and as the result. If another client changes
        the key first, `function` is called again, so it must have no side effects. The key keeps
        its lease. Raises UnavailableError if conflicts last for `timeout`. After
        OutcomeUnknownError the update was applied once or not at all.
        """
        deadline = self._transport.deadline(timeout)
        item = await self.get(key, timeout=timeout)
        conflicts = 0
        while True:
            result = function(None if item is None else item.value)
            value = None if result is None else to_bytes(result)
            unchanged = Compare(key, "mod_revision", "==", 0 if item is None else item.mod_revision)
            write = (
                Delete(key) if value is None else Put(key, value, lease=item.lease if item else 0)
            )
            outcome = await self.txn(
                [unchanged], [write], [Get(key)], timeout=deadline - monotonic()
            )
            if outcome.succeeded:
                return value
            conflicts += 1
            if monotonic() >= deadline:
                text = f"the key was not updated before the deadline, after {conflicts} conflicts"
                raise UnavailableError(text, "DEADLINE_EXCEEDED")
            (current,) = outcome.results
            assert isinstance(current, RangeResult)
            item = next(iter(current), None)

    async def compact(
        self, revision: int, *, physical: bool = False, timeout: float | None = None
    ) -> None:
        """Compacts the whole cluster's key history before `revision`, regardless of the client's
        namespace.

        With `physical`, waits until the old versions are removed from disk. Raises CompactedError
        if `revision` is already compacted.
        """
        request = rpc.CompactionRequest(revision=revision, physical=physical)
        await self._transport.call(methods.COMPACT, request, timeout)

    def watch(
        self,
        key: Data,
        *,
        prefix: bool = False,
        end: Data | None = None,
        start_revision: int = 0,
        previous: bool = False,
        only: EventType | None = None,
        timeout: float | None = None,
    ) -> AsyncWatch:
        """Watches `key`, all keys that start with it if `prefix` is true, or [`key`, `end`).

        Args:
            start_revision: The first revision to report; by default the next one after the watch
                has started. `Client` starts it before it returns. `AsyncClient` starts it with
                `await`, `async with`, or the first iteration.
            previous: Include each key as it was before its event.
            only: Report only this type of event.
            timeout: Limits the start of the watch. Resuming has no time limit.
        """
        if start_revision < 0:
            raise ValueError("start_revision must not be negative")
        start, range_end = self._codec.key_range(key, prefix, end)
        excluded = {None: [], EventType.PUT: ["NODELETE"], EventType.DELETE: ["NOPUT"]}[only]
        request = rpc.WatchCreateRequest(
            key=start,
            range_end=range_end,
            start_revision=start_revision,
            prev_kv=previous,
            filters=excluded,
        )
        return AsyncWatch(self._watches, self._codec, request, timeout)

    async def grant_lease(self, ttl: int, *, lease: int = 0, timeout: float | None = None) -> Lease:
        """Creates a lease of `ttl` seconds. The server raises a shorter TTL to its minimum.

        `lease` is the ID to use; 0 lets the server choose. The lease is not kept alive
        automatically: use `session` for that.
        """
        request = rpc.LeaseGrantRequest(TTL=ttl, ID=lease)
        response = await self._transport.call(
            methods.GRANT if lease else _RETRYABLE_LEASE_GRANT, request, timeout
        )
        return Lease(response.ID, response.TTL)

    async def renew_lease(self, lease: int, *, timeout: float | None = None) -> int:
        """Renews a lease once, and returns its TTL in seconds. Raises LeaseNotFoundError."""
        request = rpc.LeaseKeepAliveRequest(ID=lease)
        ttl = (await self._transport.call(methods.KEEP_ALIVE, request, timeout)).TTL
        if ttl <= 0:
            raise LeaseNotFoundError(errors.LEASE_NOT_FOUND, "NOT_FOUND")
        return ttl

    async def revoke_lease(self, lease: int, *, timeout: float | None = None) -> None:
        """Revokes a lease, which deletes its keys. Does nothing if the lease does not exist.

        This call is always retried, so unlike other writes it may have taken effect even if it
        raises UnavailableError.
        """
        try:
            await self._transport.call(
                _RETRYABLE_LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease), timeout
            )
        except LeaseNotFoundError:
            return

    async def lease_info(
        self, lease: int, *, keys: bool = False, timeout: float | None = None
    ) -> LeaseInfo | None:
        """Returns a lease's remaining and granted TTL, or None if the lease does not exist. With
        `keys`, the result also lists the attached keys in the client's namespace.
        """
        request = rpc.LeaseTimeToLiveRequest(ID=lease, keys=keys)
        response = await self._transport.call(methods.TIME_TO_LIVE, request, timeout)
        if not response.grantedTTL:
            return None
        namespace = self._codec.namespace
        own = sorted(key[len(namespace) :] for key in response.keys if key.startswith(namespace))
        return LeaseInfo(lease, max(response.TTL, 0), response.grantedTTL, tuple(own))

    async def leases(self, *, timeout: float | None = None) -> list[int]:
        """Returns the IDs of all leases of the cluster."""
        response = await self._transport.call(methods.LEASES, rpc.LeaseLeasesRequest(), timeout)
        return sorted(each.ID for each in response.leases)
