"""Compares a running member's history with those of other processes, and acts on conflicts.

The handshake and the Raft core keep conflicting histories apart, so a conflict shows as a member
that does not connect. The monitor then probes all members, and does what `conflicts.py` decides.
While there is a leader and every member is connected, it sends nothing.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from rusd.config import Config
from rusd.config.flags import DEFAULTS
from rusd.maintenance.diagnostics import DoctorCheck, Finding, Severity
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.maintenance.scrub import Scrubber
from rusd.membership import conflicts, control
from rusd.membership.conflicts import ClusterView, ConflictVerdict
from rusd.membership.decision import is_auto_added
from rusd.membership.local import DataDirState, DataSummary, RestartRequest, summarize_data
from rusd.membership.probe import (
    MAX_PROBE_TARGETS,
    HistoryComparison,
    PeerUrls,
    ProbeResult,
    find_superseded,
    probe,
    sorted_peer_urls,
)
from rusd.mvcc.keyspace import Keyspace
from rusd.node.environment import Environment
from rusd.node.error_reporter import CorruptionReporter
from rusd.node.replica import Replica
from rusd.pb import membership_pb2 as pb
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod, decode_position, encode_position
from rusd.peers.transport import PeerTransport
from rusd.raft.history import Relation
from rusd.raft.message import Divergence
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.membership import Membership

MAX_VERIFICATION_AGE_S: Final = 300.0
"""How recently a copy must have been verified to replace another member's data."""
_MAX_POLL_INTERVAL_S: Final = 0.5
_CONTACT_TTL_S: Final = 10.0
"""How long a process that has probed this member is probed in turn."""
_RESOLUTION_TTL_S: Final = 600.0
"""How long an operator's choice is announced. Later it could hit data that was put back by hand."""

_DEFAULT_REMEDY: Final = (
    "compare the histories with `rusd conflict show`, and run `rusd conflict resolve` on a member "
    "with the history to keep (docs/disaster-recovery.md)"
)
_REMEDIES: Final = {
    ConflictVerdict.UNLISTED: "stop it, move its data directory away, and start it with --join",
    ConflictVerdict.PEER_BLOCKED: "the logs of the other members say what they need",
    ConflictVerdict.MISPLACED: (
        "attach each disk to its own machine; if the member has moved on purpose, "
        "change its peer URLs with `etcdctl member update`"
    ),
}
_BLOCKING_VERDICTS: Final = frozenset(ConflictVerdict) - {
    ConflictVerdict.NO_CONFLICT,
    ConflictVerdict.PEER_CONFLICTS,
}
_PROBLEM_MESSAGES: Final = {
    ConflictVerdict.PEER_CONFLICTS: "another member has a conflicting history and is excluded",
    ConflictVerdict.QUORUM_LOST: "too many voters have lost their data for a quorum",
    ConflictVerdict.UNLISTED: "the cluster serves without this member, and does not list it",
    ConflictVerdict.MISPLACED: "the data directory belongs to a member with other peer URLs than "
    "--initial-advertise-peer-urls",
    ConflictVerdict.PEER_BLOCKED: "there is no leader, and another member is waiting to start, or "
    "reports a conflict or a quorum loss",
    ConflictVerdict.STOP: (
        "this member has stopped serving because its history conflicts with the others'"
    ),
}


@dataclass(frozen=True, slots=True)
class DataHealth:
    """The components from which a probe reports the integrity and age of a member's data."""

    corruption_reporter: CorruptionReporter
    scrubber: Scrubber
    revision_times: RevisionTimeIndex


