"""A queue that serves users equally, and each user's connections equally (decision 0022).

In a first-in, first-out queue, a client that sends many or costly requests delays everyone else.
Equal shares per connection are not enough, because a client can open more connections.

This is hierarchical start-time fair queuing (Goyal, Vin and Cheng, SIGCOMM 1996): the next item
comes from the flow that was charged least. Costs are in seconds, and may be charged after the work.

The queue is a tree: the root, its users, and their connections. Each node has a virtual time, which
follows the charges of the children that it serves. A child that was idle starts near that time, so
it cannot save up credit.

Example: every item costs 1 ms. Alice keeps ten connections busy, and Bob one. Of the first 100
items, Bob gets 50, and each of Alice's connections gets 5. Then Carol, who was idle, pushes many
items. She starts `_IDLE_CREDIT_S` (4 ms) before the virtual time, so the next 5 items are hers, not
the 50 that each of the others has had. After that, the three users take turns.
"""

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush, heapreplace
from time import thread_time
from typing import Any, Final, Generic, TypeAlias, TypeVar

T = TypeVar("T")

Flow: TypeAlias = tuple[str, object]
"""Whose work an item is: the user's name ("" without one), and a key for the connection."""

_IDLE_CREDIT_S: Final = 0.004
"""The head start of a flow that has been idle. A light client thus overtakes all busy ones."""
_MIN_PAUSE_S: Final = 0.0002
_MAX_IDLE_SHARES: Final = 1024
"""About how many idle users, or idle connections of a user, have their charges remembered."""


class StepTimer:
    """Measures consecutive steps of work, without the time during which the process was paused.

    A throttled cgroup pauses for 100 ms. Charged to a light client, that would starve it.
    """

    def __init__(self, now: float) -> None:
        self.now = now
        self._cpu_s = thread_time()

    def lap(self, now: float) -> float:
        """Returns the seconds of work since the last call, given the monotonic time."""
        elapsed_s = now - self.now
        cpu_before_s = self._cpu_s
        self._cpu_s = thread_time()
        self.now = now
        # The OS may have suspended the process during a long step, so count only its CPU time. A
        # short step cannot hide a long suspension, so count its elapsed time. That also keeps
        # simulations deterministic: their clock barely moves during a step, unlike CPU time.
        return elapsed_s if elapsed_s < _MIN_PAUSE_S else self._cpu_s - cpu_before_s


class _Share:
    """A node of the hierarchy: the whole queue, a user or a connection."""

    def __init__(self) -> None:
        self.charged_s = -_IDLE_CREDIT_S
        """The start tag of this node's next item, in its parent's virtual time."""
        self.count = self.size_bytes = 0
        self.items: deque[tuple[Any, int]] = deque()
        """A connection's items with their sizes, oldest first."""
        self.children: dict[object, _Share] = {}
        self.is_in_heap = False
        self._heap: list[tuple[float, int, _Share]] = []
        """Every child that has items, once. `first` corrects stale tags and drops empty ones."""
        self._virtual_time_s = 0.0
        self._sequence = 0

    def activate(self, key: object) -> "_Share":
        """Returns the child for `key`, which is about to get an item."""
        child = self.children.get(key)
        if child is None:
            if len(self.children) > _MAX_IDLE_SHARES + 2 * len(self._heap):
                self.children = {name: each for name, each in self.children.items() if each.count}
            child = self.children[key] = _Share()
        if not child.is_in_heap:
            child.is_in_heap = True
            child.charged_s = max(child.charged_s, self._virtual_time_s - _IDLE_CREDIT_S)
            self._sequence += 1
            heappush(self._heap, (child.charged_s, self._sequence, child))
        return child

    def first(self) -> "_Share":
        """Returns the least charged child that has items."""
        while True:
            tag, _, child = self._heap[0]
            if not child.count:
                heappop(self._heap)
                child.is_in_heap = False
            elif tag < child.charged_s:
                self._sequence += 1
                heapreplace(self._heap, (child.charged_s, self._sequence, child))
            else:
                return child

    def serve(self) -> "_Share":
        """Returns `first`, which is about to lose an item."""
        child = self.first()
        self._virtual_time_s = max(self._virtual_time_s, child.charged_s)
        if child.count == 1:
            heappop(self._heap)
            child.is_in_heap = False
        return child

    def charge(self, key: object, cost_s: float) -> "_Share | None":
        # The child (a user or connection) with the lowest `charged_s` is served first, and a new
        # child starts just below `_virtual_time_s`. So advance that time with every charge, or a
        # stream of new connections would always go first and starve the old ones. Advance it by
        # less than `cost_s` divided among the waiting children, so that it does not overtake the
        # `charged_s` of the busy ones.
        self._virtual_time_s += cost_s / (2 * len(self._heap) + 2)
        child = self.children.get(key)
        if child is not None:
            child.charged_s += cost_s
        return child

    def forget_children(self) -> None:
        """Drops all children, none of which may have items."""
        self.children.clear()
        self._heap.clear()

    def largest(self) -> "_Share":
        return max(self.children.values(), key=lambda child: child.size_bytes)


class FairQueue(Generic[T]):
    """A queue of items from several flows. The items of one flow leave in order.

    The caller must call `charge` for each item that it pops.
    """

    def __init__(self) -> None:
        self._root = _Share()

    def __len__(self) -> int:
        return self._root.count

    def push(self, flow: Flow, item: T, size_bytes: int = 1) -> None:
        """Appends an item to its flow. `size_bytes` is positive, and matters only to `shed`."""
        user = self._root.activate(flow[0])
        connection = user.activate(flow[1])
        connection.items.append((item, size_bytes))
        self._count(user, connection, 1, size_bytes)

    def peek(self) -> T:
        """Returns the item that `pop` would. Raises IndexError if there is none."""
        item: T
        item, _ = self._root.first().first().items[0]
        return item

    def pop(self) -> T:
        """Removes the oldest item of the least charged user's least charged connection."""
        user = self._root.serve()
        connection = user.serve()
        item: T
        item, size = connection.items.popleft()
        self._count(user, connection, -1, -size)
        return item

    def charge(self, flow: Flow, cost_s: float) -> None:
        """Records `cost_s` >= 0 seconds of work for a flow, which delays its next items."""
        user = self._root.charge(flow[0], cost_s)
        if user is not None:
            user.charge(flow[1], cost_s)

    def shed(self) -> T:
        """Removes the newest item of the largest connection of the user with the most bytes."""
        user = self._root.largest()
        connection = user.largest()
        item: T
        item, size = connection.items.pop()
        self._count(user, connection, -1, -size)
        return item

    def remove(self, matches: Callable[[T], bool]) -> list[T]:
        """Removes and returns all matching items, those of each flow in order.

        It also forgets the charges of the connections of each user who then has no items. A client
        could otherwise leave a million of them behind, by queueing work and abandoning it.
        """
        removed: list[T] = []
        for user in self._root.children.values():
            for connection in user.children.values():
                for _ in range(connection.count):
                    item, size = connection.items.popleft()
                    if matches(item):
                        removed.append(item)
                        self._count(user, connection, -1, -size)
                    else:
                        connection.items.append((item, size))
            if not user.count:
                user.forget_children()
        return removed

    def _count(self, user: _Share, connection: _Share, count: int, size_bytes: int) -> None:
        self._root.count += count
        user.count += count
        user.size_bytes += size_bytes
        connection.count += count
        connection.size_bytes += size_bytes
