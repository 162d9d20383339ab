"""The clients of the Raft core simulation, and the key-value store that they use.

Every operation takes effect at a log index, and `InvariantChecker` verifies that all members have
the same log. So the responses are linearizable if no operation takes effect before an entry that
was already committed when the client sent its request.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from rusd.raft.message import Entry, EntryKind, ReadState
from tests.sim.core.disk import FIRST_INDEX
from tests.sim.core.schedule import TICK
from tests.sim.violation import require

if TYPE_CHECKING:
    from tests.sim.core.cluster import CoreCluster
    from tests.sim.core.member import CoreMember

KEYS: Final = ("a", "b", "c")
FILLER_ENTRY: Final = b"filler"
"""A no-op entry that is sometimes proposed in one batch with a write."""

_REQUEST_TIMEOUT_MILLITICKS: Final = 25 * TICK
_MAX_OPERATIONS: Final = 400

KeyVersion = tuple[bytes | None, int]
"""A key's value, and the index of the entry that wrote it."""
_ABSENT: Final[KeyVersion] = (None, 0)


class ReadOperation(NamedTuple):
    """A linearizable read of one key."""

    key: str


class WriteOperation(NamedTuple):
    """A put, or a delete if `value` is None. `condition` requires a key to have a value or an
    index.
    """

    key: str
    value: bytes | None
    condition: tuple[str, bytes | int] | None = None


@dataclass(slots=True)
class _PendingRequest:
    number: int
    client: int
    request: ReadOperation | WriteOperation
    member: int
    incarnation: int
    commit: int
    """The commit index at the time when the client sent the request."""


