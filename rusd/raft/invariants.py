"""The invariants that one member can check locally: `LocalInvariants` of tests/spec/Raft.tla,
and those of the indexes that the specification leaves out.

They are checked for each `Ready`, the core's only output. So the member stops before it writes,
sends or applies anything from an invalid state.

Only a bug may violate them. Whatever a peer's message or an outdated disk can cause belongs
elsewhere: `RaftCore.step` ignores it, or reports a divergence.
"""

from typing import Final

from rusd.raft.core import RaftCore
from rusd.raft.leader import Leader
from rusd.raft.log import RaftLog
from rusd.raft.message import NO_MEMBER, Entry, HardState, Role

_CANDIDATE: Final = Role.CANDIDATE
_LEADER: Final = Role.LEADER


class InvariantError(Exception):
    """The Raft core's state is invalid because of a bug. The member must stop."""


def check_invariants(core: RaftCore, written: HardState, entries: tuple[Entry, ...]) -> None:
    """Raises InvariantError if the core's state is invalid.

    `written` is the hard state of the previous WAL write, and `entries` are those of the next one.
    """
    log = core.log
    violation = (
        _index_violation(log)
        or _entry_violation(log, entries)
        or _hard_state_violation(core, written)
        or _role_violation(core)
    )
    if violation:
        raise InvariantError(
            f"Raft invariant violated: {violation} ({core.role.name}, {core.hard_state}, "
            f"written {written}, compacted {log.compacted}, applied {log.applied}, "
            f"persisted {log.persisted}, last {log.last_index}). This is a bug in rusd: restart "
            "the member, and report this message"
        )


def _index_violation(log: RaftLog) -> str | None:
    if not log.compacted <= log.applied <= log.applying <= log.commit <= log.last_index:
        return "compacted <= applied <= applying <= commit <= last index does not hold"
    if not log.persisted <= log.persisting <= log.last_index:
        return "persisted <= persisting <= last index does not hold"
    if log.durable_commit > log.commit:
        return "the commit index is below the durable one"
    change = log.committed_conf_index
    # A configuration change may be applied only once a commit index that covers it is fsynced.
    # Accepting a snapshot advances `applying` before any fsync, which would look like a violation
    # for a change that the snapshot covers. So check only a change above `compacted`.
    if log.durable_commit < change <= log.applying and change > log.compacted:
        return "a configuration change is applied before its commit index is durable"
    return None


def _entry_violation(log: RaftLog, entries: tuple[Entry, ...]) -> str | None:
    if not entries:
        return None
    index = log.last_index - len(entries)
    term = log.term(index)
    for entry in entries:
        index += 1
        if entry.index != index:
            return "the log has a gap"
        if entry.term < term:
            return "the terms in the log decrease"
        term = entry.term
    return None


def _hard_state_violation(core: RaftCore, written: HardState) -> str | None:
    term, vote, commit = written
    if core.term < term:
        return "the term has decreased"
    if core.vote != vote and core.term == term and vote != NO_MEMBER:
        return "the vote has changed within a term"
    if core.log.commit < commit:
        return "the commit index has decreased"
    if core.log.last_term > core.term:
        return "the log has an entry of a future term"
    return None


def _role_violation(core: RaftCore) -> str | None:
    leader = core.leader_state
    if (core.role is _LEADER) != (leader is not None):
        return "the role and the leader's state disagree"
    if leader is None and core.role is not _CANDIDATE:
        return None
    if core.vote != core.id:
        return "a candidate or leader has not voted for itself"
    if core.divergence is not None:
        return "a diverged member campaigns or leads"
    if leader is not None:
        return _leader_violation(leader)
    if not core.is_voter:
        return "a candidate is not a voter"
    if core.log.has_unapplied_conf_change():
        return "a candidate has not applied a committed configuration change"
    return None


def _leader_violation(leader: Leader) -> str | None:
    core = leader.core
    log = leader.log
    if not leader.term == core.term == log.last_term:
        return "the leader or its last entry is of an earlier term"
    for member, progress in leader.progress.items():
        if progress.match >= progress.next or progress.match > log.last_index:
            return "a match index is not below the next index, or is beyond the log"
        if member == core.id and progress.match > log.persisted:
            return "the leader counts its own entries before their fsync"
    return None
