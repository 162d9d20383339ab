"""A simulated cluster of Raft cores: one event queue, one random number generator and a nemesis.

A run has four phases:

1. The nemesis injects faults according to the seed's `CoreSchedule`.
2. All faults heal, and every member must make progress within a time limit.
3. The leader fails and must be replaced, or an isolated member returns and must not disrupt it.
4. A member restarts with lost data, and must not participate.

All responses must be linearizable.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any, Final
from zlib import crc32

from rusd.raft import confchange
from rusd.raft.confchange import ConfChange, ConfChangeKind
from rusd.raft.message import ConfState, Message, MessageKind, Role, Snapshot
from tests.sim.core.clients import ClientWorkload, ReadOperation, WriteOperation
from tests.sim.core.disk import FIRST_EPOCH, FIRST_INDEX, CoreDisk
from tests.sim.core.invariants import InvariantChecker
from tests.sim.core.member import REJECTED_CONTEXT, CoreMember
from tests.sim.core.network import MAX_DELAY_MILLITICKS, CoreNetwork
from tests.sim.core.schedule import TICK, draw_schedule
from tests.sim.runner import RunResult
from tests.sim.violation import ViolationError, require

_MAX_MEMBERS: Final = 9
"""The maximum number of members that a run creates."""

_HEARTBEAT_KINDS: Final = {MessageKind.HEARTBEAT, MessageKind.HEARTBEAT_REPLY}

_DIGEST_MODULUS: Final = (1 << 61) - 1


class CoreCluster:
    """One run of the Raft core simulation."""

    def __init__(
        self, seed: int, trace: Callable[[str], None] | None = None, **overrides: Any
    ) -> None:
        """`overrides` replaces fields of the schedule that is drawn from the seed."""
        self.seed = seed
        self.rng = Random(seed)
        self.schedule = schedule = replace(draw_schedule(self.rng), **overrides)
        self.tracing = trace is not None
        self._trace = trace
        self.now = self.steps = 0
        self._digest = self._sequence = 0
        self._events: list[tuple[int, int, Callable[..., Any], tuple[Any, ...]]] = []
        self.counts: Counter[str] = Counter()
        self.is_healed = False
        # Disturbances that `_heal` ends.
        self.drift = schedule.drift
        self.sync_delay = schedule.sync_delay
        self.sync_failure_rate = schedule.sync_failure_rate
        self.apply_delay = schedule.apply_delay
        self.settle_delay = schedule.settle_delay
        self._slow_until: dict[int, int] = {}
        voters = tuple(range(1, schedule.members + 1))
        first = Snapshot(FIRST_INDEX, 1, ConfState(voters), (FIRST_EPOCH,))
        self.invariants = InvariantChecker(first)
        self.network = CoreNetwork(self)
        self.clients = ClientWorkload(self)
        self.removed: dict[int, int] = {}
        """For each removed member, the log index of its removal."""
        self._retired: set[int] = set()
        self._last_configured_index = FIRST_INDEX
        self.members = {
            number: CoreMember(self, number, first) for number in first.conf_state.voters
        }

    # Events.

    def call_later(self, delay: int, action: Callable[..., Any], *args: Any) -> None:
        """Schedules an action after `delay` thousandths of a tick."""
        self._sequence += 1
        heapq.heappush(self._events, (self.now + delay, self._sequence, action, args))

    def _run(self, until: int) -> None:
        events = self._events
        pop = heapq.heappop
        digest = self._digest
        while events and events[0][0] <= until:
            self.now, sequence, action, args = pop(events)
            digest = (digest * 1000003 + self.now * 31 + sequence) % _DIGEST_MODULUS
            action(*args)
        self._digest = digest
        self.now = until

    def _run_until(self, done: Callable[[], bool], ticks: int) -> bool:
        for _ in range(ticks):
            if done():
                return True
            self._run(self.now + TICK)
        return done()

    def log(self, text: str, who: object, *what: object) -> None:
        """Writes a trace line if tracing is enabled."""
        if self._trace is not None:
            self._trace(f"{self.now / TICK:9.3f} {who} {text.format(*what)}")

    def count(self, what: str) -> None:
        """Increments an event counter for the run's report."""
        self.counts[what] += 1

    # The run.

    def run(self) -> RunResult:
        """Runs the simulation to completion. Raises the error of the first check that fails."""
        schedule = self.schedule
        self.log("{}", "schedule", schedule)
        for member in self.members.values():
            member.start()
        for client in range(schedule.clients):
            self.call_later(
                int(self.rng.random() * 5 * TICK), self.clients.send_next_request, client
            )
        if schedule.faults:
            self.call_later(self._draw_fault_delay(), self._inject_fault)
        self._run(schedule.ticks * TICK)
        self._heal()
        self._require_progress()
        self._check_leader_stability()
        self._replace_disk()
        digest = self._digest ^ crc32(repr(self.clients.completed).encode())
        return RunResult(self.seed, self.steps, self.counts, digest)

    # The nemesis.

    def _draw_fault_delay(self) -> int:
        return 1 + int(self.rng.expovariate(1 / self.schedule.fault_gap))

    def _inject_fault(self) -> None:
        if self.is_healed:
            return
        self.call_later(self._draw_fault_delay(), self._inject_fault)
        kind = self.rng.choice(self.schedule.faults)
        member = self._latest_leader() if self.rng.random() < 0.4 else None
        member = member or self.random_member()
        if member is None:
            return
        self.count(kind)
        self.log("fault: {}", member, kind)
        ticks = int(self.rng.expovariate(1 / (10 * TICK)))
        if kind == "crash":
            self.crash_and_restart(member)
        elif kind == "crash all":
            for each in self.members.values():
                if each.up:
                    self.crash_and_restart(each)
        elif kind == "pause":
            member.paused_until = self.now + ticks
        elif kind == "slow disk":
            self._slow_until[member.id] = self.now + ticks
        elif kind == "transfer":
            member.transfer_leader(self.rng.choice(sorted(self.members)))
        elif kind == "campaign":
            member.campaign()
        elif kind == "forget leader":
            for each in self.members.values():
                if each.up and self.rng.random() < 0.7:
                    each.forget_leader()
        elif kind == "membership":
            self._change_membership(member)
        else:
            self._partition(kind, member.id, ticks)

    def _partition(self, kind: str, member: int, ticks: int) -> None:
        others = [each for each in self.members if each != member]
        if not others:
            return
        rng = self.rng
        inbound, outbound = rng.choice(((True, True), (True, True), (True, False), (False, True)))
        before = set(self.network.cut_links)
        if kind == "isolate":
            self.network.isolate(member, others, inbound, outbound)
        elif kind == "one way":
            self.network.cut_links.add((member, rng.choice(others)))
        else:
            half = {member, *rng.sample(others, rng.randint(0, len(others) - 1))}
            for each in sorted(half):
                away = [other for other in self.members if other not in half]
                self.network.isolate(each, away, inbound, outbound)
        self.call_later(
            ticks, self.network.cut_links.difference_update, self.network.cut_links - before
        )

    def crash_and_restart(self, member: CoreMember) -> None:
        """Crashes a member, and restarts it after a random delay."""
        member.crash()
        self.call_later(int(self.rng.expovariate(1 / (10 * TICK))), self._restart, member)

    def _restart(self, member: CoreMember) -> None:
        if not member.up and member.id not in self._retired:
            member.start()

    def has_slow_disk(self, member: CoreMember) -> bool:
        """Returns whether a "slow disk" fault currently affects the member."""
        return self._slow_until.get(member.id, 0) > self.now

    def random_member(self) -> CoreMember | None:
        """Returns a random running member, usually one in the current configuration; None if all
        are down.
        """
        rng = self.rng
        known = confchange.members(self.invariants.conf_states[-1])
        members = [each for each in self.members.values() if each.up]
        inside = [each for each in members if each.id in known]
        if inside and rng.random() < 0.95:
            members = inside
        return rng.choice(members) if members else None

    def _latest_leader(self) -> CoreMember | None:
        """Returns the running member that led the highest term, if any. Faults there
        matter most.
        """
        leaders = [each for each in self.members.values() if each.up and each.led_term]
        return max(leaders, key=lambda each: each.led_term, default=None)

    def durable_term(self, member: int, index: int) -> int:
        """The term of a member's durable entry at an index, in its log or its state machine; 0 if
        there is none.
        """
        found = self.members.get(member)
        if found is None:
            return 0
        term = found.disk.term(index)
        return term if term >= 0 else self.invariants.committed_terms[index]

    # Membership.

    def _change_membership(self, member: CoreMember) -> None:
        change = self._random_change(self.invariants.conf_states[-1])
        context = REJECTED_CONTEXT if self.rng.random() < 0.05 else b""
        self.log("proposes {}", member, change)
        member.propose_conf_change(ConfChange(change.kind, change.member, context))

    def _random_change(self, conf: ConfState) -> ConfChange:
        rng = self.rng
        kinds = [ConfChangeKind.ADD_VOTER]
        if conf.learners:
            kinds.append(ConfChangeKind.ADD_VOTER)
        if len(self.members) < _MAX_MEMBERS:
            kinds.append(ConfChangeKind.ADD_LEARNER)
        if len(conf.voters) > 1:
            kinds += [ConfChangeKind.REMOVE, ConfChangeKind.REMOVE]
        kind = rng.choice(kinds)
        known = sorted(confchange.members(conf))
        if kind == ConfChangeKind.REMOVE:
            return ConfChange(kind, rng.choice(known))
        if kind == ConfChangeKind.ADD_VOTER and conf.learners and rng.random() < 0.7:
            return ConfChange(kind, rng.choice(conf.learners))
        if kind == ConfChangeKind.ADD_LEARNER and len(conf.voters) > 1 and rng.random() < 0.3:
            return ConfChange(kind, rng.choice(conf.voters))
        if len(self.members) >= _MAX_MEMBERS:
            return ConfChange(kind, rng.choice(known))
        return ConfChange(kind, self._new_member())

    def _new_member(self) -> int:
        """Creates and starts a member with a new ID and an empty disk. Returns its ID."""
        number = len(self.members) + 1
        self.members[number] = CoreMember(self, number, Snapshot())
        self.members[number].start()
        return number

    def on_configuration_applied(self, member: CoreMember) -> None:
        """Updates the set of removed members after `member` has applied a configuration change."""
        states = self.invariants.conf_states
        while self._last_configured_index < len(states) - 1:
            self._last_configured_index = index = self._last_configured_index + 1
            before, after = (confchange.members(states[each]) for each in (index - 1, index))
            for each in before - after:
                self.removed[each] = index
                self.count("removed")
            for each in after - before:
                # A promotion that was proposed before its removal may bring one back.
                self.removed.pop(each, None)
                self._retired.discard(each)
            if states[index] != states[index - 1]:
                self.count("configurations")
        removal = self.removed.get(member.id, member.applied + 1)
        if removal <= member.applied and self.schedule.stops_removed:
            self.call_later(2 * TICK + int(self.rng.random() * 20 * TICK), self._retire, member)

    def _retire(self, member: CoreMember) -> None:
        """Stops a member that has applied its own removal."""
        if not self.is_healed and member.id in self.removed and member.id not in self._retired:
            self._retired.add(member.id)
            if member.up:
                member.crash()

    # Healing.

    def _heal(self) -> None:
        self.is_healed = True
        self.log("", "all faults heal")
        self.network.heal()
        self.sync_delay = min(self.sync_delay, TICK // 5)
        self.sync_failure_rate = 0.0
        self.apply_delay = min(self.apply_delay, TICK // 5)
        self.settle_delay = 0
        self.drift = min(self.drift, 0.05)
        self._slow_until.clear()
        conf = self.invariants.conf_states[-1]
        known = min(self.members[each].disk.state.index for each in confchange.members(conf))
        for member in self.members.values():
            member.paused_until = 0
            if self.removed.get(member.id, 0) > known:
                # Members that do not know of the removal yet may need this one's vote.
                self._retired.discard(member.id)
            if member.up:
                member.set_drift(self.drift)
            else:
                self._restart(member)

    def _require_progress(self) -> None:
        """Requires that each configured member serves a write and a read, and applies all committed
        entries.
        """
        election = self.schedule.election_ticks
        if not self.schedule.prevents_disruption:
            # A removed member that does not know of its removal keeps disrupting the others.
            election *= 5
        started = self.now
        require(
            self._run_until(self._has_converged, 60 + 12 * election),
            "no progress:", self._describe_members(),
        )  # fmt: skip
        self.counts["ticks to settle"] = (self.now - started) // TICK
        for member in self._configured_members():
            self._require_response(
                member, WriteOperation("probe", b"%d" % member.id), 10 * election
            )
            self._require_response(member, ReadOperation("probe"), 10 * election)
        require(
            self._run_until(self._has_converged, 2 * election + 10),
            "not settled again:", self._describe_members(),
        )  # fmt: skip

    def _require_response(
        self, member: CoreMember, request: ReadOperation | WriteOperation, ticks: int
    ) -> None:
        """Retries a request until it completes, which must be within `ticks`. A failover may lose a
        request.
        """
        client = -(len(self.clients.completed) + 1)
        deadline = self.now + ticks * TICK
        retry = self.now
        while not self.clients.has_response(client) and member in self._configured_members():
            require(
                self.now < deadline,
                member,
                "does not respond to",
                request,
                self._describe_members(),
            )
            if self.now >= retry and self.clients.send_request(client, member, request):
                retry = self.now + 5 * TICK
            self._run(self.now + TICK // 4)

    def _configured_members(self) -> list[CoreMember]:
        conf = self.invariants.conf_states[-1]
        return [self.members[each] for each in sorted(confchange.members(conf))]

    def _has_converged(self) -> bool:
        commit = self.invariants.commit
        members = self._configured_members()
        return (
            len(self.invariants.conf_states) == commit + 1
            and all(member.applied == commit == member.raw.last_index for member in members)
            and self._leader() is not None
        )

    def _is_idle(self) -> bool:
        """Returns whether the leader knows that all members have its log, and only heartbeats are
        in flight.
        """
        leader = self._leader()
        if leader is None or not self._has_converged():
            return False
        sent = {each.kind for *_, args in self._events for each in args if type(each) is Message}
        matches = {each.match for each in leader.raw.progress().values()}
        return sent <= _HEARTBEAT_KINDS and matches == {leader.raw.last_index}

    def _leader(self) -> CoreMember | None:
        """Returns the member that all voters follow, or None."""
        conf = self.invariants.conf_states[-1]
        leaders = {self.members[each].raw.leader for each in conf.voters}
        if len(leaders) == 1 and (leader := leaders.pop()) in conf.voters:
            return self.members[leader]
        return None

    def _describe_members(self) -> str:
        return (
            "; ".join(
                f"{each}: {each.raw.role.name} in {each.raw.term}, commit {each.raw.commit}, "
                f"applied {each.applied}, log {each.raw.first_index}..{each.raw.last_index}"
                if each.up
                else f"{each} down"
                for each in self.members.values()
            )
            + f"; {self.invariants.conf_states[-1]}"
        )

    # Failover and disruption checks.

    def _check_leader_stability(self) -> None:
        """Checks that a crashed leader is replaced quickly, or that a returning member causes no
        election.
        """
        schedule = self.schedule
        if not schedule.prevents_disruption:
            return
        # Let delayed messages arrive, including leader transfer requests.
        self._run(self.now + MAX_DELAY_MILLITICKS)
        voters = self.invariants.conf_states[-1].voters
        if len(voters) < 3:
            return
        leader = self._leader()
        if leader is None:
            raise ViolationError(f"no leader in a healthy cluster: {self._describe_members()}")
        others = [each for each in self._configured_members() if each is not leader]
        other = self.rng.choice(others)
        if schedule.disturbance == "leader":
            self._check_failover(leader, other)
        else:
            self._check_member_return(other, leader)

    def _check_failover(self, leader: CoreMember, other: CoreMember) -> None:
        self.count("failover")
        leader.crash()
        self._require_response(
            other, WriteOperation("probe", b"successor"), 8 * self.schedule.election_ticks
        )

    def _check_member_return(self, member: CoreMember, leader: CoreMember) -> None:
        """Isolates or crashes a follower for several election timeouts, and checks that its return
        is harmless.
        """
        schedule = self.schedule
        term = leader.raw.term
        self.count(f"return after {schedule.disturbance}")
        self.log("is cut off: {}", member, schedule.disturbance)
        if schedule.disturbance == "crash":
            member.crash()
        else:
            peers = [each for each in self.members if each != member.id]
            self.network.isolate(member.id, peers, True, schedule.disturbance == "both")
        if schedule.writes_during_disturbance:
            self._require_response(leader, WriteOperation("probe", b"meanwhile"), 10)
        self._run(self.now + 5 * schedule.election_ticks * TICK)
        self.log("returns", member)
        self.network.cut_links.clear()
        self._restart(member)
        self._run(self.now + 4 * schedule.election_ticks * TICK)
        require(
            leader.raw.role is Role.LEADER and leader.raw.term == term,
            leader, "of term", term, "was deposed by the return of", member,
            self._describe_members(),
        )  # fmt: skip
        require(
            self._run_until(self._has_converged, 10),
            "not settled after it:",
            self._describe_members(),
        )

    def _replace_disk(self) -> None:
        """Restarts a follower with an outdated or empty disk. It must stop participating; the rest
        continue.

        Removed members are stopped first, as they are in production when their peers notify them.
        Otherwise the follower could form a quorum of the old configuration with one of them.

        The cluster's only initial member does not bootstrap it again. In production, its peers
        contact it before it creates a Raft core. `tests.sim.matrix` checks that, and also the
        second history that it starts if they are all down.
        """
        members = self._configured_members()
        election = self.schedule.election_ticks
        leader = self._leader()
        first = self.invariants.conf_states[FIRST_INDEX]
        voters = self.invariants.conf_states[-1].voters
        followers = [each for each in members if each.id in voters and each is not leader]
        is_healthy = leader is not None and all(each.up for each in members)
        if not (self.schedule.prevents_disruption and is_healthy) or len(followers) < 2:
            return
        assert leader is not None
        member = self.rng.choice(followers)
        copy = member.disk.copy()
        self._require_response(leader, WriteOperation("probe", b"after the copy"), 10 * election)
        require(
            self._run_until(self._has_converged, 10),
            "not settled before a loss:",
            self._describe_members(),
        )
        # A removed member that never learned of its removal would campaign forever.
        for each in self.members.values():
            if each.up and each not in members:
                each.crash()
        # An append or snapshot that is still in flight would restore the lost entry.
        require(
            self._run_until(self._is_idle, 10), "not idle before a loss:", self._describe_members()
        )
        self.count("disk replaced")
        self.log("has another disk", member)
        member.crash()
        member.has_lost_disk = True
        if self.rng.random() < 0.5:
            copy = CoreDisk(
                Snapshot(FIRST_INDEX, 1, first, (FIRST_EPOCH,))
                if member.id in first.voters and len(first.voters) > 1
                else Snapshot()
            )
        member.disk = copy
        member.start()
        require(
            self._run_until(lambda: member.raw.divergence is not None, 3 * election),
            member, "does not detect its data loss:", self._describe_members(),
        )  # fmt: skip
        require(not member.read(b"any"), member, "accepts a read after its data loss")
        self._require_response(leader, WriteOperation("probe", b"without it"), 10 * election)
        self._require_response(leader, ReadOperation("probe"), 10 * election)
