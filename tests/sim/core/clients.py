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
    from tests.sim.core.cluster import Cluster
    from tests.sim.core.member import Member

KEYS: Final = ("a", "b", "c")
FILLER: Final = b"filler"
"""A no-op entry that is sometimes proposed in one batch with a write."""

_TIMEOUT: Final = 25 * TICK
_MOST_OPERATIONS: Final = 400

Version = tuple[bytes | None, int]
"""A key's value, and the index of the entry that wrote it."""
_ABSENT: Final[Version] = (None, 0)


class Read(NamedTuple):
    """A linearizable read of one key."""

    key: str


class Write(NamedTuple):
    """A put, or a delete if `value` is None. `condition` requires a key to have a value or an
    index.
    """

    key: str
    value: bytes | None
    condition: tuple[str, bytes | int] | None = None


@dataclass(slots=True)
class _Asked:
    number: int
    client: int
    request: Read | Write
    member: int
    incarnation: int
    commit: int
    """The commit index at the time when the client sent the request."""


class Clients:
    """All clients of a run. Each has at most one request in flight."""

    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._asked: dict[int, _Asked] = {}
        self._last = 0
        self.answered: list[tuple[int, int]] = []
        """For each response in order, the client and the log index at which its operation took
        effect.
        """
        self._states: list[dict[str, Version]] = [{}] * (FIRST_INDEX + 1)
        """The store's content after each log index is applied."""
        self._numbers: dict[int, int] = {}
        """The number of the write at each log index."""
        self._writes: dict[int, Write] = {}
        self._preferred: dict[int, Member] = {}
        """By client, the member that it used last and will usually use again."""
        self._seen: dict[str, Version] = {}
        """The result of the last read of each key."""

    # Requests.

    def begin(self, client: int) -> None:
        """Sends a client's next random request."""
        world = self._world
        if world.healed or self._last >= _MOST_OPERATIONS:
            return
        member = self._preferred.get(client)
        if member is None or not member.up or world.draw.random() < 0.3:
            member = world.some_member()
        if member is not None:
            self._preferred[client] = member
        if member is None or not self.ask(client, member, self._some_request()):
            self._rest(client)

    def ask(self, client: int, member: Member, request: Read | Write) -> bool:
        """Sends a request to a member. Returns False if the member rejects it."""
        world = self._world
        self._last = number = self._last + 1
        asked = _Asked(
            number,
            client,
            request,
            member.id,
            member.incarnation,
            world.invariants.commit,
        )
        self._asked[number] = asked
        world.log("sends to {} request {}: {}", f"client {client}", member, number, request)
        if isinstance(request, Read):
            taken = member.read(number.to_bytes(8, "big"))
        else:
            self._writes[number] = request
            data = [b"%d:" % number + bytes(world.schedule.value_bytes)]
            if world.draw.random() < 0.1:
                data.insert(world.draw.randint(0, 1), FILLER)
            taken = member.propose(data)
        if taken:
            world.at(_TIMEOUT, self._timed_out, number)
        else:
            self._asked.pop(number)
        return taken

    def _rest(self, client: int) -> None:
        if client >= 0:
            world = self._world
            pause = 1 + int(world.draw.random() * world.schedule.client_pause)
            world.at(pause, self.begin, client)

    def _some_request(self) -> Read | Write:
        draw = self._world.draw
        key, value = draw.choice(KEYS), b"%d" % (self._last + 1)
        which = draw.random()
        if which < 0.35:
            return Read(key)
        if which < 0.65:
            return Write(key, value)
        if which < 0.72:
            return Write(key, None)
        if which < 0.97:
            known, index = self._seen.get(key, _ABSENT)
            by_value = known is not None and draw.random() < 0.3
            return Write(key, value, (key, known if known is not None and by_value else index))
        return Write(draw.choice(KEYS), value, (key, 0))

    # Executing: the state machine that all members have.

    def execute(self, entry: Entry) -> None:
        """Updates the store with an entry that is being applied for the first time on any
        member.
        """
        versions = self._states[-1]
        assert entry.index == len(self._states)
        if entry.kind == EntryKind.NORMAL and entry.data not in (b"", FILLER):
            number = int(entry.data.partition(b":")[0])
            require(number in self._writes, "operation", number, "is applied twice")
            key, value, condition = self._writes.pop(number)
            if condition is None or condition[1] in versions.get(condition[0], _ABSENT):
                versions = {**versions, key: _ABSENT if value is None else (value, entry.index)}
            self._numbers[entry.index] = number
        self._states.append(versions)

    # Responses.

    def applied(self, member: Member, entry: Entry) -> None:
        """Responds to the client if `member` received the write in the entry that it has just
        applied.
        """
        asked = self._asked_of(member, self._numbers.get(entry.index, 0))
        if asked is not None:
            require(entry.index > asked.commit, asked, "took effect before it was sent")
            self._answer(asked, entry.index)

    def read_index(self, member: Member, state: ReadState) -> None:
        """Checks that a read index covers all entries that were committed when the read
        was sent.
        """
        asked = self._asked_of(member, int.from_bytes(state.context, "big"))
        if asked is not None:
            require(
                state.index >= asked.commit,
                member, "may read at", state.index, "although", asked.commit,
                "was already committed",
            )  # fmt: skip

    def readable(self, member: Member, context: bytes) -> None:
        """Responds to a read after the member has applied its read index."""
        asked = self._asked_of(member, int.from_bytes(context, "big"))
        if asked is not None:
            key = asked.request.key
            self._seen[key] = self._states[member.applied].get(key, _ABSENT)
            self._answer(asked, member.applied)

    def _asked_of(self, member: Member, number: int) -> _Asked | None:
        """Returns the pending request with this number, if this incarnation of the member received
        it.
        """
        asked = self._asked.get(number)
        if asked is None or member.id != asked.member or not member.is_up(asked.incarnation):
            return None
        return asked

    def _answer(self, asked: _Asked, index: int) -> None:
        world = self._world
        world.log("gets a response at index {}", f"client {asked.client}", index)
        world.count("responses")
        del self._asked[asked.number]
        self.answered.append((asked.client, index))
        self._rest(asked.client)

    def _timed_out(self, number: int) -> None:
        if number in self._asked:
            self._give_up(number)

    def lost(self, member: Member) -> None:
        """Abandons the pending requests of a crashed member. Their outcomes are unknown."""
        for asked in [each for each in self._asked.values() if each.member == member.id]:
            self._give_up(asked.number)

    def _give_up(self, number: int) -> None:
        self._world.count("unknown outcomes")
        self._rest(self._asked.pop(number).client)

    def is_answered(self, client: int) -> bool:
        """Returns whether a client has received any response."""
        return any(each == client for each, _ in self.answered)
