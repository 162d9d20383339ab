"""Checks Raft's safety properties (paper, figure 3) and further invariants after every step.

The checks are incremental, so that a step is cheap. Log Matching is checked when entries are handed
to a disk: an index and a term must always identify the same entry, after an entry of the same term.
By induction, logs that share an entry share all earlier ones, so other checks compare only one
term.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from typing import TYPE_CHECKING

from rusd.raft.history import decode_epoch
from rusd.raft.message import (
    NO_MEMBER,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageKind,
    Ready,
    Role,
    Snapshot,
)
from tests.sim.core.disk import FIRST_INDEX
from tests.sim.violation import require

if TYPE_CHECKING:
    from tests.sim.core.member import CoreMember


class InvariantChecker:
    """Records what all members have done so far, and checks each new observation against it."""

    def __init__(self, first: Snapshot) -> None:
        self._initial_snapshot = first
        self.leaders: dict[int, int] = {}
        """The leader's ID by term."""
        self._durable_votes: defaultdict[int, dict[int, int]] = defaultdict(dict)
        """The candidate of each synced vote, by term and voter."""
        self._entries: dict[tuple[int, int], tuple[Entry, int]] = {}
        """Each entry and the term of its predecessor, by index and term."""
        self.committed_terms = [0] * FIRST_INDEX + [first.term]
        """The term of each committed entry, by index."""
        self._commits: list[tuple[int, int]] = [(first.term, first.index)]
        """Pairs of a leader's term and an index that it committed, ascending in both."""
        self.applied: list[Entry] = [Entry(first.term, index, b"") for index in range(2)]
        """The entry that was first applied at each index, on any member."""
        self.conf_states: list[ConfState] = [ConfState(), first.conf_state]
        """The configuration after each index is applied."""
        self.epochs = list(first.epochs)
        """The epochs of the applied entries."""

    @property
    def commit(self) -> int:
        """The highest committed index."""
        return len(self.committed_terms) - 1

    # Logs and hard states.

    def check_ready(self, member: CoreMember, ready: Ready) -> None:
        """Checks the entries and the hard state that a `Ready` asks to persist."""
        if ready.entries:
            before = ready.entries[0].index - 1
            term = (
                ready.snapshot.term
                if ready.snapshot is not None and ready.snapshot.index == before
                else member.raw.log_term(before)
            )
            known = self._entries
            for entry in ready.entries:
                require(entry.index == before + 1, member, "hands out", entry, "after", before)
                require(term <= entry.term, member, "term decreases at", entry)
                seen = known.setdefault((entry.index, entry.term), (entry, term))
                require(
                    seen[1] == term and (seen[0] is entry or seen[0] == entry),
                    "log matching:", member, "has", entry, "after term", term, "not", seen,
                )  # fmt: skip
                before = entry.index
                term = entry.term
                if entry.kind == EntryKind.CONF_CHANGE and member.led_term == entry.term:
                    require(
                        not self._changes_between(member, member.applied, before - 1),
                        member, "appends a second change of the configuration:", entry,
                    )  # fmt: skip
        if ready.hard_state is not None:
            self._check_hard_state(member, member.last_ready_hard_state, ready.hard_state)
            member.last_ready_hard_state = ready.hard_state

    def _check_hard_state(self, member: CoreMember, before: HardState, after: HardState) -> None:
        require(after.term >= before.term, member, "term decreases:", before, after)
        require(
            after.term > before.term or before.vote in (NO_MEMBER, after.vote),
            member, "votes twice:", before, after,
        )  # fmt: skip
        require(after.commit >= before.commit, member, "commit index decreases:", before, after)

    def check_synced_vote(self, member: CoreMember, hard_state: HardState | None) -> None:
        """Records a synced hard state, and checks that the member votes only once per term."""
        if hard_state is not None and hard_state.vote != NO_MEMBER:
            term, vote, _ = hard_state
            durable = self._durable_votes[term].setdefault(member.id, vote)
            require(durable == vote, member, "votes for", vote, "and", durable, "in term", term)

    def check_restart(self, member: CoreMember) -> None:
        """Checks that a restarted member has recovered everything on its disk."""
        raw = member.raw
        disk = member.disk
        require(raw.term >= disk.hard_state.term, member, "forgot its term")
        require(raw.last_index == disk.last_index, member, "forgot some of its log")
        require(raw.commit >= disk.hard_state.commit, member, "forgot what is committed")
        require(raw.role is Role.FOLLOWER, member, "starts as", raw.role)

    def _changes_between(self, member: CoreMember, after: int, last: int) -> list[int]:
        """Returns the indexes of the configuration changes in (after, last] of a member's log."""
        known = self._entries
        term = member.raw.log_term
        return [
            index
            for index in range(after + 1, last + 1)
            if known[index, term(index)][0].kind == EntryKind.CONF_CHANGE
        ]

    def check_persisted_index(self, member: CoreMember) -> None:
        """Checks that the index which the core considers persisted really is on disk."""
        persisted = member.raw.persisted_index
        require(
            persisted == 0 or member.disk.term(persisted) in (-1, member.raw.log_term(persisted)),
            member, "wrongly considers", persisted, "persisted",
        )  # fmt: skip

    # Messages that may be sent only after fsync.

    def check_sent_message(self, member: CoreMember, message: Message) -> None:
        """Checks that the vote, term or entries that an outgoing message asserts are durable."""
        if message.reject:
            return
        term = message.term
        disk = member.disk
        if message.kind == MessageKind.VOTE_REPLY:
            # Once a later term is durable, the member cannot vote in this one again.
            durable = self._durable_votes[term]
            if disk.hard_state.term > term:
                durable.setdefault(member.id, message.to)
            require(
                durable.get(member.id) == message.to,
                member, "granted a vote that is not durable:", message,
            )  # fmt: skip
        elif message.kind == MessageKind.VOTE:
            # Otherwise it might campaign again in this term after a crash, with a shorter log.
            require(
                disk.hard_state.term >= term,
                member, "requests votes in a term that is not durable:", message,
            )  # fmt: skip
        elif message.kind == MessageKind.APPEND_REPLY and message.index:
            # In a later term, the entries that it acknowledged may have been replaced.
            durable_term = disk.hard_state.term
            require(
                durable_term > term or (durable_term == term and disk.last_index >= message.index),
                member, "acknowledged entries that are not durable:", message,
            )  # fmt: skip

    # Roles, commitment, configurations: after every step.

    def check_step(self, member: CoreMember) -> None:
        """Checks a core's term, role, commit index and configuration after a step."""
        raw = member.raw
        term = raw.term
        commit = raw.commit
        conf = raw.conf_state
        require(
            raw.divergence is None or member.has_lost_disk,
            member, "wrongly reports divergence:", raw.divergence,
        )  # fmt: skip
        conflicting = raw.take_conflicting_peers()
        require(not conflicting, member, "wrongly reports a conflict with", conflicting)
        if term != member.seen_term:
            require(term > member.seen_term, member, "term decreases to", term)
            member.seen_term = term
            member.seen_leader = NO_MEMBER
        if raw.role is Role.LEADER and member.led_term != term:
            member.led_term = term
            self._check_election(member)
        if raw.leader != member.seen_leader:
            member.seen_leader = raw.leader
            require(
                raw.leader in (NO_MEMBER, self.leaders.get(term)),
                member, "follows", raw.leader, "in term", term, "not", self.leaders.get(term),
            )  # fmt: skip
        if raw.role is Role.CANDIDATE and member.campaign_term != term:
            member.campaign_term = term
            # It may be two configurations behind, with majorities that share no member.
            require(
                not self._changes_between(member, member.applied, commit),
                member, "campaigns with an outdated configuration",
            )  # fmt: skip
        if commit != member.seen_commit:
            require(commit > member.seen_commit, member, "commit index decreases to", commit)
            self._check_commit(member, commit)
            member.seen_commit = commit
        if conf is not member.seen_conf:
            member.seen_conf = conf
            applied = max(raw.applied, member.applied)
            require(
                conf == self.conf_states[applied],
                member, "has at", applied, conf, "not", self.conf_states[applied],
            )  # fmt: skip

    def _check_election(self, member: CoreMember) -> None:
        raw = member.raw
        term = raw.term
        other = self.leaders.setdefault(term, member.id)
        require(other == member.id, member, "and", other, "lead in term", term)
        votes = self._durable_votes[term]
        voters = raw.conf_state.voters
        granted = [voter for voter in voters if votes.get(voter) == member.id]
        require(
            2 * len(granted) > len(voters),
            member, "leads in term", term, "with votes of", granted, "of", voters,
        )  # fmt: skip
        position = bisect_left(self._commits, (term, 0)) - 1
        if position >= 0:
            index = self._commits[position][1]
            require(
                index < raw.first_index or raw.log_term(index) == self.committed_terms[index],
                "leader completeness:", member, "leads in term", term, "without", index,
            )  # fmt: skip

    def _check_commit(self, member: CoreMember, commit: int) -> None:
        raw = member.raw
        terms = self.committed_terms
        if commit < len(terms):
            require(
                commit < raw.first_index - 1 or raw.log_term(commit) == terms[commit],
                member, "has committed", commit, "of term", raw.log_term(commit),
                "not", terms[commit],
            )  # fmt: skip
            return
        term = raw.log_term(commit)
        require(member.led_term == raw.term, member, "commits", commit, "and does not lead")
        require(term == raw.term, member, "commits", commit, "of an earlier term:", term)
        voters = raw.conf_state.voters
        holders = [each for each in voters if member.world.durable_term(each, commit) == term]
        require(
            2 * len(holders) > len(voters),
            member, "commits", commit, "that only", holders, "of", voters, "have on disk",
        )  # fmt: skip
        for index in range(len(terms), commit + 1):
            terms.append(raw.log_term(index))
        self._commits.append((raw.term, commit))

    # Applying.

    def check_apply(self, member: CoreMember, entry: Entry) -> bool:
        """Checks an entry that is about to be applied. Returns whether no member has applied it
        before.
        """
        index = entry.index
        require(index == member.applied + 1, member, "applies", entry, "after", member.applied)
        require(index <= self.commit, member, "applies", entry, "which is not committed")
        require(
            entry.term == self.committed_terms[index],
            member, "applies", entry, "which is not on a quorum's disks",
        )  # fmt: skip
        require(
            entry.kind != EntryKind.CONF_CHANGE or index <= member.disk.hard_state.commit,
            member, "applies", entry, "whose commit index is not on its disk",
        )  # fmt: skip
        if index < len(self.applied):
            first = self.applied[index]
            require(
                first is entry or first == entry,
                "state machine safety:", member, "applies", entry, "not", first,
            )  # fmt: skip
            return False
        self.applied.append(entry)
        if entry.kind == EntryKind.EPOCH:
            self.epochs.append(decode_epoch(index, entry.data))
        return True

    def check_configuration(self, member: CoreMember, index: int, conf: ConfState) -> None:
        """Checks and records a member's configuration after it has applied `index`."""
        if index < len(self.conf_states):
            require(
                conf == self.conf_states[index],
                member, "has at", index, conf, "not", self.conf_states[index],
            )  # fmt: skip
            return
        before = self.conf_states[-1]
        require(_quorums_overlap(before, conf), "quorums do not overlap:", before, conf)
        self.conf_states.append(conf)


def _quorums_overlap(before: ConfState, after: ConfState) -> bool:
    """Returns whether every old quorum overlaps every new quorum (thesis, 4.1)."""
    return len({*before.voters} ^ {*after.voters}) <= 1
