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

from rusd.mvcc.store.encoding import REVISION_STRUCT
from rusd.mvcc.store.tombstone_blocks import scan_events
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest
from rusd.server.member import Member
from tests.sim.violation import require

_EVENT_OFFSET: Final = 12
"""The offset of the encoded event within the value of its row."""


@dataclass
class RecordedEvent:
    """An event, and the time at which a member first applied it."""

    event: Event
    applied_at: float


@dataclass
class KeyspaceHistory:
    """All changes of the keyspace, by revision, as the members have applied them."""

    changes: dict[int, list[RecordedEvent]] = field(default_factory=dict)
    revision: int = 1
    _versions: defaultdict[bytes, list[tuple[int, KeyValue | None]]] = field(
        default_factory=lambda: defaultdict(list)
    )
    _revision_by_value: dict[bytes, int] = field(default_factory=dict)
    """The revision that wrote each value. Clients never write the same value twice."""
    _max_returned_revisions: list[int] = field(default_factory=list)
    """For each response in order, the highest revision that had been returned up to then."""
    _response_times: list[float] = field(default_factory=list)

    def observe(self, member: Member, checked_revision: int, now: float) -> int:
        """Records a member's revisions after `checked_revision`, or compares them with those of
        other members.

        Returns the member's current revision.
        """
        keyspace = member.storage.keyspace
        revision = keyspace.revision
        if revision <= checked_revision:
            return revision
        first = max(checked_revision, keyspace.compacted_revision) + 1
        found: defaultdict[int, list[Event]] = defaultdict(list)
        bounds = REVISION_STRUCT.pack(first, 0), REVISION_STRUCT.pack(revision + 1, 0)
        for row, value in scan_events(keyspace.backend.events, *bounds):
            found[REVISION_STRUCT.unpack(row)[0]].append(Event.FromString(value[_EVENT_OFFSET:]))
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
        self.changes[revision] = [RecordedEvent(event, now) for event in events]
        for event in events:
            kv = event.kv
            if event.type == Event.PUT:
                before = self._revision_by_value.setdefault(kv.value, revision)
                require(before == revision, "applied twice: at", before, "and", revision, kv)
                self._versions[kv.key].append((revision, kv))
            else:
                self._versions[kv.key].append((revision, None))

    def key_at(self, key: bytes, revision: int) -> KeyValue | None:
        """Returns a key as it was at a revision, or None if it did not exist."""
        versions = self._versions.get(key, [])
        position = bisect_right(versions, revision, key=lambda each: each[0])
        return versions[position - 1][1] if position else None

    def range(self, start: bytes, end: bytes, revision: int) -> list[KeyValue]:
        """Returns the keys in [start, end) at a revision; only `start` if `end` is empty."""
        keys = sorted(key for key in self._versions if start <= key < end) if end else [start]
        return [kv for key in keys if (kv := self.key_at(key, revision)) is not None]

    def revision_of_value(self, value: bytes) -> int:
        """Returns the revision that wrote a value, or 0 if none did."""
        return self._revision_by_value.get(value, 0)

    # Checking responses.

    def check_response(self, request: Any, response: Any, sent_at: float, now: float) -> None:
        """Checks a response against the history, and records that it was returned at `now`.

        Unless it is serializable, a request must take effect after all that completed before
        `sent_at`.
        """
        revision = response.header.revision
        require(revision <= self.revision, request, "is told of a revision to come:", revision)
        wrote = self._check_result(request, response, revision)
        if isinstance(request, RangeRequest) and request.serializable:
            return
        known = self.max_returned_revision(sent_at)
        require(
            revision > known or (revision == known and not wrote),
            request, "is told revision", revision, "after others were told", known,
        )  # fmt: skip
        self.record_response(revision, now)

    def _check_result(self, request: Any, response: Any, revision: int) -> bool:
        """Checks a response against the keys at its revision. Returns whether the request wrote."""
        match request:
            case PutRequest(value=value):
                written = self.revision_of_value(value)
                require(written == revision, value, "is of", written, "and not of", revision)
                return True
            case RangeRequest(key=key, range_end=end):
                found = list(response.kvs)
                expected = self.range(key, end, revision)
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
            (request_op.ListFields()[0][1], response_op.ListFields()[0][1])
            for request_op, response_op in zip(branch, response.responses, strict=True)
        ]
        wrote = True in [self._check_result(*part, revision) for part in parts]
        compared = [self.key_at(each.key, revision - wrote) for each in request.compare]
        found = [0 if kv is None else kv.mod_revision for kv in compared]
        require(
            response.succeeded == (found == [each.mod_revision for each in request.compare]),
            request, "succeeded" if response.succeeded else "failed", "where keys are of", found,
        )  # fmt: skip
        return wrote

    def record_response(self, revision: int, now: float) -> None:
        """Records that a response with this revision was returned at `now`."""
        highest = max(
            revision, self._max_returned_revisions[-1] if self._max_returned_revisions else 0
        )
        self._max_returned_revisions.append(highest)
        self._response_times.append(now)

    def max_returned_revision(self, at_time: float) -> int:
        """Returns the highest revision that any response had reported by the given time."""
        position = bisect_right(self._response_times, at_time)
        return self._max_returned_revisions[position - 1] if position else 0
