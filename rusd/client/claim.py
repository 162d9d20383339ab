"""A consumer's claim on an item of a work queue. `queue_keys.py` describes the keys.

One transaction claims an item: it creates the owner key, and writes the `taken` marker if the
item's marker is still as it was read. So an item has at most one owner.

Only the holder of the queue's lock looks for an item and watches the queue. That keeps consumers
from being woken together and from colliding. Safety does not depend on the lock.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from rusd.client.clock import monotonic
from rusd.client.codec import to_bytes
from rusd.client.errors import ClientError
from rusd.client.hold import AsyncHold
from rusd.client.key_guard import KeyGuard
from rusd.client.lock import AsyncLock
from rusd.client.operations import Compare, Delete, Get, NamespacedTxn, Operation, Put, Txn
from rusd.client.queue_keys import QueueKeys, check_delay, item_id_of, public_id
from rusd.client.queue_search import ItemSearch, Window
from rusd.client.results import KeyValue, TxnResult
from rusd.client.session import AsyncSession, SessionShare
from rusd.client.store import Store
from rusd.client.waiting import wait_for_change

_MIN_DISCARDS: Final = 8
"""How many exhausted items and stale markers a claim clears away even if its timeout has passed.

With none, a claim that does not wait would miss an item behind a single one of them.
"""
_EXHAUSTED_REASON: Final = "it has reached max_deliveries"
_ABANDONED_REASON: Final = "it has reached max_deliveries without being acknowledged or retried"


class AsyncClaim(AsyncHold):
    """A consumer's claim on one item of a queue. It works like a lock: acquiring it waits for an
    item, and it lasts for as long as its session. Unless `ack` succeeds before the claim is
    released or lost, the item is delivered again.
    """

    _timeout_reason = "no item was available"

    def __init__(
        self,
        store: Store,
        keys: QueueKeys,
        ttl: int,
        timeout: float | None,
        session: AsyncSession | None,
        window: Window,
        max_deliveries: int | None,
        id_at_end: Callable[[bytes, float], Awaitable[bytes]],
    ) -> None:
        super().__init__(store, keys.owners[:-1], ttl, timeout, session)
        self._window = window
        self._keys = keys
        self._max_deliveries = max_deliveries
        self._id_at_end = id_at_end
        self._item_value = b""
        self._deliveries = 0
        self._discards = 0

    @property
    def id(self) -> str:
        """The item's ID, which `put` returned. It is the same in each delivery."""
        return public_id(self._own_item().value)

    @property
    def value(self) -> bytes:
        """The item's value."""
        self._require_acquisition()
        return self._item_value

    @property
    def deliveries(self) -> int:
        """How often the item has been claimed, including this claim."""
        self._require_acquisition()
        return self._deliveries

    async def ack(
        self,
        compare: Sequence[Compare] = (),
        success: Sequence[Operation] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Removes the item from the queue and ends the claim, in one transaction with the `success`
        operations. If a comparison fails, nothing changes and the result is false.

        Raises:
            LockLostError: The claim was lost or released, and nothing was written.
            OutcomeUnknownError: Either all of this has happened, or none of it. In the second case,
                the item is delivered again after the claim is released.
        """
        success = [self._allow_return(each) for each in success]
        removals = self._keys.remove(self._own_item().value)
        result = await self._finish(compare, [*success, *removals], timeout)
        return replace(result, results=result.results[: len(success)])

    def _allow_return(self, operation: Operation) -> Operation:
        """Lets a `prepare_put` send this dead letter back to its queue under its own ID.

        That queue may still remember the ID. The put would then add nothing, while the `ack`
        removes the only copy of the item.
        """
        origin = self._keys.origin
        if origin is None or not isinstance(operation, Txn):
            return operation
        if not isinstance(operation, NamespacedTxn):
            return Txn(
                operation.compare,
                [self._allow_return(each) for each in operation.success],
                [self._allow_return(each) for each in operation.failure],
            )
        own_id = self._store._codec.key(origin.ids + self.id.encode())
        guarded = [operation.namespace + to_bytes(each.key) for each in operation.compare]
        return replace(operation, compare=()) if guarded == [own_id] else operation

    async def retry(
        self, delay: float = 0, *, reason: str = "", timeout: float | None = None
    ) -> bool:
        """Ends the claim, and moves the item behind all others of its priority. It is delivered
        again after at least `delay` seconds.

        Returns False if the item has reached the queue's `max_deliveries`, and was set aside
        instead, with `reason`. The errors are those of `ack`.
        """
        keys = self._keys
        item_id = self._own_item().value
        check_delay(delay)
        if self._is_exhausted(self._deliveries):
            await self.set_aside(reason=reason or _EXHAUSTED_REASON, timeout=timeout)
            return False
        self.check()
        deadline = self._store._transport.deadline(timeout)
        new_id = await self._id_at_end(item_id, deadline)
        writes: list[Operation] = [
            Delete(keys.items + item_id),
            Delete(keys.taken + item_id),
            Put(keys.items + new_id, self._item_value),
            keys.marker(new_id, delay, self._deliveries),
        ]
        await self._finish((), writes, deadline - monotonic())
        return True

    async def set_aside(self, *, reason: str = "", timeout: float | None = None) -> None:
        """Ends the claim, and moves the item to the queue's `dead_letters`, which keep the first
        1,000 characters of `reason`. The errors are those of `ack`.
        """
        item_id = self._own_item().value
        writes = self._keys.set_aside(item_id, self._item_value, self._deliveries, reason)
        await self._finish((), writes, timeout)

    async def _finish(
        self, compare: Sequence[Compare], writes: Sequence[Operation], timeout: float | None
    ) -> TxnResult:
        """Ends the claim in one transaction with `writes`, if the comparisons hold."""
        self.check()
        held = self._require_acquisition()
        finish = Txn(tuple(compare), (*writes, Delete(held.item.key)))
        guards = self.is_owner, Compare.exists(self._keys.items + held.item.value)
        give_up = Txn([self.is_owner], [Delete(held.item.key)])
        # Safety: the `is_owner` comparison keeps a consumer that has lost its claim from removing
        # the item, and from repeating the writes of the consumer that has it now. A restore of
        # the queue's keys can give an item two owners, of which only the first finds the item.
        if not (fenced := await self._store.txn(guards, [finish], [give_up], timeout=timeout)):
            held.session._mark_lost("its key was deleted")
            raise self._lost_error()
        (result,) = fenced.txns
        if result:
            held.session._note_key_deleted()
            await self._release(held)
        return result

    def _is_exhausted(self, deliveries: int) -> bool:
        return self._max_deliveries is not None and deliveries >= self._max_deliveries

    async def _contend(self, session: AsyncSession, deadline: float) -> KeyValue | None:
        store = self._store
        keys = self._keys
        parent = session.parent if isinstance(session, SessionShare) else session
        turn = AsyncLock(store, keys.line, self._ttl, None, parent)
        search = ItemSearch(keys, self._window, partial(self._run_idempotent, session))
        # The `owners`, `ready` and `scheduled` keys are adjacent, so that one watch covers all.
        changes = [Get(keys.owners, end=keys.taken)]
        self._discards = 0
        try:
            # A consumer whose turn has not come by its deadline still tries without it. Otherwise
            # it would report an empty queue only because another consumer was ahead of it.
            await turn._acquire(max(deadline - monotonic(), 0), is_block=False)
            while self._discards < _MIN_DISCARDS or monotonic() < deadline:
                marker, revision = await search.next_marker()
                if marker is None:
                    if monotonic() >= deadline:
                        return None
                    due = monotonic() + await search.seconds_until_due()
                    await wait_for_change(store, session, changes, revision, min(due, deadline))
                elif self._is_exhausted(keys.deliveries(marker)):
                    await self._set_aside_unclaimed(session, marker)
                    self._discards += 1
                elif owner := await self._take(session, marker, turn):
                    return owner
            return None
        finally:
            if turn._acquisition is not None:
                await turn._release(turn._acquisition)

    def _if_available(
        self, marker: KeyValue, writes: Sequence[Operation], reads: Sequence[Get] = ()
    ) -> Txn:
        """Returns a transaction that runs `writes` if the item of `marker` is still to be had."""
        keys = self._keys
        item_id = item_id_of(marker.key)
        item_key = keys.items + item_id
        ready_key = keys.ready + item_id
        taken_key = keys.taken + item_id
        # The comparison fails if any consumer has claimed the item since it was read.
        guards = [Compare(marker.key, "mod_revision", "==", marker.mod_revision)]
        # A restore of the queue's keys, or a deletion by hand, can leave a marker without an item,
        # or a `ready` marker of a claimed item. Such a marker is dropped, or it would stay at the
        # front of the queue and block all consumers.
        guards.append(Compare.exists(item_key))
        if marker.key == ready_key:
            guards.append(Compare.missing(taken_key))
        drop_stale = (
            Txn([Compare.missing(item_key)], [Delete(marker.key)]),
            Txn([Compare.exists(taken_key)], [Delete(ready_key)]),
        )
        return Txn(guards, [*writes, *reads], [*drop_stale, *reads])

    async def _set_aside_unclaimed(self, session: AsyncSession, marker: KeyValue) -> None:
        item_id = item_id_of(marker.key)
        read = Txn(success=[Get(self._keys.items + item_id)])
        (found,) = (await self._run_idempotent(session, read)).gets
        deliveries = self._keys.deliveries(marker)
        writes = [
            each
            for item in found
            for each in self._keys.set_aside(item_id, item.value, deliveries, _ABANDONED_REASON)
        ]
        await self._run_idempotent(session, self._if_available(marker, writes))

    async def _take(
        self, session: AsyncSession, marker: KeyValue, turn: AsyncLock
    ) -> KeyValue | None:
        """Claims the item of `marker`. Returns the owner key, or None if another consumer was
        faster or the item is gone.
        """
        keys = self._keys
        item_id = item_id_of(marker.key)
        item_key = keys.items + item_id
        own_name = self._key_for(session).removeprefix(self._prefix)
        key = b"%s%s/%s" % (keys.owners_by_item, item_id, own_name)
        deliveries = keys.deliveries(marker) + 1
        writes: list[Operation] = [
            Delete(keys.ready + item_id),
            Put(keys.taken + item_id, b"%d" % deliveries),
            Put(key, item_id, lease=session.lease),
        ]
        if turn._acquisition is not None:
            writes.append(Delete(turn.key))
        # Both branches read the owner key, because an earlier attempt may have created it.
        txn = self._if_available(marker, writes, [Get(key), Get(item_key)])
        result = await self._write_key(session, key, txn, session.ttl)
        owners, items = result.gets
        if not owners:
            self._discards += any(any(drop_stale.deletes) for drop_stale in result.txns)
            return None
        if not items:
            raise ClientError(f"the queue's key {item_key!r} was deleted by hand")
        if turn._acquisition is not None:
            turn._acquisition.session._note_key_deleted()
        (owner,) = owners
        self._item_value = items.items[0].value
        self._deliveries = deliveries
        KeyGuard(self._store, session, owner).watch_after(owner.mod_revision)
        session.check()
        return owner
