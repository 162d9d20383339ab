"""Records every state that any member has had, as the test oracle for `restores.py`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from rusd.backup import schema
from rusd.backup.reader import BackupReader
from rusd.node.after_entry import AfterEntryPhase
from rusd.pb.auth_pb2 import Role, User
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.raft.history import Epoch, History
from rusd.server.member import Member
from rusd.statemachine.apply import Applier
from rusd.statemachine.epochs import load_epochs
from tests.sim.machines import World


@dataclass(frozen=True)
class RestorableState:
    """The keys, leases and auth state that a restore must reproduce."""

    keys: dict[bytes, KeyValue]
    leases: dict[int, int]
    """TTLs by ID."""
    users: dict[str, User]
    roles: dict[str, Role]
    is_auth_enabled: bool


@dataclass(frozen=True)
class AppliedEntry:
    """The time at which a log entry was first applied, and the revision and state after it."""

    time: float
    revision: int
    state: RestorableState


def state_of(applier: Applier) -> RestorableState:
    """Returns a member's state from its memory, also in the middle of an entry."""
    keyspace = applier.keyspace
    auth = applier.auth_applier.store
    items = {key: keyspace.get(key) or b"" for key in list(keyspace.live_keys(b"", None))}
    return RestorableState(
        {key: Event.FromString(item).kv for key, item in items.items()},
        {lease.id: lease.ttl for lease in applier.lessor},
        {name: User.FromString(each.SerializeToString()) for name, each in auth._users.items()},
        {name: Role.FromString(each.SerializeToString()) for name, each in auth._roles.items()},
        auth.enabled,
    )


def read_backup_state(path: Path) -> RestorableState:
    """Returns the state in a backup file."""
    keys: dict[bytes, KeyValue] = {}
    with BackupReader(path) as backup:
        for records in backup.records(lambda _: None):
            for is_tombstone, value in zip(records.are_tombstones, records.values, strict=True):
                kv = KeyValue.FromString(value)
                if is_tombstone:
                    keys.pop(kv.key, None)
                elif kv.key:
                    keys[kv.key] = kv
        return RestorableState(
            keys,
            {lease.ID: lease.TTL for lease in backup.leases()},
            {name.decode(): User.FromString(row) for name, row in backup.users()},
            {name.decode(): Role.FromString(row) for name, row in backup.roles()},
            backup.auth().get(schema.AUTH_ENABLED) == b"\x01",
        )


class StateOracle:
    """The states of all members by log position. A position is a log index and the ID of
    its epoch.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self.entries: dict[tuple[int, bytes], AppliedEntry] = {}
        self.revisions: dict[tuple[int, bytes], dict[int, RestorableState]] = {}
        """The state right after each revision that an entry has written."""

    def watch(self, member: Member) -> None:
        """Records what a member applies from now on."""
        applier = member.storage.applier
        keyspace = applier.keyspace
        states_in_entry: dict[int, RestorableState] = {}

        def on_revision() -> None:
            states_in_entry[keyspace.revision] = state_of(applier)

        def after_entry() -> None:
            index = keyspace.consistent_index.log_index
            position = index, history_of(applier).epoch_at(index)
            self.revisions.setdefault(position, {}).update(states_in_entry)
            states_in_entry.clear()
            if position not in self.entries:
                state = state_of(applier)
                self.entries[position] = AppliedEntry(self._world.now, keyspace.revision, state)

        keyspace.on_revision = on_revision
        member.consensus.entry_applier.after_entry.subscribe(AfterEntryPhase.OBSERVE, after_entry)

    def entry_at(self, history: History, index: int) -> AppliedEntry | None:
        """Returns the entry at `index` of a history; None if no member has applied it."""
        return self.entries.get((index, history.epoch_at(index)))

    def changes_after(self, history: History, index: int) -> Iterator[AppliedEntry]:
        """Yields the entries of a history after `index` that change the state."""
        previous = self.entry_at(history, index)
        while (entry := self.entry_at(history, index := index + 1)) is not None:
            if previous is None or entry.state != previous.state:
                yield entry
            previous = entry


def epochs_of(applier: Applier) -> tuple[Epoch, ...]:
    """Returns the epochs that a member has applied."""
    return load_epochs(applier.keyspace.backend.state)


def history_of(applier: Applier) -> History:
    """Returns the history that a member has applied."""
    return History(epochs_of(applier))
