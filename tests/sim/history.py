"""The linearizability checker: records the cluster's history and checks responses against it.

Every etcd response carries a revision, which gives a total order of all requests: a write takes
effect at its own revision, and a read at the revision that it reports. The responses are
linearizable if each matches the keyspace at its revision, and no response has a lower revision than
one that was returned before its request was sent.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, Final

from rusd.mvcc.encoding import REVISION
from rusd.mvcc.tombstone_blocks import scan_events
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest
from rusd.server.member import Member
from tests.sim.violation import require

_EVENT: Final = 12
"""The offset of the encoded event within the value of its row."""


@dataclass
class Change:
    """An event, and the time at which a member first applied it."""

    event: Event
    at: float


@dataclass
class History:
    """All changes of the keyspace, by revision, as the members have applied them."""

    changes: dict[int, list[Change]] = field(default_factory=dict)
    revision: int = 1
    _versions: defaultdict[bytes, list[tuple[int, KeyValue | None]]] = field(
        default_factory=lambda: defaultdict(list)
    )
    _values: dict[bytes, int] = field(default_factory=dict)
    """The revision that wrote each value. Clients never write the same value twice."""
    _answered: list[int] = field(default_factory=list)
    """For each response in order, the highest revision that had been returned up to then."""
    _answered_at: list[float] = field(default_factory=list)

    def observe(self, member: Member, seen: int, now: float) -> int:
        """Records a member's revisions after `checked_revision`, or compares them with those of
        other members.

        Returns the member's current revision.
        """
        keyspace = member.keyspace
        revision = keyspace.revision
        if revision <= seen:
            return revision
        first = max(seen, keyspace.compacted_revision) + 1
        found: defaultdict[int, list[Event]] = defaultdict(list)
        bounds = REVISION.pack(first, 0), REVISION.pack(revision + 1, 0)
        for row, value in scan_events(keyspace.backend.events, *bounds):
            found[REVISION.unpack(row)[0]].append(Event.FromString(value[_EVENT:]))
        for each in range(first, revision + 1):
            known = self.changes.get(each)
            if known is None:
                require(each == self.revision + 1, "revision", each, "follows", self.revision)
                self.add(each, found[each], now)
            else:
                events = [change.event for change in known]
                require(events == found[each], "members differ at", each, events, found[each])
        return revision

    def add(self, revision: int, events: list[Event], now: float = 0.0) -> None:
        """Records the events of the next revision."""
        require(bool(events), "revision", revision, "has no events")
        self.revision = revision
        self.changes[revision] = [Change(event, now) for event in events]
        for event in events:
            kv = event.kv
            if event.type == Event.PUT:
                before = self._values.setdefault(kv.value, revision)
                require(before == revision, "applied twice: at", before, "and", revision, kv)
                self._versions[kv.key].append((revision, kv))
            else:
                self._versions[kv.key].append((revision, None))

    def at(self, key: bytes, revision: int) -> KeyValue | None:
        """Returns a key as it was at a revision, or None if it did not exist."""
        versions = self._versions.get(key, [])
        place = bisect_right(versions, revision, key=lambda each: each[0])
        return versions[place - 1][1] if place else None

    def range(self, start: bytes, end: bytes, revision: int) -> list[KeyValue]:
        """Returns the keys in [start, end) at a revision; only `start` if `end` is empty."""
        keys = sorted(key for key in self._versions if start <= key < end) if end else [start]
        return [kv for key in keys if (kv := self.at(key, revision)) is not None]

    def written(self, value: bytes) -> int:
        """Returns the revision that wrote a value, or 0 if none did."""
        return self._values.get(value, 0)

    # Checking responses.

    def judge(self, request: Any, response: Any, began: float, now: float) -> None:
        """Checks a response against the history, and records that it was returned at `now`.

        Unless it is serializable, a request must take effect after all that completed before
        `sent_at`.
        """
        revision = response.header.revision
        require(revision <= self.revision, request, "is told of a revision to come:", revision)
        wrote = self._explain(request, response, revision)
        if isinstance(request, RangeRequest) and request.serializable:
            return
        known = self.known_at(began)
        require(
            revision > known or (revision == known and not wrote),
            request, "is told revision", revision, "after others were told", known,
        )  # fmt: skip
        self.answered(revision, now)

    def _explain(self, request: Any, response: Any, revision: int) -> bool:
        """Checks a response against the keys at its revision. Returns whether the request wrote."""
        match request:
            case PutRequest(value=value):
                written = self.written(value)
                require(written == revision, value, "is of", written, "and not of", revision)
                return True
            case RangeRequest(key=key, range_end=end):
                found, expected = list(response.kvs), self.range(key, end, revision)
                require(found == expected, "of", revision, "is read", found, "and not", expected)
                return False
            case DeleteRangeRequest(key=key, range_end=end):
                wrote: bool = response.deleted > 0
                before = self.range(key, end, revision - wrote)
                require(len(before) == response.deleted, response.deleted, "deleted of", before)
                left = self.range(key, end, revision)
                require(not left, left, "is there after its delete at", revision)
                return wrote
        # A transaction that compares mod revisions. Each operation has exactly one field set.
        branch = request.success if response.succeeded else request.failure
        parts = [
            (asked.ListFields()[0][1], told.ListFields()[0][1])
            for asked, told in zip(branch, response.responses, strict=True)
        ]
        wrote = True in [self._explain(*part, revision) for part in parts]
        compared = [self.at(each.key, revision - wrote) for each in request.compare]
        found = [0 if kv is None else kv.mod_revision for kv in compared]
        require(
            response.succeeded == (found == [each.mod_revision for each in request.compare]),
            request, "succeeded" if response.succeeded else "failed", "where keys are of", found,
        )  # fmt: skip
        return wrote

    def answered(self, revision: int, now: float) -> None:
        """Records that a response with this revision was returned at `now`."""
        highest = max(revision, self._answered[-1] if self._answered else 0)
        self._answered.append(highest)
        self._answered_at.append(now)

    def known_at(self, moment: float) -> int:
        """Returns the highest revision that any response had reported by the given time."""
        place = bisect_right(self._answered_at, moment)
        return self._answered[place - 1] if place else 0