class HistoryMonitor:
    """Serves PROBE, detects history conflicts, and requests the restarts that resolve them."""

    def __init__(
        self,
        config: Config,
        replica: Replica,
        keyspace: Keyspace,
        membership: Membership,
        peers: PeerTransport,
        health: DataHealth,
        superseded: tuple[pb.Superseded, ...],
        restart: Callable[[RestartRequest], None],
        environment: Environment,
        log: Logger,
    ) -> None:
        """`superseded` is an operator's choice from before the last restart within this process."""
        self._config, self._replica, self._peers = config, replica, peers
        self._membership, self._keyspace = membership, keyspace
        self._health, self._request_restart = health, restart
        self._environment, self._log = environment, log
        self._loop = asyncio.get_running_loop()
        self._superseded, self._superseded_at = superseded, self._loop.time()
        self._last_contact_at: dict[PeerUrls, float] = {}
        """Loop time of the last probe from each process with data."""
        self._had_leader_at = self._loop.time()
        self._compared_incarnation = replica.raw.position().incarnation
        """A handshake from before the current incarnation may have been with another history."""
        self._periodic = PeriodicTask(
            min(_MAX_POLL_INTERVAL_S, config.election_timeout / 2), self._poll
        )
        self._view: ClusterView | None = None
        """The result of the last round of probes; None while no probes are needed."""
        self.verdict = ConflictVerdict.NO_CONFLICT
        self.blocked = asyncio.Event()
        """Set once this member cannot serve until an operator acts."""
        peers.register_rpc_handler(PeerMethod.PROBE, self._serve_probe, public=True)

    def start(self) -> None:
        """Starts polling for signs of a history conflict."""
        self._periodic.start()

    def stop(self) -> None:
        """Stops polling, and cancels the probes in flight."""
        self._periodic.stop()

    def summary(self) -> DataSummary:
        """Returns the summary of this member's data."""
        summary = summarize_data(
            self._membership, self._replica.raw.position(), self._keyspace.revision
        )
        return replace(summary, own_urls=summary.own_urls or self._advertised_urls)

    def is_invited(self, urls: PeerUrls) -> bool:
        """Returns whether an operator's conflict resolution lets a process at `urls` join."""
        return any(
            sorted_peer_urls(entry.peer_urls) == urls for entry in self._current_superseded()
        )

    @property
    def blocking_problem(self) -> str:
        """Why this member cannot serve, and what to do; empty if no conflict prevents it."""
        if self._view is None or self.verdict not in _BLOCKING_VERDICTS:
            return ""
        return f"{self._describe(self._view)}; {self._remedy}"

    def findings(self) -> Iterator[Finding]:
        """Yields the current conflict, for `rusd doctor`."""
        if self._view is not None and self.verdict is not ConflictVerdict.NO_CONFLICT:
            yield Finding(
                DoctorCheck.HISTORY, Severity.CRITICAL, self._describe(self._view), self._remedy
            )

    @property
    def _remedy(self) -> str:
        return _REMEDIES.get(self.verdict, _DEFAULT_REMEDY)

    def _describe(self, view: ClusterView) -> str:
        return (
            f"{_PROBLEM_MESSAGES[self.verdict]}: "
            f"{'; '.join(map(str, conflicts.member_histories(view)))}"
        )

    async def _poll(self) -> None:
        if self._has_leader:
            self._had_leader_at = self._loop.time()
        if self._needs_probes():
            self._act_on_view(await self.probe_peers())
        else:
            self._view, self.verdict = None, ConflictVerdict.NO_CONFLICT

    def _needs_probes(self) -> bool:
        oldest = self._loop.time() - _CONTACT_TTL_S
        self._last_contact_at = {
            urls: at for urls, at in self._last_contact_at.items() if at > oldest
        }
        return (
            bool(self._last_contact_at or self._current_superseded())
            or (not self._has_leader and not self._membership.is_single_member)
            or self._replica.divergence is not None
            or bool(self._replica.raw.diverged)
            or self._replica.raw.position().incarnation != self._compared_incarnation
            or len(self._connected_members()) < len(self._membership.members) - 1
        )

    @property
    def _has_leader(self) -> bool:
        return bool(self._replica.leader) and not self._replica.raw.is_leader_silent

    def _connected_members(self) -> frozenset[int]:
        members = self._membership.members
        return frozenset(id_ for id_ in members if self._peers.active_since(id_) is not None)

    @property
    def _advertised_urls(self) -> PeerUrls:
        return sorted_peer_urls(url.text for url in self._config.initial_advertise_peer_urls)

    async def probe_peers(self) -> ClusterView:
        """Probes all other members, and the processes that have contacted this one."""
        raw, summary = self._replica.raw, self.summary()
        # A foreign disk lists other URLs for this member than those at which it listens.
        is_default = (
            self._config.initial_advertise_peer_urls == DEFAULTS.initial_advertise_peer_urls
        )
        own_urls = summary.own_urls if is_default else self._advertised_urls
        expected = (
            *summary.peers,
            *(sorted_peer_urls(e.peer_urls) for e in self._current_superseded()),
        )

        def probe_at(urls: PeerUrls) -> Awaitable[ProbeResult]:
            # A mere contact is not invited to probe back, or the two would never stop.
            request = pb.ProbeRequest(
                position=encode_position(summary.position),
                peer_urls=own_urls if urls in expected else (),
            )
            return probe(
                self._environment.call_peer, urls, request, summary.cluster_id, raw.compare
            )

        targets = dict.fromkeys((*expected, *self._last_contact_at))
        replies = await asyncio.gather(*(probe_at(urls) for urls in targets if urls != own_urls))
        client_urls = sorted_peer_urls(url.text for url in self._config.advertise_client_urls)
        leaderless_s = 0.0 if self._has_leader else self._loop.time() - self._had_leader_at
        return ClusterView(
            self._process_state(),
            own_urls,
            client_urls,
            self._connected_members(),
            replies,
            leaderless_s,
        )

    def _act_on_view(self, view: ClusterView) -> None:
        raw, divergence = self._replica.raw, self._replica.divergence
        is_conflict = divergence is not None and not divergence.is_loss
        verdict = ConflictVerdict.STOP if is_conflict else conflicts.assess_conflict(view)
        self._record_verdict(view, verdict)
        self._disconnect_conflicting_peers(view)
        chosen = find_superseded(view.replies, raw.id, raw.compare)
        if chosen is not None and conflicts.is_superseded(view.own, chosen[0]):
            self._log.error(
                "operators have chosen both histories at the same time; the choice of this one "
                "is withdrawn",
                peer=chosen[0].label,
            )
            self._superseded = ()
        elif chosen is not None:
            winner, own = chosen
            summary = replace(self.summary(), own_urls=own, peers=(winner.urls,))
            self._request_restart(RestartRequest(DataDirState.SUPERSEDED, summary))
        elif is_conflict and conflicts.may_resume(view):
            self._log.info("a quorum has this member's history again; resuming")
            self._request_restart(RestartRequest(resume=True))
        elif divergence is not None and divergence.is_loss and self._may_replace_own_data(view):
            self._request_restart(RestartRequest(DataDirState.STALE, self.summary()))
        elif verdict is ConflictVerdict.STOP and divergence is None:
            rival = conflicts.find_conflicting_peers(view)[0]
            raw.stop(Divergence(raw.id, rival.state.member_id, raw.commit, is_loss=False))
            self._replica.run()
        elif (
            verdict is not ConflictVerdict.NO_CONFLICT
            or divergence is not None
            or self._has_retired_peer(view)
        ):
            self._serve_conflict_command(view)

    @staticmethod
    def _has_retired_peer(view: ClusterView) -> bool:
        return any(reply.phase == pb.RETIRED for reply in view.replies)

    def _disconnect_conflicting_peers(self, view: ClusterView) -> None:
        """Closes connections whose handshake passed before the histories were known to conflict."""
        for reply in view.replies:
            if (
                reply.comparison is HistoryComparison.CONFLICTS
                and reply.state.member_id in view.connected
            ):
                self._peers.disconnect(reply.state.member_id, "the histories conflict")
        if view.connected <= {reply.state.member_id for reply in view.replies}:
            self._compared_incarnation = view.own.position.incarnation

    def _may_replace_own_data(self, view: ClusterView) -> bool:
        """Returns whether this member's data may be replaced, because a serving member provably has
        everything that this one has committed.
        """
        return (
            self._config.auto_rejoin
            and self.summary().is_identified
            and any(
                reply.comparison is HistoryComparison.COVERS and reply.state.has_leader
                for reply in view.replies
            )
        )

    def _record_verdict(self, view: ClusterView, verdict: ConflictVerdict) -> None:
        is_new = verdict is not self.verdict
        self._view, self.verdict = view, verdict
        if verdict in _BLOCKING_VERDICTS:
            self.blocked.set()
        if is_new and verdict is not ConflictVerdict.NO_CONFLICT:
            rows = list(map(str, conflicts.member_histories(view)))
            self._log.error(_PROBLEM_MESSAGES[verdict], histories=rows, advice=self._remedy)

    def _serve_conflict_command(self, view: ClusterView) -> None:
        """Responds to `rusd conflict`, if it has left a request in the data directory."""
        data = Path(self._config.data_dir)
        request = control.take_request(data, self._environment.time())
        if request is None:
            return
        plan = conflicts.plan_resolution(view)
        scrubber = self._health.scrubber
        is_verifying = not plan.obstacle and not scrubber.has_verified(0, MAX_VERIFICATION_AGE_S)
        if is_verifying:
            scrubber.request_urgent_pass()
        applies = not (plan.obstacle or is_verifying) and request.confirmed_steps == plan.steps
        rows = tuple(conflicts.member_histories(view))
        with suppress(OSError):  # the command then times out, and doctor shows the result
            response = control.ConflictResponse(
                request.time, rows, plan.obstacle, plan.steps, is_verifying, applies
            )
            control.send_response(data, response)
        if not applies:
            return
        self._log.warn("an operator has chosen this member's history", steps=plan.steps)
        self._superseded, self._superseded_at = plan.superseded, self._loop.time()
        if plan.force_new_cluster or view.own.is_stopped:
            self._request_restart(
                RestartRequest(
                    resume=True,
                    force_new_cluster=plan.force_new_cluster,
                    superseded=plan.superseded,
                )
            )

    async def handle_removal(self) -> bool:
        """Handles a report that this member was removed from the cluster. Returns False if it
        should exit.

        Only members with the same history can remove it. If they have given its URLs to a
        replacement, its data is an old or corrupt copy, and the member rejoins.
        """
        view, corruption_reporter = await self.probe_peers(), self._health.corruption_reporter
        if conflicts.find_conflicting_peers(view) and not self._membership.is_removed:
            return True  # the next probes decide
        summary = self.summary()
        if not self._config.auto_rejoin or not summary.is_identified:
            return False
        if corruption_reporter.found:
            self._request_restart(
                RestartRequest(DataDirState.CORRUPT, summary, corruption_reporter.last_error)
            )
            return True
        for reply in view.replies:
            for member in reply.state.members:
                is_successor = sorted_peer_urls(
                    member.peerURLs
                ) == summary.own_urls and is_auto_added(member)
                if is_successor and summary.member_id != member.ID:
                    self._request_restart(RestartRequest(DataDirState.STALE, summary))
                    return True
        return False

    def _current_superseded(self) -> tuple[pb.Superseded, ...]:
        return (
            self._superseded if self._loop.time() < self._superseded_at + _RESOLUTION_TTL_S else ()
        )

    def _process_state(self) -> pb.ProcessState:
        membership, keyspace = self._membership, self._keyspace
        last_term, last_index = self._replica.raw.log_end()
        return pb.ProcessState(
            phase=pb.RUNNING,
            position=encode_position(self._replica.raw.position()),
            cluster_id=membership.cluster_id,
            member_id=membership.local_id,
            name=self._config.name,
            members=[member for _, member in sorted(membership.members.items())],
            has_leader=self._has_leader,
            is_stopped=self._replica.divergence is not None,
            is_corrupt=self._health.corruption_reporter.found,
            revision=keyspace.revision,
            keys=len(keyspace.content),
            last_write_time=self._health.revision_times.time_of(keyspace.revision),
            superseded=self._current_superseded(),
            last_term=last_term,
            last_index=last_index,
            awaits_operator=self.verdict in (ConflictVerdict.QUORUM_LOST, ConflictVerdict.STOP),
        )

    async def _serve_probe(self, _member: int, body: bytes) -> bytes:
        try:
            request = pb.ProbeRequest.FromString(body)
        except DecodeError:
            raise PeerCallError("the request is not a ProbeRequest") from None
        position, state = decode_position(request.position), self._process_state()
        state.relation = relation = self._replica.raw.compare(position)
        # A request proves nothing. It only names a process to probe, whose response then counts.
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
            state.is_verified = self._health.scrubber.has_verified(
                position.index, MAX_VERIFICATION_AGE_S
            )
            if not state.is_verified:
                self._health.scrubber.request_urgent_pass()
        return state.SerializeToString()
