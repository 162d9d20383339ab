"""Records attempted and acknowledged writes, and checks a server's history against them.

Every put has a unique value, so the history that a watcher reads shows whether each attempt was
applied, at which revision, and how often.
"""

import threading
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

import grpc

from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from tests.support.compat.client import RESPONSE_TIMEOUT_S
from tests.support.methods import WATCH_METHOD

KeyWrite = tuple[bytes, bytes | None]
"""A key and its new value, or None where it is deleted."""


@dataclass
class WriteLedger:
    """The changes that writers attempted, and those that were acknowledged."""

    acknowledged: dict[int, frozenset[KeyWrite]] = field(default_factory=dict)
    """The acknowledged changes, by the revision in their response."""
    attempted: Counter[KeyWrite] = field(default_factory=Counter)
    duplicate_revisions: list[str] = field(default_factory=list)
    """Descriptions of revisions that two responses reported."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def attempt(self, changes: frozenset[KeyWrite]) -> None:
        """Records that the changes are about to be sent."""
        with self._lock:
            self.attempted.update(changes)

    def acknowledge(self, revision: int, changes: frozenset[KeyWrite]) -> None:
        """Records that the changes were acknowledged at `revision`."""
        with self._lock:
            if revision in self.acknowledged:
                self.duplicate_revisions.append(
                    f"{revision}: {self.acknowledged[revision]} and {changes}"
                )
            self.acknowledged[revision] = changes


def read_history(
    channel: grpc.Channel, start: int, end: int
) -> Iterator[tuple[int, frozenset[KeyWrite]]]:
    """Yields the changes of each revision from `start` to `end` inclusive, read through a watch."""
    if start > end:
        return
    create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=start)
    finished = threading.Event()

    def requests() -> Iterator[rpc.WatchRequest]:
        yield rpc.WatchRequest(create_request=create)
        finished.wait()

    call = WATCH_METHOD.bind(channel)(requests(), timeout=2 * RESPONSE_TIMEOUT_S)
    try:
        newest = start
        changes = set[KeyWrite]()
        for response in call:
            assert not response.canceled, response
            for event in response.events:
                revision = event.kv.mod_revision
                assert revision >= newest, f"revision {revision} after {newest}"
                if revision != newest:
                    yield newest, frozenset(changes)
                    changes = set()
                    newest = revision
                put = event.type == kv.Event.PUT
                changes.add((event.kv.key, event.kv.value if put else None))
            if response.events and newest >= end:
                yield newest, frozenset(changes)
                return
    finally:
        finished.set()
        call.cancel()


def check_history(ledger: WriteLedger, seen: dict[int, frozenset[KeyWrite]], start: int) -> None:
    """Asserts that the history `seen`, from revision `start`, matches the recorded writes.

    Every acknowledged write is at its revision, no change was applied more often than it was
    attempted, and no two responses reported the same revision.
    """
    assert not ledger.duplicate_revisions, ledger.duplicate_revisions
    for revision, changes in ledger.acknowledged.items():
        if revision >= start:
            assert seen.get(revision) == changes, f"revision {revision}: {changes} was acknowledged"
    applied = Counter(change for changes in seen.values() for change in changes)
    too_often = {change: n for change, n in applied.items() if n > ledger.attempted[change]}
    assert not too_often, f"applied more often than attempted: {too_often}"
