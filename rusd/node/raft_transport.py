"""A member's way to the others. It tells whether this member is, and was, connected to them."""

from typing import Final

from rusd.node.replica import Replica
from rusd.node.snapshot.sender import SnapshotSender
from rusd.peers.transport import Peers

_BACKOFF: Final = 1.0, 1.6, 1.2
"""How clients with gRPC reconnect: they wait for a second, then each time 1.6 times as long, and up
to 1.2 times of all that by chance."""


class Connections:
    """The `Network` of a replica."""

    def __init__(self, replica: Replica, peers: Peers, snapshots: SnapshotSender) -> None:
        self._replica, self._peers = replica, peers
        self.send = peers.send
        self.send_snapshot = snapshots.send
        self._lost: dict[int, float] = {}
        """Since when each lost member is gone."""
        self._found: dict[int, float] = {}
        """When the clients of each member that was lost and came back have found it again."""

    def disconnect(self, member: int) -> None:
        """Closes the connections with a member whose history has forked since the handshake."""
        self._peers.disconnect(member, "the members have conflicting histories")

    def is_reachable(self, member: int) -> bool:
        """Whether messages pass both ways."""
        return self._peers.active_since(member) is not None

    def lose(self, member: int) -> None:
        """Called when a member, or a message to it, was lost."""
        if not self.is_reachable(member):
            self._lost.setdefault(member, self._replica.loop.time())

    def find(self, member: int) -> None:
        """Called when a member is connected, for the first time or again."""
        if member in self._lost:
            now, (first, growth, chance) = self._replica.loop.time(), _BACKOFF
            gone = now - self._lost.pop(member)
            self._found[member] = now + chance * (first + (growth - 1) * gone)

    def has_lost(self, member: int, seconds: float) -> bool:
        """Whether a member has been gone for so long."""
        now = self._replica.loop.time()
        return not self.is_reachable(member) and now - self._lost.get(member, now) > seconds

    @property
    def alone_with_clients(self) -> float:
        """Seconds for which clients may have no connection but that with this member: all other
        voters came back lately, and clients try a lost member ever more rarely.
        """
        voters = self._replica.raw.conf_state.voters
        others = [each for each in voters if each != self._replica.id and self.is_reachable(each)]
        found = min((self._found.get(each, 0.0) for each in others), default=0.0)
        return max(0.0, found - self._replica.loop.time())

    def since(self, moment: float) -> bool:
        """Whether a follower was connected to its leader, or a leader to a quorum, at all times
        since a moment of the loop's clock. True without a leader: connections are not the cause.
        """
        replica = self._replica
        if not replica.leader:
            return True
        if not replica.is_leader:
            return self._connected(replica.leader, moment)
        voters = replica.raw.conf_state.voters
        connected = sum(voter == replica.id or self._connected(voter, moment) for voter in voters)
        return 2 * connected > len(voters)

    def _connected(self, member: int, moment: float) -> bool:
        since = self._peers.active_since(member)
        return since is not None and since <= moment
