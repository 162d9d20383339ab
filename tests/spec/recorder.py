"""Records what simulated members do, as steps of Raft.tla.

It wraps methods of each member's objects, and names the actions that would explain each change of
state. It judges nothing: if it names a wrong action, TLC rejects the trace.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from rusd.node.after_entry import AfterEntryPhase
from rusd.raft.confchange import ConfChange
from rusd.raft.leader import Leader
from rusd.raft.message import NO_MEMBER, Entry, EntryKind, Message, MessageKind, Ready, Role
from rusd.server.member import Member
from rusd.storage.wal import Wal

_ROLES: Final = {Role.CANDIDATE: "candidate", Role.LEADER: "leader"}

Record = dict[str, Any]


class LogEntry(NamedTuple):
    term: int
    kind: int
    data: bytes

    def __repr__(self) -> str:
        return f"{self.term}:{EntryKind(self.kind).name}"


Log = tuple[LogEntry, ...]


@dataclass(frozen=True, slots=True)
class Step:
    """An action of Trace.tla, and the fields that were seen in the member after it."""

    action: str
    member: int
    seen: Record
    argument: object = None


@dataclass(slots=True)
class Trace:
    """The steps of one run, and what the recorders of its members share."""

    seed: int
    initial_voters: int
    steps: list[Step] = field(default_factory=list)
    members: dict[int, int] = field(default_factory=dict)
    """The number in the trace for each member ID. The initial voters come first."""
    rejected_changes: set[Log] = field(default_factory=set)
    """The logs that end with a change that the state machine has rejected."""
    logs: dict[tuple[int, int], Log] = field(default_factory=lambda: {(0, 0): ()})
    """Each log by its last term and index, to restore the entries that a snapshot stands for."""
    messages: set[str] = field(default_factory=set)
    """The messages and read requests that are recorded already."""
    rounds: dict[int, dict[int, set[int]]] = field(default_factory=lambda: defaultdict(dict))
    """The members that have echoed each unconfirmed ReadIndex round, by its term and number."""

    def number(self, member_id: int) -> int:
        return self.members.setdefault(member_id, len(self.members) + 1)

    def is_new(self, message: object) -> bool:
        """Returns whether this is the first call for `message`."""
        is_new = str(message) not in self.messages
        self.messages.add(str(message))
        return is_new


def _rebase(term_or_index: int) -> int:
    """A cluster starts at term 1 and index 1, and the specification at 0."""
    return max(0, term_or_index - 1)


def _call_before(target: object, name: str, observer: Callable[..., None]) -> None:
    """Passes the arguments of each call of a method to `observer`."""
    method = getattr(target, name)

    def wrapper(*arguments: object) -> object:
        observer(*arguments)
        return method(*arguments)

    setattr(target, name, wrapper)


def _call_after(target: object, name: str, observer: Callable[..., None]) -> None:
    """Passes the result and the arguments of each call of a method to `observer`."""
    method = getattr(target, name)

    def wrapper(*arguments: object) -> object:
        result = method(*arguments)
        observer(result, *arguments)
        return result

    setattr(target, name, wrapper)


class MemberRecorder:
    """Records one process of a member, from the end of its recovery."""

    def __init__(self, trace: Trace, member: Member, crashed: "MemberRecorder | None") -> None:
        """`crashed` has recorded the member's previous process, if there was one."""
        self._trace = trace
        self.replica = member.consensus.replica
        self._core = self.replica.raw._core
        self._wal = member.storage.wal
        self._number = trace.number(self._core.id)
        self._applied = self._recovered_index = _rebase(self.replica.applied_index)
        self._durable = self._read_wal(self._wal)
        self._last = self._state()
        self._held_count = 0
        """How many of the core's `messages_after_sync` are accounted for."""
        self._read_request = ""
        """The ReadIndex request that this leader is handling."""
        if crashed is not None:
            # Its files are as the crash left them. The write in flight may have reached the disk.
            with closing(Wal(crashed._wal.directory, limits=self._wal._limits)) as wal:
                crashed._on_fsync(wal)
        self._add("Stutter" if crashed is None else "CrashAndRestart", self._last)
        self._subscribe(member)

    def _subscribe(self, member: Member) -> None:
        raw = self.replica.raw
        consensus = member.consensus
        for name in "tick", "campaign", "step_down", "propose", "propose_conf_change", "advance":
            _call_after(raw, name, lambda *_: self._observe())
        _call_after(self._core, "step", lambda _, message: self._on_message(message))
        _call_after(raw, "ready", self._on_ready)
        _call_before(raw, "apply_conf_change", self._on_conf_change)
        _call_before(raw, "read_index", self._on_read_request)
        _call_after(self.replica, "has_applied_shared_entries", self._on_only_voter_read)
        _call_after(self._wal, "sync", lambda _: self._on_fsync(self._wal))
        _call_before(consensus.raft_transport, "send", self._on_send)

        def on_applied() -> None:
            self._applied = _rebase(member.storage.keyspace.consistent_index.log_index)
            self._observe()

        def on_conf_change() -> None:
            self._on_fsync(self._wal)  # a snapshot may have been installed
            on_applied()

        consensus.entry_applier.after_entry.subscribe(AfterEntryPhase.OBSERVE, on_applied)
        self.replica.on_conf_change.insert(0, on_conf_change)

    def _add(self, action: str, seen: Record, argument: object = None) -> None:
        self._trace.steps.append(Step(action, self._number, seen, argument))

    # The member's state, in the terms of the specification.

    def _log(self, snapshot_term: int, snapshot_index: int, entries: Iterable[Entry]) -> Log:
        prefix = self._trace.logs[_rebase(snapshot_term), _rebase(snapshot_index)]
        log = (*prefix, *(LogEntry(_rebase(each.term), each.kind, each.data) for each in entries))
        if log:
            self._trace.logs.setdefault((log[-1].term, len(log)), log)
        return log

    def _hard_state(self, term: int, vote: int, commit: int) -> Record:
        number = None if vote == NO_MEMBER else self._trace.number(vote)
        return {"term": _rebase(term), "vote": number, "commit": _rebase(commit)}

    def _read_wal(self, wal: Wal) -> Record:
        state = self._hard_state(*wal.hard_state)
        # The recovered backend is a durable record of a commit index too.
        state["commit"] = max(state["commit"], self._recovered_index)
        return state | {"log": self._log(wal.snapshot.term, wal.snapshot.index, wal.entries(0))}

    def _state(self) -> Record:
        core = self._core
        log = core.log
        state = self._hard_state(*core.hard_state) | {
            "role": _ROLES.get(core.role, "follower"),
            "log": self._log(log.compacted_term, log.compacted, log._entries),
            "applied": self._applied,
            "persisted": _rebase(log.persisted),
            "wal": self._durable,
        }
        # A joining member has no configuration, and then gets a snapshot's before it is installed.
        if core.conf_state.voters and _rebase(log.applied) <= self._applied:
            state["voters"] = sorted(map(self._trace.number, core.conf_state.voters))
        return state

    # Steps.

    def _observe(self, received: Message | None = None) -> None:
        """Records the actions since the last call. The last of them gets the whole state."""
        old = self._last
        new = self._last = self._state()
        steps = self._trace.steps
        count = len(steps)
        is_same_term = new["term"] == old["term"]
        has_campaigned = new["vote"] == self._number and not is_same_term
        was_leader = old["role"] == "leader" and is_same_term
        for _ in range(old["applied"], new["applied"]):
            self._add("Apply", {})
        if new["term"] - has_campaigned != old["term"]:
            self._add("LearnTerm", {"term": new["term"] - has_campaigned})
        if has_campaigned:
            self._add("Campaign", {})
        if new["role"] == "leader" and not was_leader:
            self._add("BecomeLeader", {})
            self._subscribe_to_reads()
        for entry in new["log"][len(old["log"]) :] if was_leader else ():
            self._add("ProposeWrite" if entry.kind == EntryKind.NORMAL else "ProposeChange", {})
        is_commit_explained = new["commit"] == old["commit"]
        if not is_commit_explained and (was_leader or new["role"] == "leader"):
            self._add("Commit", {"commit": new["commit"]})
            is_commit_explained = True
        if is_same_term and new["role"] == "follower" != old["role"]:
            self._add("StepDown", {})
        for reply in self._core.messages_after_sync[self._held_count :]:
            if received is None or reply.reject:
                continue
            if reply.kind == MessageKind.VOTE_REPLY:
                self._add("GrantVote", {"term": new["term"], "vote": new["vote"]})
            elif reply.kind == MessageKind.APPEND_REPLY:
                self._add_append(received, _rebase(reply.index), old["log"])
                is_commit_explained = True
        self._held_count = len(self._core.messages_after_sync)
        if not is_commit_explained:
            self._add("LearnCommit", {})
        if len(steps) > count:
            steps[-1].seen.update(new)
        elif new != old:
            self._add("Stutter", {name: new[name] for name in new if new[name] != old.get(name)})

    def _add_append(self, message: Message, last: int, old_log: Log) -> None:
        """Adds a step for each new entry. A snapshot counts as an APPEND of committed entries."""
        commit = _rebase(message.commit) if message.snapshot is None else last
        for index in range(1, last + 1):
            if index == last or old_log[:index] != self._last["log"][:index]:
                append = {"term": _rebase(message.term), "index": index, "commit": commit}
                self._add("HandleAppend", {}, append)

    def _on_message(self, message: Message) -> None:
        self._observe(message)
        core = self._core
        reply = partial(Message, to=core.id, term=core.term)
        counted = [
            reply(MessageKind.APPEND_REPLY, sender=peer, index=progress.match)
            for peer, progress in self.replica.raw.progress().items()
        ]
        if core.role is Role.CANDIDATE:
            counted = [reply(MessageKind.VOTE_REPLY, sender=x) for x in core.votes if core.votes[x]]
        self._add_messages("counted", [each for each in counted if each.sender != core.id])
        if message.kind == MessageKind.HEARTBEAT and core.messages:
            self._add_echoes(core.messages[-1])

    def _on_ready(self, ready: Ready) -> None:
        self._held_count = 0
        if ready.entries or ready.hard_state or ready.snapshot:
            self._observe()
            self._add("SubmitWrite", self._last)

    def _on_fsync(self, wal: Wal) -> None:
        if self.replica.is_installing_snapshot:
            return  # its several fsyncs count as one
        if (durable := self._read_wal(wal)) != self._durable:
            self._durable = durable
            self._last = self._last | {"wal": durable}
            self._add("Fsync", self._last)

    def _on_conf_change(self, change: ConfChange | None) -> None:
        self._applied += 1  # now, because a leader uses the new quorum within the call
        if change is None:
            self._trace.rejected_changes.add(self._last["log"][: self._applied])

    def _on_send(self, messages: Iterable[Message]) -> None:
        self._add_messages("sent", messages)

    def _add_messages(self, name: str, messages: Iterable[Message]) -> None:
        """Records the vote requests, votes and acknowledgements that are new among `messages`."""
        number = self._trace.number
        for message in messages:
            index = _rebase(message.index)
            record: Record = {"term": _rebase(message.term), "from": number(message.sender)}
            if message.kind == MessageKind.VOTE:
                record |= {"type": "request", "index": index, "logTerm": _rebase(message.log_term)}
            elif message.kind == MessageKind.VOTE_REPLY:
                record |= {"type": "vote", "to": number(message.to)}
            elif message.kind == MessageKind.APPEND_REPLY and index:
                record |= {"type": "ack", "index": index}
            if "type" in record and not message.reject and self._trace.is_new(record):
                self._add("Stutter", {name: [record]})

    # Reads.

    def _add_read(self, action: str, source: str, target: str, seen: Record) -> None:
        """Adds an action that continues the read `source`, which is then called `target`."""
        self._observe()
        self._add("SelectRead", {}, source)
        self._add(action, seen, target)

    def _on_read_request(self, context: bytes) -> None:
        request = _request_name(self._core.id, self._core.term, context)
        if self._trace.is_new(request):  # a retry is a duplicate message
            self._add_read("RequestRead", request, request, {})

    def _subscribe_to_reads(self) -> None:
        leader: Leader | None = self._core.leader_state
        assert leader is not None
        rounds = self._trace.rounds[leader.term]

        def on_request(member: int, term: int, context: bytes) -> None:
            self._read_request = _request_name(member, term, context)

        def on_queued(*_: object) -> None:
            number = int.from_bytes(leader.reads.heartbeat_context())
            rounds[number] = set()
            name = _round_name(leader.term, number)
            self._add_read("HandleRead", self._read_request, name, {"readIndex": None})

        def on_release(_member: int, index: int, _context: bytes) -> None:
            seen = {"readIndex": _rebase(index)}
            if len(rounds) > len(leader.reads):
                name = _round_name(leader.term, min(rounds))
                del rounds[min(rounds)]
                self._add_read("ConfirmRead", name, name, seen)
            else:
                self._add_read("HandleRead", self._read_request, "", seen)

        _call_before(leader, "read_index", on_request)
        _call_after(leader.reads, "add", on_queued)
        _call_before(leader, "_release_read", on_release)

    def _add_echoes(self, reply: Message) -> None:
        if reply.kind != MessageKind.HEARTBEAT_REPLY:
            return
        for number, echoes in self._trace.rounds[reply.term].items():
            if number <= int.from_bytes(reply.context) and self._number not in echoes:
                echoes.add(self._number)
                name = _round_name(reply.term, number)
                self._add_read("EchoRead", name, name, {})

    def _on_only_voter_read(self, is_allowed: bool) -> None:
        # Without learners, it need not wait for the commit index. Raft.tla leaves that case out.
        is_behind = self._applied < self._last["commit"]
        if is_allowed and (self._core.conf_state.learners or not is_behind):
            self._add("ReadAsOnlyVoter", self._state())


def _request_name(member: int, term: int, context: bytes) -> str:
    return f"request {member:x} {term} {context.hex()}"


def _round_name(term: int, number: int) -> str:
    return f"round {term} {number}"
