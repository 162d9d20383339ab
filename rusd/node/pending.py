"""The table of proposals that this member has passed to Raft and has not yet applied.

`Proposer` adds to the table, and `EntryApplier` responds to the callers that it finds there. The
two classes share nothing else.
"""

import asyncio
from typing import Final, NamedTuple

from rusd.raft.confchange import ConfChange
from rusd.statemachine.entry import EntryRequest

UNCERTAIN_TERM: Final = 1 << 63
"""A sentinel term for a proposed batch that a newly installed snapshot may already contain.

It is higher than any real term, so the batch is never considered lost and never proposed again.
"""


class ProposedBatch(NamedTuple):
    """The requests of one log entry that this member has proposed."""

    requests: list[EntryRequest]
    arrived_at: float
    """The time from which the batch's timeout runs, on the event loop's clock: the arrival of its
    oldest request or, for a batch from the backlog, when its newest request entered the backlog.
    """
    proposed_at: float
    size_bytes: int
    """The size of the entry's data."""
    term: int
    """The Raft term in which the batch was proposed, or `UNCERTAIN_TERM`."""
    cost_s: float
    """The estimated time to apply the entry."""
    is_from_backlog: bool
    """Whether the requests came from the `WriteBacklog`. The time to apply each is then measured,
    and charged to its client.
    """


class PendingConfChange:
    """A membership change that waits for a leader, is proposed once, and waits to be applied."""

    def __init__(self, change: ConfChange, done: "asyncio.Future[None]") -> None:
        self.change = change
        self.done = done
        """Resolved when this member has applied the change, or when the change is rejected."""
        self.term = 0
        """The Raft term in which the change was proposed; 0 until then."""


class PendingProposals:
    """This member's in-flight batches and membership changes, keyed by sequence number.

    Invariant: a batch is in `batches`, or is `current_batch`, or has left the table. Code that
    removes a batch responds to its callers or requeues its requests, so no request gets two
    responses.
    """

    def __init__(self) -> None:
        self.batches: dict[int, ProposedBatch] = {}
        self.conf_changes: dict[int, PendingConfChange] = {}
        self.is_applying = False
        """Whether an entry is being applied. A large one takes many event loop iterations."""
        self.current_batch: ProposedBatch | None = None
        """The locally proposed requests of the entry that is being applied, or None if no local
        client waits for that entry. They can no longer time out or be requeued.
        """

    @property
    def is_empty(self) -> bool:
        """Whether no proposal is in flight and no entry is being applied."""
        return not (self.batches or self.conf_changes or self.is_applying)

    def begin_entry(self, sequence: int | None) -> None:
        """Records that an entry is being applied, and moves its batch of requests to
        `current_batch`.

        `sequence` is the batch's sequence number, or None if another member proposed the entry.
        """
        self.is_applying = True
        self.current_batch = None if sequence is None else self.batches.pop(sequence, None)

    def end_entry(self) -> ProposedBatch | None:
        """Records that the current entry is no longer being applied. Returns its batch of requests,
        which still need responses, or None if no local client waits for it.
        """
        batch = self.current_batch
        self.current_batch = None
        self.is_applying = False
        return batch
