"""Probes a peer: requests the state of the process at a peer URL, and compares its committed Raft
log with the local one.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from google.protobuf.message import DecodeError

from rusd.membership.credentials import BootstrapRpc, PasswordCheck, call_and_verify
from rusd.pb import membership_pb2 as pb
from rusd.pb.rpc_pb2 import Member, MemberListResponse
from rusd.peers.errors import HandshakeRejectedError, PeerCallError, PeerUnreachableError
from rusd.peers.handshake import decode_position
from rusd.peers.keys import KeyRing
from rusd.peers.protocol import PeerMethod
from rusd.raft.history import Position, Relation

PeerUrls = tuple[str, ...]
"""The peer URLs of one member, sorted."""

PROBE_TIMEOUT_S: Final = 5.0
"""The timeout of a probe, in seconds. A call on a new connection takes up to five round trips, and
with the default election timeout, Raft needs a round trip to take less than a second.
"""
RECOVERY_GRACE_S: Final = 300
"""For how long a replaced history may accept writes after a recovery, and again before it hears of
that recovery, and still give way without an operator.
"""
_MAX_UNIX_TIME: Final = 1 << 32
MAX_PROBE_TARGETS: Final = 32
"""Maximum number of peers that a process tracks for probing. The limit is needed because
unauthenticated callers can name any number of URLs.
"""


class ProbeOutcome(Enum):
    """The result of probing a peer URL."""

    RESPONDED = auto()
    LISTED = auto()
    """The probed URL is a client URL, which returns the member list but no log position."""
    UNREACHABLE = auto()
    TIMED_OUT = auto()
    REJECTED = auto()
    """The peer rejected this process, and a retry will not help: its cluster needs a newer release
    or credentials, or it is etcd.
    """


class HistoryComparison(Enum):
    """How a peer's committed Raft log relates to the local one."""

    UNKNOWN = auto()
    """The two Raft logs cannot be compared: one side has no data, or the longer log is
    unreadable.
    """
    COVERS = auto()
    """The peer has every entry that is committed locally."""
    BEHIND = auto()
    """The peer's committed Raft log is a proper prefix of the local one."""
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
    listed_local_member: Member | None = None
    """The entry in the peer's member list that has this process's peer URLs; None if there is none.
    Set only during startup.
    """
    lookup_error: str = ""
    """Why it is unknown whether the peer lists this process. Set only during startup."""
    ever_listed_local_member: bool = False
    """Whether this peer's member list has contained this process's peer URLs in any probe so far.
    Set only during startup.
    """
    rejoin_response: pb.RejoinResponse | None = None
    """The peer's response to this process's request to rejoin with a new member ID; None if none
    was sent. Set only during startup.
    """
    is_trusted: bool = True
    """False if authentication is on, and the process has not proved that it is a member. What it
    says is then only reported to the operator, and never stops this member or replaces its data.
    """
    unverified_members: Sequence[Member] = ()
    """The member list of a process that is not trusted, which is left out of `state`."""

    @property
    def phase(self) -> int | None:
        """The probed process's `pb.Phase`: running, or waiting to start with empty, restored or
        unusable data. None if it did not respond.
        """
        return (
            self.state.phase
            if self.outcome in (ProbeOutcome.RESPONDED, ProbeOutcome.LISTED)
            else None
        )

    @property
    def is_running(self) -> bool:
        """Whether the process is a member with an open data directory."""
        return self.phase == pb.RUNNING

    def supersedes(self, member_id: int) -> bool:
        """Returns whether the process reports an operator's decision against this member's data."""
        return any(entry.member_id == member_id for entry in self.state.superseded)

    @property
    def display_name(self) -> str:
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
    call_peer: BootstrapRpc,
    urls: PeerUrls,
    request: pb.ProbeRequest,
    cluster_id: int,
    compare: Callable[[Position], Relation],
    keys: KeyRing | None = None,
    check_password: PasswordCheck | None = None,
) -> ProbeResult:
    """Requests the state of the process at the peer URLs `urls`, and compares its Raft log with the
    local one. Failures are reported in the result, and never raised.

    `call_peer` sends the RPC. `cluster_id` is that of the local data, 0 without data. `compare`
    compares the local log with the peer's position, which matters when the peer's log is the
    shorter one. Without `keys`, any response is trusted. With `check_password`, so is that of a
    process with the root password.
    """
    try:
        body, is_trusted = await call_and_verify(
            call_peer,
            keys,
            urls,
            PeerMethod.PROBE,
            request.SerializeToString(),
            PROBE_TIMEOUT_S,
            check_password,
        )
        state = pb.ProcessState.FromString(body)
    except (PeerCallError, PeerUnreachableError, DecodeError) as error:
        return ProbeResult(urls, ProbeOutcome.UNREACHABLE, error=str(error))
    except TimeoutError as error:
        reason = str(error) or f"no response within {PROBE_TIMEOUT_S:g} s"
        return ProbeResult(urls, ProbeOutcome.TIMED_OUT, error=reason)
    except HandshakeRejectedError as error:
        # Safety: a rejection ends a starting member's process, and is not signed.
        is_trusted = keys is None or keys.trusts_address(urls)
        outcome = ProbeOutcome.REJECTED if is_trusted else ProbeOutcome.UNREACHABLE
        return ProbeResult(urls, outcome, error=str(error))
    comparison = _compare_histories(state, cluster_id, compare)
    unverified = () if is_trusted else tuple(pb.ProcessState.FromString(body).members)
    if not is_trusted:
        # Safety: keep only what describes the process itself. Its member list, an operator's
        # decision, or a log that covers the local one could make this member exit or give up its
        # data.
        del state.members[:], state.superseded[:], state.member_keys[:]
        # A time out of range could not be shown to the operator.
        if not 0 <= state.last_write_time <= _MAX_UNIX_TIME:
            state.last_write_time = 0
        if comparison is not HistoryComparison.CONFLICTS:
            comparison = HistoryComparison.UNKNOWN
    return ProbeResult(
        urls,
        ProbeOutcome.RESPONDED,
        state,
        comparison,
        is_trusted=is_trusted,
        unverified_members=unverified,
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


def is_later_recovery(chosen: pb.ProcessState, other: pb.ProcessState) -> bool:
    """Returns whether `rusd recover` has put the history `chosen` in place of `other`.

    Of two recoveries, the later one wins, because its plan has given up what the other side has.
    """
    return (
        chosen.recovery_time_us > other.recovery_time_us
        and not chosen.is_stopped
        # Safety: a machine that was recovered by mistake and then switched off must not replace a
        # cluster that has gone on serving. That is an ordinary conflict, for an operator.
        and other.aged_write_time <= chosen.recovery_time_us // 1_000_000 + RECOVERY_GRACE_S
    )


def is_replaced_by_recovery(own: pb.ProcessState, urls: PeerUrls, reply: ProbeResult) -> bool:
    """Returns whether the local member, at `urls`, gives up its data for a recovered peer's."""
    peer = reply.state
    if not (reply.is_running and reply.is_trusted and is_later_recovery(peer, own)):
        return False
    is_invited = any(sorted_peer_urls(each.peer_urls) == urls for each in peer.superseded)
    if reply.comparison is HistoryComparison.CONFLICTS:
        return is_invited or peer.cluster_id == own.cluster_id
    # A member that was still joining has no history that could conflict.
    return is_invited and peer.has_leader and all(own.member_id != x.ID for x in peer.members)


def overrides(entry: pb.Superseded, opposing: Iterable[pb.Superseded]) -> bool:
    """Returns whether the operator knew of all `opposing` decisions when making that of `entry`.

    If operators have chosen both histories independently, neither decision applies.
    """
    return all(each.resolution in entry.overrides for each in opposing)


def find_superseding_peer(
    replies: Sequence[ProbeResult],
    member_id: int,
    compare: Callable[[Position], Relation],
    own_decisions: Sequence[pb.Superseded] = (),
    registered_urls: PeerUrls = (),
) -> tuple[ProbeResult, PeerUrls] | None:
    """Finds a peer on which an operator ran `rusd conflict resolve` to replace the local member's
    data. Returns that peer and the peer URLs at which the local member may rejoin, or None.

    The operator's decision names a member ID and a log position, so it does not apply to other data
    that appears at the same URLs later. It must also override `own_decisions`, those in favour of
    the local history, and those against the peer, which a lagging member knows only from others.

    `registered_urls` are given if the member is known to run at them. If the logs then agree but
    the URLs differ, the operator meant a copy of this disk, so the decision is ignored.
    """
    reported = [entry for reply in replies for entry in reply.state.superseded]
    for reply in replies:
        peer = reply.state.member_id, reply.urls
        against_peer = [e for e in reported if (e.member_id, sorted_peer_urls(e.peer_urls)) == peer]
        for entry in reply.state.superseded:
            is_elsewhere = registered_urls and set(registered_urls).isdisjoint(entry.peer_urls)
            if is_elsewhere and reply.comparison is not HistoryComparison.CONFLICTS:
                continue
            if (
                entry.member_id == member_id
                and entry.HasField("position")
                # Safety: `entry` is an operator's decision to discard this member's data. But
                # operators may have run `rusd conflict resolve` on both sides of the conflict. Obey
                # `entry` only if it was made with knowledge of every opposing decision, so that an
                # earlier decision cannot undo a later one.
                and overrides(entry, own_decisions)
                and overrides(entry, against_peer)
                # Safety: `entry` records the log position that this member had when an operator ran
                # `rusd conflict resolve` to discard its data. If the local log lacks that position,
                # the operator never saw the present data, so it must be kept.
                and compare(decode_position(entry.position)) is Relation.CONTAINS
            ):
                return reply, sorted_peer_urls(entry.peer_urls)
    return None
