"""Requests the state of the process at a peer URL, and compares its history with the local one."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from google.protobuf.message import DecodeError

from rusd.pb import membership_pb2 as pb
from rusd.pb.rpc_pb2 import Member, MemberListResponse
from rusd.peers.errors import HandshakeRejectedError, PeerCallError, PeerUnreachableError
from rusd.peers.protocol import PeerMethod, decode_position
from rusd.raft.history import Position, Relation

PeerUrls = tuple[str, ...]
"""The peer URLs of one member, sorted."""
BootstrapRpc = Callable[[Sequence[str], int, bytes, float], Awaitable[bytes]]
"""Sends one RPC to a process's peer URLs without being a member:
`rusd.peers.bootstrap_client.call_as_non_member`, bound to this member's certificate.
"""

PROBE_TIMEOUT_S: Final = 2.0
MAX_PROBE_TARGETS: Final = 32
"""Maximum number of processes to probe. Unauthenticated clients can name any number of URLs."""


class ProbeOutcome(Enum):
    """The result of probing a peer URL."""

    RESPONDED = auto()
    LISTED = auto()
    """Only the member list is known: the process runs 0.1.0, or the URL is a client URL."""
    UNREACHABLE = auto()
    TIMED_OUT = auto()
    REJECTED = auto()
    """A retry will not help: the cluster needs a newer release or credentials, or it is etcd."""


class HistoryComparison(Enum):
    """How a peer's committed history relates to the local one."""

    UNKNOWN = auto()
    """One side has no data, or the longer history is unreadable."""
    COVERS = auto()
    """The peer has every entry that is committed locally."""
    BEHIND = auto()
    """The peer's history is a proper prefix of the local one."""
    CONFLICTS = auto()


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """What is known about the process at `urls` after one probe."""

    urls: PeerUrls
    outcome: ProbeOutcome
    state: pb.ProcessState = field(default_factory=pb.ProcessState)
    comparison: HistoryComparison = HistoryComparison.UNKNOWN
    error: str = ""
    """Why the probe returned no state, for the log."""
    slot: Member | None = None
    """At startup: the member that the peer lists at the local peer URLs."""
    had_slot: bool = False
    """At startup: whether an earlier reply from these URLs had a slot."""
    rejoin: pb.RejoinResponse | None = None
    """At startup: the peer's response to a rejoin request, if one was sent."""

    @property
    def phase(self) -> int | None:
        """The process's `pb.Phase`; None if it did not respond."""
        return (
            self.state.phase
            if self.outcome in (ProbeOutcome.RESPONDED, ProbeOutcome.LISTED)
            else None
        )

    @property
    def is_running(self) -> bool:
        """Whether the process is a member with an open data directory."""
        return self.phase == pb.RUNNING

    @property
    def label(self) -> str:
        """The process's name, or else its URLs, for messages."""
        return self.state.name or ",".join(self.urls)


def sorted_peer_urls(texts: Iterable[str]) -> PeerUrls:
    """Returns peer URLs as a sorted tuple, the form by which members are compared."""
    return tuple(sorted(texts))


def result_from_member_list(urls: PeerUrls, members: MemberListResponse) -> ProbeResult:
    """Returns the probe result for a process of which only the member list is known."""
    header = members.header
    state = pb.ProcessState(
        phase=pb.RUNNING,
        cluster_id=header.cluster_id,
        member_id=header.member_id,
        members=members.members,
    )
    return ProbeResult(urls, ProbeOutcome.LISTED, state)


async def probe(
    ask: BootstrapRpc,
    urls: PeerUrls,
    request: pb.ProbeRequest,
    cluster_id: int,
    compare: Callable[[Position], Relation],
) -> ProbeResult:
    """Probes the process at `urls`. Failures are reported in the reply, and never raised.

    `cluster_id` is that of the local data, 0 without data. `compare` compares the local history
    with the peer's position, which matters when the peer's history is the shorter one.
    """
    try:
        try:
            body = await ask(urls, PeerMethod.PROBE, request.SerializeToString(), PROBE_TIMEOUT_S)
        except PeerCallError:  # 0.1.0 does not implement the call
            body = await ask(urls, PeerMethod.MEMBERS, b"", PROBE_TIMEOUT_S)
            return result_from_member_list(urls, MemberListResponse.FromString(body))
        state = pb.ProcessState.FromString(body)
    except (PeerCallError, PeerUnreachableError, DecodeError) as error:
        return ProbeResult(urls, ProbeOutcome.UNREACHABLE, error=str(error))
    except TimeoutError:
        return ProbeResult(
            urls, ProbeOutcome.TIMED_OUT, error=f"no response within {PROBE_TIMEOUT_S:g} s"
        )
    except HandshakeRejectedError as error:
        return ProbeResult(urls, ProbeOutcome.REJECTED, error=str(error))
    return ProbeResult(
        urls, ProbeOutcome.RESPONDED, state, _compare_histories(state, cluster_id, compare)
    )


def _compare_histories(
    state: pb.ProcessState, cluster_id: int, compare: Callable[[Position], Relation]
) -> HistoryComparison:
    if not state.HasField("position"):
        return HistoryComparison.UNKNOWN
    relation = compare(decode_position(state.position))
    if Relation.CONFLICTS in (state.relation, relation) or cluster_id not in (0, state.cluster_id):
        return HistoryComparison.CONFLICTS
    if state.relation == Relation.CONTAINS:
        return HistoryComparison.COVERS
    return HistoryComparison.BEHIND if relation is Relation.CONTAINS else HistoryComparison.UNKNOWN


def find_superseded(
    replies: Iterable[ProbeResult], member_id: int, compare: Callable[[Position], Relation]
) -> tuple[ProbeResult, PeerUrls] | None:
    """Finds a peer whose history an operator has chosen over the local one.

    Returns that peer and the URLs at which the local member may rejoin. The decision names a member
    and a position, so it does not apply to other data that appears at the same URLs later.
    """
    for reply in replies:
        for entry in reply.state.superseded:
            if (
                entry.member_id == member_id
                and entry.HasField("position")
                and compare(decode_position(entry.position)) is Relation.CONTAINS
            ):
                return reply, sorted_peer_urls(entry.peer_urls)
    return None
