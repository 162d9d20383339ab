"""What the cluster has done, and whether all answers agree with it.

Every answer of etcd names a revision, and so one order of all calls: a write takes place at its own
revision, a read at the one that it names. The answers are linearizable if each is what the keyspace
held at its revision, and if no call names a lower revision than one that was answered before it
began.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, Final

from rusd.mvcc.encoding import REVISION
from rusd.mvcc.tombstone_blocks import events_in
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest
from rusd.server.member import Member
from tests.sim.violation import require

_EVENT: Final = 12
"""Where the event begins in its row."""


@dataclass
class Change:
    """An event, and when a member first had it."""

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
    """The revision of each value: clients never write one twice."""
    _answered: list[int] = field(default_factory=list)
    """For each answered call in the order of the answers, the highest revision named until then."""
    _answered_at: list[float] = field(default_factory=list)

    def observe(self, member: Member, seen: int, now: float) -> int:
        """Compares what a member has applied since it was at the revision `seen` with what others
        have at the same revisions. Returns its revision.
        """
        keyspace = member.keyspace
        revision = keyspace.revision
        if revision <= seen:
            return revision
        first = max(seen, keyspace.compacted) + 1
        found: defaultdict[int, list[Event]] = defaultdict(list)
        bounds = REVISION.pack(first, 0), REVISION.pack(revision + 1, 0)
        for row, value in events_in(keyspace.tables.events, *bounds):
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
        """Notes the changes of the next revision."""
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
        """A key as it was at a revision."""
        versions = self._versions.get(key, [])
        place = bisect_right(versions, revision, key=lambda each: each[0])
        return versions[place - 1][1] if place else None

    def range(self, start: bytes, end: bytes, revision: int) -> list[KeyValue]:
        """All keys of [start, end), or `start` alone, as they were at a revision."""
        keys = sorted(key for key in self._versions if start <= key < end) if end else [start]
        return [kv for key in keys if (kv := self.at(key, revision)) is not None]

    def written(self, value: bytes) -> int:
        """The revision that wrote a value; 0 if none did."""
        return self._values.get(value, 0)

    # Answers.

    def judge(self, request: Any, response: Any, began: float, now: float) -> None:
        """Holds the answer to a call against the history, and notes that it was given now. A call
        takes place after all that were answered before it began, unless it is serializable.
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
        """Compares an answer with the keys at its revision. Returns whether the call wrote."""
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
        # A transaction that compares mod revisions. Each part has one field: what it asks or tells.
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
        """A call that names a revision is answered now."""
        highest = max(revision, self._answered[-1] if self._answered else 0)
        self._answered.append(highest)
        self._answered_at.append(now)

    def known_at(self, moment: float) -> int:
        """The highest revision that any answer had named before a moment."""
        place = bisect_right(self._answered_at, moment)
        return self._answered[place - 1] if place else 0
