"""The read barrier, which alone decides when a linearizable read may use this member's state.

It corresponds to etcd's `LinearizableReadNotify`. A service says what it is going to read, and
waits. It never inspects the number of voters or the cluster's role.
"""

from collections.abc import Callable
from enum import Enum
from functools import partial

from rusd.node.linearizable_read import ReadCallback, ReadIndexBatcher, await_read
from rusd.node.replica import Replica
from rusd.node.role import ClusterRole
from rusd.statemachine.alarms import FencedError


class ReadScope(Enum):
    """What a read is going to return, which determines whose writes it must see."""

    KEYS = "keys"
    """Keys or their history. They belong to the primary, whichever cluster that is."""
    METADATA = "metadata"
    """Leases, users or roles. They belong to the primary too, but a fenced primary still serves its
    own, because the standby that fenced it must copy them before it takes over.
    """
    CLUSTER = "cluster"
    """What each cluster has for itself: its members, its quorum, and who may log in to it."""
    LIVENESS = "liveness"
    """The quorum, and which leases exist. A long or stalled write of keys cannot delay it."""


class ReadBarrier:
    """Releases a read once this member has applied every write in the read's scope that was
    acknowledged before the read arrived.
    """

    def __init__(self, replica: Replica, read_index: ReadIndexBatcher, role: ClusterRole) -> None:
        self._replica = replica
        self._read_index = read_index
        self._role = role
        self._wait_for_primary: Callable[[ReadCallback], None] | None = None

    def register_primary(self, wait: Callable[[ReadCallback], None]) -> None:
        """Registers `wait`, which delays a read that needs another cluster's writes until this
        member has copied them. Without it, such reads fail as on a fenced cluster.
        """
        self._wait_for_primary = wait

    @property
    def is_open(self) -> bool:
        """Whether no other member or cluster can have acknowledged a write that this one lacks.

        `wait` checks this itself. A hot path may check it first, to save building a callback.
        """
        replica = self._replica
        return (
            replica.is_only_voter
            # Safety: in a standby or a fenced cluster, another cluster may have acknowledged writes
            # that this one lacks, so even the only voter could return stale data.
            and self._role.is_writable
            and replica.has_applied_shared_entries()
        )

    def wait(self, scope: ReadScope, done: ReadCallback) -> None:
        """Calls `done` with None when the read may be served, possibly before returning, or with
        one of the errors of `confirm`.

        1. An open barrier releases the read at once.
        2. Otherwise a quorum confirms a read index, and this member applies up to it (Raft thesis,
           6.4). Only then is its view of the cluster's role current.
        3. If the scope may belong to another cluster, the read also waits for that one's writes.

        `CLUSTER` and `LIVENESS` take exactly step 2, so that health checks always exercise Raft.
        """
        if scope is ReadScope.CLUSTER:
            self._read_index.wait(done)
        elif scope is ReadScope.LIVENESS:
            self._read_index.wait_except_for_keys(done)
        elif self.is_open:
            done(None)
        else:
            self._read_index.wait(partial(self._on_read_index, scope, done))

    async def confirm(self, scope: ReadScope) -> None:
        """Waits like `wait`. Raises one of `UNCONFIRMED_READ_ERRORS`, or on a fenced
        cluster FencedError.
        """
        await await_read(partial(self.wait, scope))

    def _on_read_index(self, scope: ReadScope, done: ReadCallback, error: Exception | None) -> None:
        role = self._role
        is_own = role.is_writable or (scope is ReadScope.METADATA and not role.is_standby)
        if error is not None or is_own:
            done(error)
        elif self._wait_for_primary is None:
            done(FencedError())
        else:
            self._wait_for_primary(done)
