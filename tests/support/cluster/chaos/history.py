"""The record of a chaos run, and the checks that compare responses and copies with it.

Revisions order all requests, so the linearizability check needs no search (`tests.sim.history`).
Values are kept as digests, so memory depends only on the number of requests.
"""

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from itertools import groupby, pairwise
from typing import Any, Final

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event, KeyValue
from tests.sim.history import KeyspaceHistory
from tests.sim.violation import ViolationError
from tests.support.methods import UNARY_METHODS

REGISTRY_PREFIX: Final = b"/registry/"
"""Clients never write the same value twice under this prefix."""
RESTORE_TOLERANCE_S: Final = 2.0
"""A restore to a time has every write that was acknowledged this long before it."""


@dataclass(frozen=True, slots=True)
class _Call:
    started_at: float
    finished_at: float
    request_type: type[Any]
    request: bytes
    response: bytes
    revision: int
    is_write: bool


@dataclass(frozen=True, slots=True, order=True)
class LockHold:
    """A period in which a client was told that it holds the lock, and its fencing token."""

    begin: float
    end: float
    token: int


class ChaosHistory:
    """All successful calls, and all events. Times are those of `time.monotonic`."""

    def __init__(self) -> None:
        self.keyspace = KeyspaceHistory()
        self.calls: list[_Call] = []
        self._event_problems: list[str] = []

    def record_call(self, request: Any, response: Any, started_at: float) -> None:
        """Records a put, range or compare-and-swap that has just returned. It is thread-safe."""
        is_write = isinstance(request, rpc.PutRequest) or getattr(response, "succeeded", False)
        now = time.monotonic()
        messages = (_digested(request), _digested(response))
        self.calls.append(
            _Call(started_at, now, type(request), *messages, response.header.revision, is_write)
        )

    def record_events(self, events: Iterable[Event]) -> None:
        """Records the next response of a watch on all keys."""
        for revision, changes in groupby(events, lambda event: event.kv.mod_revision):
            if revision != self.keyspace.revision + 1:
                self._event_problems.append(f"revision {revision} follows {self.keyspace.revision}")
            try:
                self.keyspace.add(revision, [Event.FromString(_digested(x)) for x in changes])
            except ViolationError as error:
                self._event_problems.append(str(error))

    def linearizability_problems(self) -> Iterator[str]:
        """Yields lost, repeated and reordered writes, and wrong or stale reads. Call it once."""
        yield from self._event_problems
        for call in sorted(self.calls, key=lambda each: each.finished_at):
            request = call.request_type.FromString(call.request)
            response = UNARY_METHODS[call.request_type].response.FromString(call.response)
            try:
                self.keyspace.check_response(request, response, call.started_at, call.finished_at)
            except ViolationError as error:
                yield f"{'write' if call.is_write else 'read'} at {call.revision}: {error}"

    def state_problems(self, stored: Iterable[KeyValue], revision: int) -> Iterator[str]:
        """Yields the differences between all keys of a copy and the history at `revision`."""
        expected = {kv.key: kv for kv in self.keyspace.range(b"", b"\xff", revision)}
        for kv in stored:
            if (original := expected.pop(kv.key, None)) is None:
                yield f"{kv.key!r} did not exist at revision {revision}"
            elif KeyValue.FromString(_digested(kv)) != original:
                yield f"{kv.key!r} differs from what revision {original.mod_revision} wrote"
        yield from (f"{key!r} is missing" for key in expected)

    def recovery_point_problems(self, revision: int, target_time: float) -> Iterator[str]:
        """Yields the writes that a restore to `target_time`, at `revision`, is wrong about."""
        for call in (each for each in self.calls if each.is_write):
            if call.revision > revision and call.finished_at < target_time - RESTORE_TOLERANCE_S:
                yield f"the restore lacks the earlier revision {call.revision}"
            if call.revision <= revision and call.started_at > target_time:
                yield f"the restore has the later revision {call.revision}"

    def peak_key_count(self, prefix: bytes) -> int:
        """Returns the most keys that a prefix had at any revision."""
        keys = set[bytes]()
        peak = 0
        for changes in self.keyspace.changes.values():
            for event in (each.event for each in changes if each.event.kv.key.startswith(prefix)):
                (keys.add if event.type == Event.PUT else keys.discard)(event.kv.key)
            peak = max(peak, len(keys))
        return peak


def lock_problems(holds: list[LockHold]) -> Iterator[str]:
    """Yields the violations of mutual exclusion, and of the order of fencing tokens."""
    if len(holds) < 2:
        yield "the lock never changed its holder"
    for earlier, later in pairwise(sorted(holds)):
        if later.begin < earlier.end:
            yield f"{earlier} and {later} overlap"
        if later.token <= earlier.token:
            yield f"token {later.token} came after {earlier.token}"


def _digested(message: Any) -> bytes:
    """Serializes a message with digests in place of its values."""
    copy = message.FromString(message.SerializeToString())
    holders: Iterable[Any] = ()
    match copy:
        case KeyValue() | rpc.PutRequest():
            holders = [copy]
        case Event():
            holders = [copy.kv]
        case rpc.RangeResponse():
            holders = copy.kvs
        case rpc.TxnRequest():
            holders = [each.request_put for each in copy.success]
    for each in holders:
        # `KeyspaceHistory` takes a repeated value for a write that was applied twice.
        suffix = b"" if each.key.startswith(REGISTRY_PREFIX) else b"@%d" % each.mod_revision
        each.value = sha256(each.value).hexdigest()[:20].encode() + suffix
    return bytes(copy.SerializeToString())
