"""Records the leader changes that a member sees, with their reasons, for the console."""

from collections import deque
from collections.abc import Callable
from typing import Final

from rusd.node.replica import Replica
from rusd.pb.overview_pb2 import Election
from rusd.peers.transport import PeerTransport

_MAX_RECENT_ELECTIONS: Final = 20


class ElectionLog:
    """The last 20 elections since startup. Only the winner of an election knows whether it was a
    leader transfer.
    """

    def __init__(self, replica: Replica, peers: PeerTransport, time: Callable[[], float]) -> None:
        self._time = time
        self._raw = replica.raw
        self._peers = peers
        self._term = 0
        self._leader = 0
        self.recent: deque[Election] = deque(maxlen=_MAX_RECENT_ELECTIONS)
        replica.on_leader_change.append(self._record)

    def _record(self) -> None:
        raw = self._raw
        if not raw.leader or raw.term == self._term:
            return
        previous = self._leader
        self._term = raw.term
        self._leader = raw.leader
        is_winner = raw.leader == raw.id
        if not previous and not is_winner:
            # This is the first leader that this member sees after starting. That leader may have
            # been elected long ago, so there is no election time to record.
            return
        election = Election(
            time=int(self._time()), term=raw.term, leader=raw.leader, previous=previous
        )
        if is_winner and raw.transfer_reason is not None:
            election.is_transfer = True
            election.reason = raw.transfer_reason.decode(errors="replace")
        elif previous not in (0, raw.id) and self._peers.active_since(previous) is None:
            election.reason = "was unreachable"
        elif previous and is_winner:
            election.reason = "had lost its quorum" if previous == raw.id else "sent no heartbeats"
        self.recent.append(election)
