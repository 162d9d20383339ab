"""Probes the other members on behalf of a running member, and responds to their probes."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from rusd.config.machine import read_machine
from rusd.config.url import LookupFailedError, look_up_hosts, same_urls
from rusd.maintenance.job import MemberJob, Parts
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.maintenance.scrub import MAX_VERIFICATION_AGE_S, Scrubber
from rusd.membership.conflicts import ClusterView
from rusd.membership.credentials import admin_hash, sign_response
from rusd.membership.local import DataSummary, summarize_data
from rusd.membership.password_exchange import PasswordExchange
from rusd.membership.probe import (
    MAX_PROBE_TARGETS,
    RECOVERY_GRACE_S,
    PeerUrls,
    ProbeResult,
    is_later_recovery,
    probe,
    sorted_peer_urls,
)
from rusd.membership.resolution import ResolutionStore
from rusd.node.credential_hooks import CredentialHooks
from rusd.pb import membership_pb2 as pb
from rusd.peers.errors import PeerCallError
from rusd.peers.handshake import decode_position, encode_position
from rusd.peers.protocol import PeerMethod
from rusd.raft.history import Relation
from rusd.runtime.feature_levels import FEATURE_MIN_LEVELS

_REVISION_BUMP_LEVEL: Final = FEATURE_MIN_LEVELS["field rusdmembership.Resolution.min_revision"]
_CONTACT_TTL_S: Final = 10.0
"""Seconds for which this member keeps probing a non-member after receiving a probe from it."""


class ClusterProber(MemberJob):
    """Collects a `ClusterView`, and serves the PROBE peer RPC."""

    def __init__(
        self,
        parts: Parts,
        scrubber: Scrubber,
        revision_times: RevisionTimeIndex,
        resolutions: ResolutionStore,
    ) -> None:
        super().__init__(parts)
        self._scrubber = scrubber
        self._revision_times = revision_times
        self._resolutions = resolutions
        self._last_contact_at: dict[PeerUrls, float] = {}
        """When each non-member process last probed this member, in event loop time, by its peer
        URLs.
        """
        self._resolved_urls: tuple[PeerUrls, PeerUrls] = (), ()
        """The registered URLs that `_actual_urls` last looked up in DNS, and its result."""
        self._had_leader_at = self._loop.time()
        self._credentials = CredentialHooks()
        self._retire: Callable[[], None] | None = None
        self.awaits_operator = False
        """Whether the responses say that this member waits for `rusd conflict resolve`."""
        parts.peers.register_rpc_handler(PeerMethod.PROBE, self._serve_probe, public=True)
        self._root_hash_at_open = admin_hash(self._auth)
        self._passwords = PasswordExchange(
            self._config,
            self._environment,
            self._keys,
            partial(admin_hash, self._auth),
            self._may_be_restored,
        )
        self._passwords.serve(parts.peers)

    def _may_be_restored(self) -> bool:
        """Returns whether the root password in the data may predate the configured one, as on a
        member that was restored alone from a snapshot. Any other member has heard of each change.
        """
        is_unchanged = admin_hash(self._auth) == self._root_hash_at_open
        return is_unchanged and len(self._membership.voters) == 1

    def data_summary(self) -> DataSummary:
        """Returns this member's current IDs, committed log position, revision and peer URLs."""
        summary = summarize_data(
            self._membership, self._replica.raw.commit_position(), self._keyspace.revision
        )
        return replace(
            summary,
            own_urls=summary.own_urls or self._advertised_urls,
            trusted_keys=self._keys.trusted.SerializeToString(),
            recovery_time_us=self._resolutions.recovery_time_us,
        )

    def accept_notices(self, credentials: CredentialHooks, retire: Callable[[], None]) -> None:
        """Calls `retire` once a probe proves that `rusd init --from` has replaced this cluster."""
        self._credentials = credentials
        self._retire = retire

    def record_leader(self) -> None:
        """Notes whether there is a leader now. Call it periodically."""
        if self.has_leader:
            self._had_leader_at = self._loop.time()

    def recent_contacts(self) -> list[PeerUrls]:
        """Returns the peer URLs of the non-members that have recently probed this member."""
        oldest = self._loop.time() - _CONTACT_TTL_S
        self._last_contact_at = {
            urls: at for urls, at in self._last_contact_at.items() if at > oldest
        }
        return list(self._last_contact_at)

    @property
    def has_leader(self) -> bool:
        """Whether this member has a leader, and hears from it."""
        return bool(self._replica.leader) and not self._replica.raw.is_leader_silent

    def connected_members(self) -> frozenset[int]:
        """Returns the IDs of the other members to which a connection is established."""
        members = self._membership.members
        return frozenset(id_ for id_ in members if self._peers.active_since(id_) is not None)

    @property
    def _advertised_urls(self) -> PeerUrls:
        return sorted_peer_urls(url.text for url in self._config.initial_advertise_peer_urls)

    async def _actual_urls(self) -> PeerUrls:
        """Returns this member's registered peer URLs, or the advertised ones if those are other
        addresses, as with a foreign disk.
        """
        registered = self.data_summary().own_urls
        advertised = self._advertised_urls
        if not self._config.has_explicit_peer_urls or registered == advertised:
            return registered
        if self._resolved_urls[0] != registered:
            results = await look_up_hosts((*registered, *advertised))
            if any(each.error for each in results):
                # Only a host name that provably does not exist counts as a mismatch. If DNS has
                # merely failed, assume that the registered URLs are right.
                return advertised if all(each.is_conclusive for each in results) else registered
            # Run `same_urls` on a thread, because it resolves the hosts again and may block on DNS.
            # The results of `look_up_hosts` above do not always prevent that: a result is cached
            # only for a few times as long as its lookup took, so that of a fast lookup may have
            # expired.
            try:
                is_alias = await self._loop.run_in_executor(None, same_urls, registered, advertised)
            except LookupFailedError:
                return registered
            self._resolved_urls = registered, registered if is_alias else advertised
        return self._resolved_urls[1]

    async def probe_peers(self) -> ClusterView:
        """Requests the state of all other members, and of non-members that have recently probed
        this one. Returns the results together with this member's own state.
        """
        while True:
            superseded = self._resolutions.superseded()
            view = await self._probe_once()
            # A superseded member may have rejoined while another probe was slow. Its response from
            # before would then look like a new conflict, and could stop the chosen history.
            if superseded == list(view.own_state.superseded):
                return view

    async def _recorded_peers(self) -> list[PeerUrls]:
        """Returns the members that the machine knows, if this member reaches none. Its data may be
        an old copy, all of whose members have since moved or left.
        """
        if not self._config.pki_dir or self.has_leader or self.connected_members():
            return []
        pki_dir = Path(self._config.pki_dir)
        try:
            machine = await self._loop.run_in_executor(self._executor, read_machine, pki_dir)
        except OSError as error:
            self._throttle.event("warn", "machine", "cannot read the known members", error=error)
            return []
        return [sorted_peer_urls(each.peerURLs) for each in machine.others]

    async def _probe_once(self) -> ClusterView:
        own_urls = await self._actual_urls()
        recorded = await self._recorded_peers()
        raw = self._replica.raw
        summary = self.data_summary()
        expected = (
            *summary.peers,
            *(sorted_peer_urls(e.peer_urls) for e in self._resolutions.superseded()),
        )

        def probe_at(urls: PeerUrls) -> Awaitable[ProbeResult]:
            # Sending this member's peer URLs makes a receiver that does not know them probe back.
            # Leave them out for a non-member that has merely contacted this one, or the two would
            # probe each other forever.
            request = pb.ProbeRequest(
                position=encode_position(summary.position),
                peer_urls=own_urls if urls in expected else (),
            )
            return probe(
                self._environment.call_peer,
                urls,
                request,
                summary.cluster_id,
                raw.compare_position,
                self._keys,
                self._passwords.knows_password,
            )

        targets = dict.fromkeys((*expected, *recorded, *self._last_contact_at))
        replies = await asyncio.gather(*(probe_at(urls) for urls in targets if urls != own_urls))
        client_urls = sorted_peer_urls(url.text for url in self._config.advertise_client_urls)
        leaderless_s = 0.0 if self.has_leader else self._loop.time() - self._had_leader_at
        return ClusterView(
            self._process_state(),
            own_urls,
            client_urls,
            self.connected_members(),
            replies,
            leaderless_s,
            can_bump_revision=self._feature_level.number >= _REVISION_BUMP_LEVEL,
            is_standby=self._role.is_standby,
        )

    def _process_state(self) -> pb.ProcessState:
        membership = self._membership
        keyspace = self._keyspace
        last_term, last_index = self._replica.raw.log_end()
        divergence = self._replica.divergence
        removed = membership.removed.difference(membership.awaiting_replacement)
        return pb.ProcessState(
            phase=pb.RUNNING,
            position=encode_position(self._replica.raw.commit_position()),
            cluster_id=membership.cluster_id,
            member_id=membership.local_id,
            name=self._config.name,
            members=[member for _, member in sorted(membership.members.items())],
            has_leader=self.has_leader,
            is_stopped=divergence is not None,
            has_lost_entries=divergence is not None and divergence.is_loss,
            is_corrupt=self._corruption_reporter.found,
            revision=keyspace.revision,
            keys=keyspace.key_count,
            # An operator chooses the history to keep by this time. The time at which this
            # member applied the revision would make an old disk look new after its WAL replay.
            last_write_time=self._revision_times.time_of(keyspace.revision),
            aged_write_time=self._revision_times.last_write_older_than(RECOVERY_GRACE_S),
            recovery_time_us=self._resolutions.recovery_time_us,
            superseded=self._resolutions.superseded(),
            last_term=last_term,
            last_index=last_index,
            awaits_operator=self.awaits_operator,
            removed=sorted(removed) if self._config.pki_dir else (),
        )

    async def _serve_probe(self, _member: int, body: bytes) -> bytes:
        try:
            request = pb.ProbeRequest.FromString(body)
        except DecodeError:
            raise PeerCallError("the request is not a ProbeRequest") from None
        position = decode_position(request.position)
        state = self._process_state()
        successor = pb.ProcessState(
            recovery_time_us=self._credentials.time_of_notice(request.notice)
            if request.notice
            else 0
        )
        # Safety: only the holder of the recovery key stops a machine, and not if it has served on.
        if self._retire is not None and is_later_recovery(successor, state):
            self._log.warn("`rusd init --from` has replaced this cluster; its data stays untouched")
            self._loop.call_soon(self._retire)
            self._retire = None
        state.relation = relation = self._replica.raw.compare_position(position)
        # The request's content is not trusted, because any process may send a probe. Only remember
        # the sender's URLs, so that this member probes them itself and judges the response.
        urls = sorted_peer_urls(request.peer_urls)
        others = (member for member in state.members if state.member_id != member.ID)
        is_member = any(sorted_peer_urls(member.peerURLs) == urls for member in others)
        if (
            urls
            and not is_member
            and (urls in self._last_contact_at or len(self._last_contact_at) < MAX_PROBE_TARGETS)
        ):
            self._last_contact_at[urls] = self._loop.time()
        if request.verify and relation is Relation.CONTAINS:
            state.is_verified = self._scrubber.has_verified(position.index, MAX_VERIFICATION_AGE_S)
            if not state.is_verified:
                self._scrubber.request_urgent_pass()
        if self._keys.is_required:
            keys = {**self._membership.keys, self._membership.local_id: self._keys.own_key}
            state.member_keys.extend(keys[each.ID] for each in state.members if each.ID in keys)
        return sign_response(self._keys, body, state.SerializeToString())
