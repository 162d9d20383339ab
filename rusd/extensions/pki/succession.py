"""Tells the machines that `rusd init --from` has replaced to retire (`rusd.pki.recovery_key`)."""

import asyncio
from collections.abc import Iterator
from typing import Final

from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.membership.credentials import BootstrapRpc
from rusd.membership.probe import probe
from rusd.pb.membership_pb2 import ProbeRequest
from rusd.pki.ledger import Ledger
from rusd.raft.history import Relation
from rusd.statemachine.membership import Membership

NOTICE_INTERVAL_S: Final = 5.0


class NoticeSender:
    """Sends the notices to the lost machines' addresses, until their CAs are retired."""

    def __init__(self, ledger: Ledger, membership: Membership, call_peer: BootstrapRpc) -> None:
        self._ledger = ledger
        self._membership = membership
        self._call_peer = call_peer
        self._notified: set[str] = set()
        """The peer URLs at which another cluster's member has responded in the last round."""
        self._remaining: set[str] = set()
        """Those of them that had also responded in the round before."""

    async def send(self) -> None:
        """Sends each notice once."""
        members = {url for each in self._membership.members.values() for url in each.peerURLs}
        results = await asyncio.gather(
            *(
                probe(
                    self._call_peer,
                    (url,),
                    ProbeRequest(notice=succession.notice),
                    0,
                    lambda _: Relation.CONFLICTS,
                )
                for succession in self._ledger.cas.successions
                for url in succession.peer_urls
                if url not in members
            )
        )
        own = self._membership.cluster_id
        notified = {x.urls[0] for x in results if x.is_running and x.state.cluster_id != own}
        self._remaining = notified & self._notified
        self._notified = notified

    def findings(self) -> Iterator[Finding]:
        """Reports the lost machines that have not retired."""
        for url in sorted(self._remaining):
            yield Problem.PREDECESSOR_RUNS.found(
                f"the cluster that this one was restored from still runs at {url}, and clients "
                "trust both. It has gone on accepting writes, or has another recovery key",
                subject=url,
            )