class ClientWorkload:
    """All clients of a run. Each has at most one request in flight."""

    def __init__(self, world: CoreCluster) -> None:
        self._world = world
        self._pending: dict[int, _PendingRequest] = {}
        self._last_request_number = 0
        self.completed: list[tuple[int, int]] = []
        """For each response in order, the client and the log index at which its operation took
        effect.
        """
        self._states: list[dict[str, KeyVersion]] = [{}] * (FIRST_INDEX + 1)
        """The store's content after each log index is applied."""
        self._request_number_by_index: dict[int, int] = {}
        """The number of the write at each log index."""
        self._writes: dict[int, WriteOperation] = {}
        self._preferred_members: dict[int, CoreMember] = {}
        """By client, the member that it used last and will usually use again."""
        self._last_read: dict[str, KeyVersion] = {}
        """The result of the last read of each key."""

    # Requests.

    def send_next_request(self, client: int) -> None:
        """Sends a client's next random request."""
        world = self._world
        if world.is_healed or self._last_request_number >= _MAX_OPERATIONS:
            return
        member = self._preferred_members.get(client)
        if member is None or not member.up or world.rng.random() < 0.3:
            member = world.random_member()
        if member is not None:
            self._preferred_members[client] = member
        if member is None or not self.send_request(client, member, self._random_request()):
            self._schedule_next_request(client)

    def send_request(
        self, client: int, member: CoreMember, request: ReadOperation | WriteOperation
    ) -> bool:
        """Sends a request to a member. Returns False if the member rejects it."""
        world = self._world
        self._last_request_number = number = self._last_request_number + 1
        pending = _PendingRequest(
            number,
            client,
            request,
            member.id,
            member.incarnation,
            world.invariants.commit,
        )
        self._pending[number] = pending
        world.log("sends to {} request {}: {}", f"client {client}", member, number, request)
        if isinstance(request, ReadOperation):
            is_accepted = member.read(number.to_bytes(8, "big"))
        else:
            self._writes[number] = request
            data = [b"%d:" % number + bytes(world.schedule.value_bytes)]
            if world.rng.random() < 0.1:
                data.insert(world.rng.randint(0, 1), FILLER_ENTRY)
            is_accepted = member.propose(data)
        if is_accepted:
            world.call_later(_REQUEST_TIMEOUT_MILLITICKS, self._on_timeout, number)
        else:
            self._pending.pop(number)
        return is_accepted

    def _schedule_next_request(self, client: int) -> None:
        if client >= 0:
            world = self._world
            pause = 1 + int(world.rng.random() * world.schedule.client_pause)
            world.call_later(pause, self.send_next_request, client)

    def _random_request(self) -> ReadOperation | WriteOperation:
        rng = self._world.rng
        key = rng.choice(KEYS)
        value = b"%d" % (self._last_request_number + 1)
        roll = rng.random()
        if roll < 0.35:
            return ReadOperation(key)
        if roll < 0.65:
            return WriteOperation(key, value)
        if roll < 0.72:
            return WriteOperation(key, None)
        if roll < 0.97:
            known, index = self._last_read.get(key, _ABSENT)
            by_value = known is not None and rng.random() < 0.3
            return WriteOperation(
                key, value, (key, known if known is not None and by_value else index)
            )
        return WriteOperation(rng.choice(KEYS), value, (key, 0))

    # Executing: the state machine that all members have.

    def execute(self, entry: Entry) -> None:
        """Updates the store with an entry that is being applied for the first time on any
        member.
        """
        versions = self._states[-1]
        assert entry.index == len(self._states)
        if entry.kind == EntryKind.NORMAL and entry.data not in (b"", FILLER_ENTRY):
            number = int(entry.data.partition(b":")[0])
            require(number in self._writes, "operation", number, "is applied twice")
            key, value, condition = self._writes.pop(number)
            if condition is None or condition[1] in versions.get(condition[0], _ABSENT):
                versions = {**versions, key: _ABSENT if value is None else (value, entry.index)}
            self._request_number_by_index[entry.index] = number
        self._states.append(versions)

    # Responses.

    def on_applied(self, member: CoreMember, entry: Entry) -> None:
        """Responds to the client if `member` received the write in the entry that it has just
        applied.
        """
        pending = self._find_pending(member, self._request_number_by_index.get(entry.index, 0))
        if pending is not None:
            require(entry.index > pending.commit, pending, "took effect before it was sent")
            self._respond(pending, entry.index)

    def on_read_index(self, member: CoreMember, state: ReadState) -> None:
        """Checks that a read index covers all entries that were committed when the read
        was sent.
        """
        pending = self._find_pending(member, int.from_bytes(state.context, "big"))
        if pending is not None:
            if member.raw.leader != member.id:
                self._world.count("follower reads")
            require(
                state.index >= pending.commit,
                member, "may read at", state.index, "although", pending.commit,
                "was already committed",
            )  # fmt: skip

    def on_readable(self, member: CoreMember, context: bytes) -> None:
        """Responds to a read after the member has applied its read index."""
        pending = self._find_pending(member, int.from_bytes(context, "big"))
        if pending is not None:
            key = pending.request.key
            self._last_read[key] = self._states[member.applied].get(key, _ABSENT)
            self._respond(pending, member.applied)

    def _find_pending(self, member: CoreMember, number: int) -> _PendingRequest | None:
        """Returns the pending request with this number, if this incarnation of the member received
        it.
        """
        pending = self._pending.get(number)
        if pending is None or member.id != pending.member or not member.is_up(pending.incarnation):
            return None
        return pending

    def _respond(self, pending: _PendingRequest, index: int) -> None:
        world = self._world
        world.log("gets a response at index {}", f"client {pending.client}", index)
        world.count("responses")
        del self._pending[pending.number]
        self.completed.append((pending.client, index))
        self._schedule_next_request(pending.client)

    def _on_timeout(self, number: int) -> None:
        if number in self._pending:
            self._abandon(number)

    def on_member_crash(self, member: CoreMember) -> None:
        """Abandons the pending requests of a crashed member. Their outcomes are unknown."""
        for pending in [each for each in self._pending.values() if each.member == member.id]:
            self._abandon(pending.number)

    def _abandon(self, number: int) -> None:
        self._world.count("unknown outcomes")
        self._schedule_next_request(self._pending.pop(number).client)

    def has_response(self, client: int) -> bool:
        """Returns whether a client has received any response."""
        return any(each == client for each, _ in self.completed)
