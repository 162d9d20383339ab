"""The vocabulary of the Raft core, in plain values with the names of the Raft paper and thesis."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple

from rusd.raft.history import Epoch

NOBODY: Final = 0
"""In place of a member's id: no vote given, or no leader known."""


class EntryKind(IntEnum):
    """Kinds of log entries. The numbers are on disk and on the wire: they never change."""

    NORMAL = 0
    CONF_CHANGE = 1
    """`data` is an encoded `ConfChange`; empty for one that leaves a joint configuration."""
    EPOCH = 2
    """`data` is an encoded `rusd.raft.history.Epoch`. A leader's first entry."""


@dataclass(slots=True)
class Entry:
    """One entry of the log. It must not be altered; to be frozen would cost too much time."""

    term: int
    index: int
    data: bytes
    kind: int = EntryKind.NORMAL


class HardState(NamedTuple):
    """State that must survive a restart (paper, figure 2), with the commit index."""

    term: int = 0
    vote: int = NOBODY
    commit: int = 0


class ConfState(NamedTuple):
    """A configuration (thesis, 4.3): ids in ascending order. Only a joint configuration has
    `outgoing` voters; `learners_next` are those that become learners when it is left.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot stands for all entries up to `index`. The node keeps and sends its content."""

    index: int = 0
    term: int = 0
    conf_state: ConfState = field(default_factory=ConfState)
    epochs: tuple[Epoch, ...] = ()
    """All epochs up to `index`. They are part of the content, and not of a message on the wire."""


class MessageKind(IntEnum):
    """Kinds of messages. The numbers are on the wire."""

    APPEND = 1
    APPEND_REPLY = 2
    HEARTBEAT = 3
    HEARTBEAT_REPLY = 4
    PRE_VOTE = 5
    PRE_VOTE_REPLY = 6
    VOTE = 7
    VOTE_REPLY = 8
    SNAPSHOT = 9
    """Install a snapshot. The core sends the message with its applied index. The node sends the
    content, and corrects the message: the content may cover more entries."""
    PROPOSE = 10
    """From a follower to the leader: append these entries (term and index are 0)."""
    READ_INDEX = 11
    READ_INDEX_REPLY = 12
    TRANSFER_LEADER = 13
    """From a follower to the leader: `context` names the transferee (8 bytes, big-endian)."""
    TIMEOUT_NOW = 14


@dataclass(slots=True)
class Message:
    """A message between two members. It must not be altered. The meaning of a field depends on the
    kind:

    `log_term`, `index`: APPEND: the entry before `entries`. VOTE, PRE_VOTE: the candidate's last
    entry. APPEND_REPLY: `index` is the last entry that matches, or, when rejected, the index that
    was asked for; then `hint` and `log_term` are index and term of the follower's guess (the
    conflict hint). READ_INDEX_REPLY: `index` is the read index.
    A rejected APPEND_REPLY with a `context` tells of the sender's divergence: `context` is LOSS or
    CONFLICT, and `commit` its index. A release that does not know it takes it for a late rejection.
    `commit`: APPEND, HEARTBEAT: the leader's commit index; in a heartbeat, not over the last index
    that is known to match. VOTE, PRE_VOTE and their replies: index of the last entry that the
    sender knows to be committed; `hint` is the entry's term.
    `context`: READ_INDEX and its reply, and heartbeats that confirm reads: opaque. VOTE, PRE_VOTE:
    not empty when leadership is being transferred, which overrides the lease of check-quorum.
    `epoch`: ID of the sender's epoch at `index` (APPEND, READ_INDEX_REPLY), at `commit` (HEARTBEAT,
    votes and their replies) or at the snapshot's index.
    """

    kind: int
    to: int
    sender: int
    term: int = 0
    log_term: int = 0
    index: int = 0
    commit: int = 0
    reject: bool = False
    hint: int = 0
    entries: tuple[Entry, ...] = ()
    context: bytes = b""
    snapshot: Snapshot | None = None
    epoch: bytes = b""


@dataclass(frozen=True, slots=True)
class ReadState:
    """The read that came with `context` may be answered once `index` is applied."""

    index: int
    context: bytes


LOSS: Final = b"loss"
CONFLICT: Final = b"conflict"
"""The kinds of a divergence, as a member tells its leader: they never change."""


@dataclass(frozen=True, slots=True)
class Divergence:
    """Proof that a member's log is not a part of the cluster's history: a disk lost entries."""

    member: int
    leader: int
    """The member whose message or history is the proof."""
    index: int
    """Of an entry that the member had committed, and of which the leader has another; or the last
    index that the member is known to have acknowledged."""
    is_loss: bool
    """Whether the member's log ends before `index`, instead of having another entry there."""


class Role(IntEnum):
    """A member's role in its term."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class Ready(NamedTuple):
    """Work that the core has for the node, in this order:

    1. `messages` may be sent at once.
    2. `snapshot`, if any, is installed in place of log and state machine; then `entries` are
       appended (replacing those with the same and higher indexes), and `hard_state`, if any, is
       written; when all that and all of earlier Readys is on disk,
    3. `promises` (votes and acknowledgements) may be sent, and `RawNode.advance(ready)` is called.
    4. `committed` entries are applied, in order; they are on this member's disk.
    5. `reads` may be answered once `index` is applied.
    """

    number: int
    messages: tuple[Message, ...] = ()
    promises: tuple[Message, ...] = ()
    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    snapshot: Snapshot | None = None
    committed: tuple[Entry, ...] = ()
    reads: tuple[ReadState, ...] = ()


@dataclass(frozen=True, slots=True)
class Persisted:
    """A member's state on disk when it starts, applied up to `snapshot`. `entries` have no gap, and
    follow it or begin before it. With a `divergence`, the member takes no part.
    """

    snapshot: Snapshot
    hard_state: HardState = field(default_factory=HardState)
    entries: tuple[Entry, ...] = ()
    divergence: Divergence | None = None


MAX_MESSAGE_ENTRIES: Final = 2048
"""Most entries in an APPEND: more would hold the event loops of both members."""


@dataclass(frozen=True, slots=True)
class Config:
    """How a core behaves. Times are in ticks."""

    id: int
    heartbeat_ticks: int = 1
    election_ticks: int = 10
    pre_vote: bool = True
    check_quorum: bool = True
    max_message_bytes: int = 1 << 20
    """Entries in one APPEND have at most this many bytes together; a single entry may have more."""
    may_forget: bool = False
    """Whether the member may lose entries that it acknowledged, and takes them again."""
    max_inflight_messages: int = 8192
    max_inflight_bytes: int = 64 << 20
    max_uncommitted_bytes: int = 512 << 20
    """Most bytes of uncommitted proposals in the leader's log; further proposals are refused."""
    max_committed_bytes: int = 64 << 20
    """The most bytes of entries that one Ready hands out; a single entry may have more."""
    random_ticks: Callable[[int], int] = field(default=lambda _: 0, repr=False)
    """Gives a number in [0, bound): the core's only randomness, for election timeouts."""


class ProposalDroppedError(Exception):
    """The core cannot take a proposal now, and it will not be committed."""
