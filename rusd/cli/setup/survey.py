"""Asks the cluster what a machine's member is to it, for `leave`, `reset` and `move`.

The questions go to the peer ports, which need no quorum, and can compare histories. They
respond to a removed machine too, which the client ports reject.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from rusd.cli.setup.machine import Machine, Place
from rusd.membership.local import DataSummary, summarize_stored_data
from rusd.membership.probe import HistoryComparison, PeerUrls, ProbeResult, sorted_peer_urls
from rusd.pb.rpc_pb2 import Member


@dataclass(frozen=True, slots=True)
class Survey:
    """What the members that a machine knows, and those that they list, have replied."""

    member_id: int
    """The ID under which the machine's member has last run; 0 if it is unknown."""
    own_urls: PeerUrls
    is_running: bool
    """Whether the member's process exists on this machine."""
    data: DataSummary
    """What the data directory holds. It is not read while the member runs."""
    replies: Sequence[ProbeResult]
    """The replies of the running members of the machine's cluster, including its own."""

    @classmethod
    def take(cls, machine: Machine, settings: Mapping[str, str]) -> Self:
        """Probes the members. Raises ConfigError, PkiError, TlsError and OSError."""
        config = machine.load_config()
        record = machine.record()
        is_running = machine.supervisor.is_running(settings)
        data = DataSummary() if is_running else summarize_stored_data(config)
        if not is_running:
            # The certificates may have expired since the member has last run.
            machine.pki.refresh(machine.pki.load(), config.name, [Place.of(settings).address])
        own_urls = sorted_peer_urls(url.text for url in config.initial_advertise_peer_urls)
        known = {own_urls, *data.peers, *(sorted_peer_urls(x.peerURLs) for x in record.others)}
        replies = machine.host.probe(config, sorted(known), data)
        listed = {sorted_peer_urls(x.peerURLs) for reply in replies for x in reply.state.members}
        if further := sorted(listed - known):
            replies += machine.host.probe(config, further, data)
        cluster_id = record.cluster_id or data.cluster_id
        running = [x for x in replies if x.is_running and cluster_id in (0, x.state.cluster_id)]
        return cls(record.own.ID or data.member_id, own_urls, is_running, data, running)

    @property
    def members(self) -> Sequence[Member] | None:
        """The members by the most recent list of one that has a leader; None without a quorum."""
        led = [each.state for each in self.replies if each.state.has_leader]
        return max(led, key=lambda each: each.position.index).members if led else None

    @property
    def own(self) -> Member | None:
        """The entry of this machine in `members`.

        A member that has rejoined has another ID, and one that is moving has other URLs.
        """
        members = self.members or ()
        by_id = (each for each in members if self.member_id == each.ID)
        by_urls = (each for each in members if sorted_peer_urls(each.peerURLs) == self.own_urls)
        return next(by_id, None) or next(by_urls, None)

    @property
    def is_removed(self) -> bool:
        """Whether a serving member has applied the removal of this machine's member."""
        return any(x.state.has_leader and self.member_id in x.state.removed for x in self.replies)

    @property
    def is_copy(self) -> bool:
        """Whether the member runs on another machine, of which this one is a clone or an image."""
        own = self.own
        ids = (self.member_id, 0 if own is None else own.ID)
        return any(
            not self.is_running or reply.urls != self.own_urls
            for reply in self.replies
            if reply.state.member_id in ids
        )

    def responds(self, member: Member) -> bool:
        """Returns whether a member runs, and takes part in the cluster."""
        return any(x.state.member_id == member.ID and x.state.has_leader for x in self.replies)

    @property
    def is_data_covered(self) -> bool:
        """Whether a serving member provably has all that this machine's data has committed."""
        return self.data.has_comparable_log and any(
            each.comparison is HistoryComparison.COVERS
            and each.state.has_leader
            and not each.state.is_corrupt
            for each in self.replies
        )
