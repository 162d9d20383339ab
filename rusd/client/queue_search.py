"""Finds the item that a work queue delivers next, without reading all its items or claims.

A `taken` item without an owner was given up, and comes before the `ready` ones. Comparing the
number of `taken` markers with that of the owners shows whether there is one. Both are sorted by the
item's ID, so the same comparison on halves of the range finds it.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from math import inf
from typing import Final

from rusd.client.clock import wall_time
from rusd.client.operations import Compare, Delete, Get, Operation, Put, Txn
from rusd.client.queue_keys import QueueKeys, item_id_of
from rusd.client.results import KeyValue, RangeResult, TxnResult

_WINDOW_REVISIONS: Final = 1000
_MAX_LISTED_CLAIMS: Final = 8
"""The number of claims at which listing them costs no more than halving their range again."""
_DUE_ITEMS_PER_TXN: Final = 16
_MAX_DUE_TXNS: Final = 8
"""How many batches of due items a search makes ready before it settles for the first ready item.

The rest is left to later claims, so that the cost of one does not grow with the backlog.
"""
_AFTER_ALL_IDS: Final = b"\xff"


@dataclass(slots=True)
class Window:
    """The front of a long queue, in which a queue's claims look first.

    etcd visits all keys of a range to count them, even with a limit of 1.
    """

    end: bytes | None = None

    def move_to(self, first: RangeResult) -> None:
        """Updates the window, given the result of reading the first `ready` marker."""
        if not first:
            self.end = None
        elif self.end is not None or first.count > _WINDOW_REVISIONS:
            start, revision, _ = first.items[0].key.rsplit(b"-", 2)
            self.end = b"%s-%016x" % (start, int(revision, 16) + _WINDOW_REVISIONS)


def _between(low: bytes, high: bytes) -> bytes:
    """Returns a string halfway between two IDs: above `low`, and not above `high`."""
    size = max(len(low), len(high))
    total = sum(int.from_bytes(each.ljust(size, b"\0")) for each in (low, high))
    return min(((total + 1) // 2).to_bytes(size), high)


class ItemSearch:
    """One consumer's search. `run` sends an idempotent transaction."""

    def __init__(
        self, keys: QueueKeys, window: Window, run: Callable[[Txn], Awaitable[TxnResult]]
    ) -> None:
        self._keys = keys
        self._window = window
        self._run = run
        self._due_txns = 0

    async def _read(self, *gets: Get) -> tuple[RangeResult, ...]:
        return (await self._run(Txn(success=gets))).gets

    async def next_marker(self) -> tuple[KeyValue | None, int]:
        """Returns the marker of the next item to claim, or None, and the revision of the read."""
        keys = self._keys
        while True:
            end = self._window.end
            taken, owners, ready, due = await self._read(
                Get(keys.taken, prefix=True, count_only=True),
                Get(keys.owners, prefix=True, count_only=True),
                Get(keys.ready, prefix=end is None, end=end, limit=1),
                Get(keys.scheduled, end=keys.scheduled_at(wall_time()), limit=_DUE_ITEMS_PER_TXN),
            )
            if due and (self._due_txns < _MAX_DUE_TXNS or (end is None and not ready)):
                self._due_txns += 1
                await self._make_ready(due)
                continue
            if taken.count != owners.count and (marker := await self._find_given_up(taken.count)):
                return marker, ready.revision
            self._window.move_to(ready)
            if ready or end is None:
                return next(iter(ready), None), ready.revision

    async def seconds_until_due(self) -> float:
        """Returns the time until the next delayed item is due, which is infinite without one."""
        (first,) = await self._read(Get(self._keys.scheduled, prefix=True, limit=1))
        return min((self._keys.due_time(each) - wall_time() for each in first), default=inf)

    async def _make_ready(self, due: RangeResult) -> None:
        guards = [Compare(each.key, "mod_revision", "==", each.mod_revision) for each in due]
        # A restore of the queue's keys can leave an item with two markers.
        deliveries = {item_id_of(each.key): each.value for each in due}
        writes: list[Operation] = [Delete(each.key) for each in due]
        writes += (Put(self._keys.ready + item, count) for item, count in deliveries.items())
        await self._run(Txn(guards, writes))

    async def _find_given_up(self, taken_count: int) -> KeyValue | None:
        keys = self._keys
        if taken_count > _MAX_LISTED_CLAIMS:
            start, end = await self._narrow_down()
            marker = await self._first_unowned(
                Get(keys.taken + start, end=keys.taken + end),
                Get(keys.owners_by_item + start, end=keys.owners_by_item + end),
            )
            if marker is not None:
                return marker
        return await self._first_unowned(
            Get(keys.taken, prefix=True), Get(keys.owners, prefix=True)
        )

    async def _first_unowned(self, taken: Get, owners: Get) -> KeyValue | None:
        markers, claims = await self._read(taken, owners)
        owned = {each.value for each in claims}
        return next((each for each in markers if item_id_of(each.key) not in owned), None)

    async def _narrow_down(self) -> tuple[bytes, bytes]:
        """Returns a small range of IDs that probably has the first item that was given up."""
        keys = self._keys
        start = b""
        end = _AFTER_ALL_IDS

        def edge(low: bytes, high: bytes, *, is_last: bool) -> Get:
            first = Get(keys.taken + low, end=keys.taken + high, limit=1, keys_only=True)
            return replace(first, reverse=is_last)

        lowest, highest = await self._read(*(edge(start, end, is_last=x) for x in (False, True)))
        count = lowest.count
        while count > _MAX_LISTED_CLAIMS and lowest and highest:
            middle = _between(*(item_id_of(each.items[0].key) for each in (lowest, highest)))
            below, above, owners = await self._read(
                edge(start, middle, is_last=True),
                edge(middle, end, is_last=False),
                Get(keys.owners_by_item + start, end=keys.owners_by_item + middle, count_only=True),
            )
            if below.count > owners.count:
                end = middle
                highest = below
                count = below.count
            else:
                start = middle
                lowest = above
                count = above.count
        return start, end
