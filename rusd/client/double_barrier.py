"""A barrier at which a group of parties starts together and finishes together.

A party's key outlives a crash by up to its TTL, so counting keys would admit a group that lacks a
party. Instead, a group is admitted once all its parties have answered a roll call that began after
the last of them had arrived. The barrier `<name>` has these keys:

    <name>/<lease ID>-0<number>  A party. It answers a roll call by writing this key again.
    <name>/.admitted/call        The roll call. Its value is the last party's create revision.
    <name>/.admitted/            The admitted groups, each as the create revision of its last party.

The oldest waiting party follows the arrivals, calls the roll and admits. Every other watches only
its predecessor and the last two keys. Safety does not depend on there being only one such party.

For example, A, B and C form a group of three, but A has been killed. B waits behind A until A's key
expires, and then for a third party. If C had been killed instead, A would call the roll, get no
answer from C, and call it again when another party has taken C's place.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import cycle, pairwise
from math import inf
from typing import Final

from rusd.client.clock import monotonic
from rusd.client.contenders import Read, newest, own_keys, read_own_keys
from rusd.client.errors import OutcomeUnknownError, UnavailableError
from rusd.client.hold import AsyncHold
from rusd.client.key_guard import KeyGuard
from rusd.client.operations import Compare, Data, Delete, Get, Put, Txn
from rusd.client.results import Event, EventType, KeyValue, RangeResult
from rusd.client.session import AsyncSession, SessionShare
from rusd.client.store import Store
from rusd.client.waiting import read_until, wait_for_change, wait_for_deletion
from rusd.pb import kv_pb2

_ADMISSION_KEY: Final = b".admitted/"
_CALL_KEY: Final = _ADMISSION_KEY + b"call"
_MIN_ROLL_CALL_S: Final = 1.0
"""How long a party that finds its group complete waits for the answers, even past its timeout."""


def _unchanged(key: bytes, item: KeyValue | None) -> Compare:
    return Compare(key, "mod_revision", "==", item.mod_revision if item else 0)


@dataclass(frozen=True, slots=True)
class _State:
    """What a waiting party knows at `revision`."""

    revision: int
    key_count: int
    """The number of all keys under the prefix, which bounds that of the waiting parties."""
    admission: KeyValue | None
    call: KeyValue | None
    groups: list[range]
    """The create revisions that belong to each admitted group, oldest first."""

    @property
    def first_waiting(self) -> int:
        """The lowest create revision of a party that has not been admitted."""
        return self.groups[-1].stop if self.groups else 0


def _admitted_groups(admission: KeyValue | None) -> list[range]:
    if admission is None:
        return []
    ends = [int(each) + 1 for each in admission.value.split()]
    # Safety: an admission follows its parties. One that names a later revision was copied from
    # another cluster, and would let each party pass alone.
    if max(ends, default=0) > admission.mod_revision:
        return []
    return [range(*each) for each in pairwise([0, *ends])]


class AsyncDoubleBarrier(AsyncHold):
    """One party of a barrier at which a group starts together and finishes together. Each thread or
    task needs its own object.

    Entering it, with a `with` statement or `acquire`, waits until the group is complete and all its
    parties are alive. Further parties form the next group. The end of the block waits until the
    whole group has left or died, unless the block raises. Each wait raises TimeoutError after the
    barrier's `timeout`.
    """

    _timeout_reason = "the group was not complete"

    def __init__(
        self,
        store: Store,
        name: Data,
        parties: int,
        ttl: int,
        timeout: float | None,
        session: AsyncSession | None,
    ) -> None:
        if not isinstance(parties, int) or parties < 1:
            raise ValueError("parties must be at least 1, and an integer")
        super().__init__(store, name, ttl, timeout, session, b"parties=%d" % parties)
        self._parties = parties
        self._admission_key = self._prefix + _ADMISSION_KEY
        self._call_key = self._prefix + _CALL_KEY
        self._signals = Get(self._admission_key, prefix=True)
        self._all_keys = Get(self._prefix, prefix=True)
        self._group = range(0)
        """The create revisions of the parties that were admitted together with this one."""

    def _key_for(self, session: AsyncSession) -> bytes:
        number = session.number if isinstance(session, SessionShare) else 0
        return b"%s%x-0%x" % (self._prefix, session.lease, number)

    async def _contend(self, session: AsyncSession, deadline: float) -> KeyValue | None:
        item, arrival = await self._enqueue(session, replace(self._all_keys, count_only=True))
        KeyGuard(self._store, session, item).watch_after(item.mod_revision)
        read = self._read_beside(session, item)
        if arrival.count >= self._parties and deadline < monotonic() + _MIN_ROLL_CALL_S:
            waiting = await self._read_waiting(read, await self._read_state(read))
            if len(waiting) >= self._parties:
                deadline = monotonic() + _MIN_ROLL_CALL_S
        answered_at = item.mod_revision
        predecessor = None
        while True:
            session.check()
            state = await self._read_state(read)
            self._group = next((x for x in state.groups if item.create_revision in x), range(0))
            if self._group:
                return item
            if state.call and state.call.mod_revision > answered_at:
                answered_at = await self._touch(session, item)
            predecessor = await self._find_predecessor(read, state, item, predecessor)
            if predecessor is not None:
                can_go_on = await self._follow(session, state, predecessor, deadline)
            else:
                can_go_on = await self._gather(session, read, state, deadline)
            if not can_go_on:
                return None

    async def _find_predecessor(
        self, read: Read, state: _State, item: KeyValue, known: KeyValue | None
    ) -> KeyValue | None:
        """Returns the waiting party just ahead of `item`, if this party can leave the roll call to
        that one. The server sorts all keys for a search, so try the `known` one first.
        """
        if known is not None and known.create_revision >= state.first_waiting:
            (found,) = await read([Get(known.key, count_only=True)])
            if found.count:
                return known
        ahead = newest(self._prefix, first=state.first_waiting, last=item.create_revision - 1)
        (found,) = await read_own_keys(read, self._prefix, ahead)
        return next((x for x in found if x.value == self._value), None)

    async def _read_state(self, read: Read) -> _State:
        signals, counted = await read([self._signals, replace(self._all_keys, count_only=True)])
        by_key = {each.key: each for each in signals}
        admission = by_key.get(self._admission_key)
        call = by_key.get(self._call_key)
        return _State(signals.revision, counted.count, admission, call, _admitted_groups(admission))

    async def _read_waiting(self, read: Read, state: _State) -> RangeResult:
        """Returns the waiting parties, oldest first. Raises ValueError if the oldest expects
        another number of parties. A later one that does so raises itself.
        """
        keys = replace(self._all_keys, sort="create", min_create_revision=state.first_waiting)
        (found,) = await read([keys])
        parties = own_keys(self._prefix, found)
        if parties and parties[0].value != self._value:
            raise ValueError(
                f"{parties[0].key!r} has the value {parties[0].value!r}, not {self._value!r}: all"
                " users of a barrier must agree on its parties"
            )
        return replace(found, items=tuple(x for x in parties if x.value == self._value))

    async def _follow(
        self, session: AsyncSession, state: _State, predecessor: KeyValue, deadline: float
    ) -> bool:
        """Waits for a roll call, an admission, or the departure of `predecessor`."""
        return await self._wait(
            session,
            [self._signals, Get(predecessor.key)],
            state.revision,
            deadline,
            lambda event: event.type is EventType.DELETE,
        )

    async def _gather(
        self, session: AsyncSession, read: Read, state: _State, deadline: float
    ) -> bool:
        """Takes the oldest waiting party's next step. Returns False if that is a wait, and the
        deadline has passed.
        """
        size = self._parties
        # Each party can become the oldest in turn, so list the keys only if there may be a group.
        if state.key_count < size and await self._agrees_with_oldest(read, state):
            return await self._await_arrivals(session, state, (), size - state.key_count, deadline)
        waiting = await self._read_waiting(read, state)
        if len(waiting) < size:
            return await self._await_arrivals(session, state, waiting.items, size, deadline)
        last = waiting.items[size - 1]
        call = state.call
        # Safety: an answer to an earlier call does not show that its party is still alive.
        if not (
            call
            and call.value == b"%d" % last.create_revision
            and call.mod_revision > last.create_revision
        ):
            await self._call_roll(session, state, last)
            return True
        called = [each for each in waiting if each.create_revision < call.mod_revision]
        silent = [each for each in called if each.mod_revision < call.mod_revision]
        present = called.index(silent[0]) if silent else len(called)
        if present >= size:
            await self._admit(session, read, state, called[size - 1 : present : size])
            return True
        group = {each.key for each in called[:size]}
        awaited = group.intersection(each.key for each in silent)

        def is_settled(event: Event) -> bool:
            awaited.discard(event.key)
            return not awaited or (event.type is EventType.DELETE and event.key in group)

        return await self._wait(session, [self._all_keys], state.revision, deadline, is_settled)

    async def _agrees_with_oldest(self, read: Read, state: _State) -> bool:
        oldest = replace(
            self._all_keys, sort="create", limit=1, min_create_revision=state.first_waiting
        )
        (found,) = await read_own_keys(read, self._prefix, oldest)
        return all(each.value == self._value for each in found)

    async def _await_arrivals(
        self,
        session: AsyncSession,
        state: _State,
        known: Sequence[KeyValue],
        wanted: int,
        deadline: float,
    ) -> bool:
        """Waits until the `known` parties and those who arrive number `wanted`."""
        present = {each.key for each in known}

        def is_complete(event: Event) -> bool:
            if event.type is EventType.DELETE:
                present.discard(event.key)
            elif event.item.version == 1:
                present.add(event.key)
            return len(present) >= wanted

        return await self._wait(session, [self._all_keys], state.revision, deadline, is_complete)

    async def _wait(
        self,
        session: AsyncSession,
        keys: Sequence[Get],
        revision: int,
        deadline: float,
        is_awaited: Callable[[Event], bool],
    ) -> bool:
        """Waits for a roll call, an admission, or an awaited event of a party. Returns False if the
        deadline has already passed.
        """
        if monotonic() >= deadline:
            return False

        def is_enough(events: Sequence[kv_pb2.Event]) -> bool:
            return any(
                is_awaited(event)
                if own_keys(self._prefix, [event.item])
                else event.key.startswith(self._admission_key)
                for event in map(self._store._codec.event, events)
            )

        await wait_for_change(self._store, session, keys, revision, deadline, is_enough=is_enough)
        return True

    def _guards(self, state: _State, last: KeyValue) -> list[Compare]:
        """Returns the comparisons that make a stale or delayed request fail, even if the admission
        key was deleted in between.
        """
        return [
            _unchanged(self._admission_key, state.admission),
            _unchanged(self._call_key, state.call),
            Compare(last.key, "create_revision", "==", last.create_revision),
        ]

    async def _call_roll(self, session: AsyncSession, state: _State, last: KeyValue) -> None:
        call = Put(self._call_key, b"%d" % last.create_revision)
        await self._run_idempotent(session, Txn(self._guards(state, last), [call]))

    async def _admit(
        self, session: AsyncSession, read: Read, state: _State, lasts: Sequence[KeyValue]
    ) -> None:
        """Admits the groups that end with the parties `lasts`."""
        inside: list[int] = []
        if state.groups:
            # A group stays listed while one of its parties is inside, which may not have read its
            # admission yet.
            before = replace(
                self._all_keys, keys_only=True, max_create_revision=state.first_waiting - 1
            )
            (found,) = await read([before])
            created = [each.create_revision for each in own_keys(self._prefix, found)]
            ends = [group[-1] for group in state.groups]
            inside = sorted({ends[bisect_left(ends, each)] for each in created})
        value = " ".join(map(str, (*inside, *(each.create_revision for each in lasts))))
        writes = Put(self._admission_key, value), Delete(self._call_key)
        await self._run_idempotent(session, Txn(self._guards(state, lasts[-1]), writes))

    async def leave(self, timeout: float | None = None) -> bool:
        """Leaves the barrier, and waits until the whole group has left or died. Returns False after
        `timeout` seconds. To leave without waiting, use `release`.
        """
        await self._release(self._require_acquisition())
        store = self._store
        deadline = inf if timeout is None else monotonic() + timeout
        read = read_until(store, deadline)
        group = newest(self._prefix, first=self._group.start, last=self._group[-1])
        # Wait for the newest and the oldest party in turn. Always choosing the same end would wake
        # all waiters for each party, if the parties left from that end.
        for is_newest in cycle((True, False)):
            (left,) = await read_own_keys(read, self._prefix, replace(group, reverse=is_newest))
            if not left:
                break
            if monotonic() >= deadline:
                return False
            await wait_for_deletion(store, None, left.items[0], left.revision, deadline)
        # A key that stays behind does no harm, because it admits only parties that are older.
        with suppress(UnavailableError, OutcomeUnknownError):
            await self._delete_signals()
        return True

    async def _delete_signals(self) -> None:
        """Deletes the barrier's own keys if no party is left."""
        counts = [replace(each, count_only=True) for each in (self._signals, self._all_keys)]
        signals, keys = (await self._store.txn(success=counts)).gets
        if 0 < signals.count == keys.count:
            # A party that has arrived since may have been admitted, and needs the keys.
            before = keys.revision + 1
            no_arrival = Compare(self._prefix, "create_revision", "<", before, prefix=True)
            await self._store.txn([no_arrival], [Delete(self._admission_key, prefix=True)])

    async def __aexit__(self, exc_type: object, *_: object) -> None:
        has_left = self._require_acquisition().is_released
        await super().__aexit__(exc_type)
        if exc_type is None and not has_left and not await self.leave(self._timeout):
            raise TimeoutError(f"the group did not leave within {self._timeout} s")
