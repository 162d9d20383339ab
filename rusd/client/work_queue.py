"""A work queue whose items are claimed under a lease, and acknowledged exactly once.

This module adds the items, `claim.py` takes them, and `queue_keys.py` describes the keys.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from rusd.client.claim import AsyncClaim
from rusd.client.clock import monotonic, wall_time
from rusd.client.codec import to_bytes
from rusd.client.operations import Compare, Data, Delete, Get, NamespacedTxn, Operation, Put, Txn
from rusd.client.queue_keys import (
    QueueKeys,
    item_id_of,
    moved_item_id,
    new_item_id,
    priority_of,
    public_id,
    sequence_of,
)
from rusd.client.queue_search import Window
from rusd.client.session import AsyncSession
from rusd.client.store import Store, checked_ttl

_PRIORITIES: Final = range(1000)
_ID_LEASES_PER_TTL: Final = 360
"""Among how many leases the remembered IDs of a busy queue are divided.

A lease for each ID would be costly. So would one for all: they would expire in one revision, and
with authentication each put would check the permissions of all of them.
"""
_DEAD_LETTERS_PER_READ: Final = 32


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """An item that a queue has set aside.

    Attributes:
        id: The item's ID, which `put` returned.
        reason: Why it was set aside. It is empty if rusd 0.4 or earlier did that.
        deliveries: How often it had been claimed by then. It is 0 in the same case.
    """

    id: str
    value: bytes
    reason: str
    deliveries: int


class AsyncQueue:
    """A work queue. Each item is delivered to one consumer at a time, until one acknowledges it."""

    def __init__(
        self,
        store: Store,
        keys: QueueKeys,
        ttl: int,
        session: AsyncSession | None,
        max_deliveries: int | None,
    ) -> None:
        if max_deliveries is not None and not (
            isinstance(max_deliveries, int) and max_deliveries >= 1
        ):
            raise ValueError("max_deliveries must be at least 1, and an integer")
        self._store = store
        self._keys = keys
        self._ttl = ttl
        self._session = session
        self._max_deliveries = max_deliveries
        self._window = Window()
        self._last_sequences: dict[int, int] = {}
        """The sequence number of this object's last item, by priority."""

    @cached_property
    def dead_letters(self) -> "AsyncQueue":
        """The queue of the items that were set aside. They keep their IDs and priorities."""
        return AsyncQueue(self._store, self._keys.dead_letters(), self._ttl, self._session, None)

    async def put(
        self,
        value: Data,
        *,
        priority: int = 100,
        delay: float = 0,
        id: str | None = None,  # noqa: A002
        id_ttl: int = 3600,
        timeout: float | None = None,
    ) -> str:
        """Adds an item, and returns its ID. After OutcomeUnknownError it was added once or not at
        all. With an `id`, the call can then be repeated.

        Args:
            priority: Items with a lower one, from 0 to 999, are delivered first, and those with the
                same in the order in which they were added.
            delay: After how many seconds the item is delivered, by the clients' clocks.
            id: The item's ID. A further put with this ID adds nothing, even after the item's `ack`.
            id_ttl: For at least how many seconds the queue remembers `id`.
        """
        deadline = self._store._transport.deadline(timeout)
        item_id, txn = await self._prepare(value, priority, delay, id, id_ttl, deadline)
        await self._store.txn(txn.compare, txn.success, timeout=deadline - monotonic())
        return public_id(item_id)

    async def prepare_put(
        self,
        value: Data,
        *,
        priority: int = 100,
        delay: float = 0,
        id: str | None = None,  # noqa: A002
        id_ttl: int = 3600,
        timeout: float | None = None,
    ) -> Txn:
        """Returns an operation for `txn` or `ack` that adds an item, with the arguments of `put`.

        The item's place in the queue and the start of its `delay` are fixed now, so prepare a new
        operation for each item. Its result is false if `id` has been used before.
        """
        deadline = self._store._transport.deadline(timeout)
        _, txn = await self._prepare(value, priority, delay, id, id_ttl, deadline)
        return txn

    async def _prepare(
        self,
        value: Data,
        priority: int,
        delay: float,
        given_id: str | None,
        id_ttl: int,
        deadline: float,
    ) -> tuple[bytes, Txn]:
        if not isinstance(priority, int) or priority not in _PRIORITIES:
            raise ValueError("priority must be an integer from 0 to 999")
        if given_id is not None and not (isinstance(given_id, str) and given_id):
            raise ValueError("id must be a string that is not empty")
        keys = self._keys
        item_id = new_item_id(priority, await self._next_sequence(priority, deadline), given_id)
        writes = [Put(keys.items + item_id, to_bytes(value)), keys.marker(item_id, delay)]
        unique_key = keys.items + item_id
        if given_id is not None:
            unique_key = keys.ids + given_id.encode()
            lease = await self._lease_for_ids(checked_ttl(id_ttl), deadline)
            writes.append(Put(unique_key, b"", lease=lease))
        namespace = self._store._codec.namespace
        return item_id, NamespacedTxn([Compare.missing(unique_key)], writes, namespace=namespace)

    async def _next_sequence(self, priority: int, deadline: float) -> int:
        """Returns a number above that of all items with this priority.

        It is normally the cluster's revision, which needs no clock and no contended counter. Items
        that were copied from another cluster may have higher numbers.
        """
        store = self._store
        prefix = b"%s%03d" % (self._keys.items, priority)
        # Read only the end of the queue, because etcd visits all keys of a range.
        start = max(store._transport.newest_revision, self._last_sequences.get(priority, 0))
        start = start or (1 << 63)
        while True:
            tail = Get(b"%s-%016x" % (prefix, start), end=prefix + b".", keys_only=True)
            found = await store._read(replace(tail, reverse=True, limit=1), deadline - monotonic())
            if found or start <= found.revision:
                break
            start = found.revision
        sequence = max([found.revision, *(sequence_of(each.key) + 1 for each in found)])
        self._last_sequences[priority] = sequence - 1
        return sequence

    async def _id_at_end(self, item_id: bytes, deadline: float) -> bytes:
        """Returns the ID that puts an item behind all others of its priority."""
        return moved_item_id(item_id, await self._next_sequence(priority_of(item_id), deadline))

    async def _lease_for_ids(self, ttl: int, deadline: float) -> int:
        period = wall_time() * _ID_LEASES_PER_TTL // ttl
        name = b"%s%d" % (self._store._codec.key(self._keys.ids), period)
        return await self._store._lease_for_key(name, ttl, deadline)

    def claim(self, *, timeout: float | None = None) -> AsyncClaim:
        """Returns a claim on the next item. Enter it with a `with` statement, or call `acquire`, to
        wait for an item, for at most `timeout` seconds.
        """
        return AsyncClaim(
            self._store,
            self._keys,
            self._ttl,
            timeout,
            self._session,
            self._window,
            self._max_deliveries,
            self._id_at_end,
        )

    async def size(self, *, timeout: float | None = None) -> int:
        """Returns the number of items that have been neither acknowledged nor set aside, including
        claimed and delayed ones.
        """
        found = await self._store.get_prefix(self._keys.items, count_only=True, timeout=timeout)
        return found.count

    async def list_dead_letters(
        self, *, limit: int = 0, timeout: float | None = None
    ) -> list[DeadLetter]:
        """Returns the first `limit` dead letters, by default all, without claiming them. They are
        read at one revision, and `timeout` applies to each request.
        """
        store = self._store
        dead = self._keys.dead_letters()
        letters: list[DeadLetter] = []
        get = Get(dead.items, prefix=True, limit=_DEAD_LETTERS_PER_READ)
        revision = 0
        async for page in store._read_pages(get, timeout):
            revision = revision or page.revision
            ids = [item_id_of(each.key) for each in page]
            reads = [Get(dead.cause(each), revision=revision) for each in ids]
            causes = (await store.txn(success=reads, timeout=timeout)).gets
            for item_id, item, found in zip(ids, page, causes, strict=True):
                count, _, reason = (found.items[0].value.decode() if found else "0").partition(" ")
                letters.append(DeadLetter(public_id(item_id), item.value, reason, int(count)))
                if len(letters) == limit:
                    return letters
        return letters

    async def requeue_dead_letters(
        self, ids: str | Iterable[str] | None = None, *, timeout: float | None = None
    ) -> int:
        """Sends the dead letters with these `ids`, by default all, back to the end of this queue,
        and returns their number. Those that are claimed stay where they are.

        They keep their IDs and priorities, and their deliveries count from 0 again. Each moves in a
        transaction of its own, to which `timeout` applies, so repeat the call after an error.
        """
        store = self._store
        keys = self._keys
        dead = keys.dead_letters()
        wanted = None if ids is None else {ids} if isinstance(ids, str) else set(ids)
        moved = 0
        async for item in store.scan(dead.items, page_size=_DEAD_LETTERS_PER_READ, timeout=timeout):
            item_id = item_id_of(item.key)
            if wanted is not None and public_id(item_id) not in wanted:
                continue
            deadline = store._transport.deadline(timeout)
            new_id = await self._id_at_end(item_id, deadline)
            # Safety: a dead letter that another client has sent back, acknowledged or claimed since
            # it was read would otherwise be worked on twice.
            owners = dead.owners_by_item + item_id + b"/"
            guards = [Compare.exists(item.key), replace(Compare.missing(owners), prefix=True)]
            writes: list[Operation] = [
                *dead.remove(item_id),
                Delete(dead.ready + item_id),
                Put(keys.items + new_id, item.value),
                keys.marker(new_id, 0),
            ]
            moved += bool(await store.txn(guards, writes, timeout=deadline - monotonic()))
        return moved
