"""A watcher that records all its events, and resumes from its last revision when its member fails.

It watches a prefix from a start revision. The log must have no gaps or duplicates: it is compared
with the writers' responses and with the logs from other members.
"""

import threading
from collections.abc import Iterator, Sequence

import grpc

from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.calls import prefix_range
from tests.support.cluster.write_ledger import KeyWrite
from tests.support.members import Member, wait_for
from tests.support.methods import WATCH_METHOD

_RETRY_DELAY_S = 0.1
_MOVE_TIMEOUT_S = 30.0


class EventLog:
    """The events that one watcher has received. `violations` lists the broken watch guarantees."""

    def __init__(self, name: str, start: int = 1) -> None:
        self.name = name
        self.start = start
        self.events: list[kv.Event] = []
        self.revisions: dict[int, frozenset[KeyWrite]] = {}
        self.violations: list[str] = []
        self._next_revision = start
        self._last_revision = 0

    def await_revision(self, revision: int, seconds: float) -> None:
        """Waits until the log reaches `revision`, which must change a watched key."""
        wait_for(
            lambda: self._last_revision >= revision or bool(self.violations),
            seconds,
            f"revision {revision} at a watcher on {self.name}, which is at {self._last_revision}",
        )

    @property
    def last_revision(self) -> int:
        """The latest revision received."""
        return self._last_revision

    def between(self, first: int, last: int) -> dict[int, frozenset[KeyWrite]]:
        """Returns the received changes by revision, from `first` to `last` inclusive."""
        return {
            revision: changes
            for revision, changes in self.revisions.copy().items()
            if first <= revision <= last
        }

    def _record(self, events: Sequence[kv.Event]) -> None:
        """Records the events of one response."""
        self.events += events
        received: dict[int, set[KeyWrite]] = {}
        for event in events:
            revision = event.kv.mod_revision
            if received and revision < max(received):
                self.violations.append(f"{self.name}: {revision} after {max(received)}")
            is_delete = event.type == kv.Event.DELETE
            received.setdefault(revision, set()).add(
                (event.kv.key, None if is_delete else event.kv.value)
            )
        for revision, changes in received.items():
            if revision < self._next_revision:
                self.violations.append(f"{self.name}: revision {revision} again or late")
            self.revisions[revision] = frozenset(changes)
        if received:
            self._last_revision = max(received)
            self._next_revision = self._last_revision + 1


class WatchLog(EventLog):
    """Records one watch on one member."""

    def __init__(self, member: Member, prefix: bytes, start: int = 1) -> None:
        super().__init__(member.name, start)
        self.member = self._connected_to = member
        self._prefix = prefix
        self._stopped = threading.Event()
        self._call: grpc.Call | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def move_to(self, member: Member) -> None:
        """Resumes the watch on another member, and waits until it has left the previous one."""
        self.member = member
        self.name = member.name

        def has_moved() -> bool:
            call = self._call
            if self._connected_to is member:
                return True
            if call is not None:
                call.cancel()
            return False

        wait_for(has_moved, _MOVE_TIMEOUT_S, "a moved watcher")

    def stop(self) -> None:
        self._stopped.set()
        while self._thread.is_alive():
            if self._call is not None:
                self._call.cancel()
            self._thread.join(0.1)

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._connected_to = self.member
            channel = self._connected_to.channel()
            finished = threading.Event()
            try:
                self._read(channel, finished)
            except grpc.RpcError:
                pass  # resume from the next revision
            finally:
                finished.set()
                channel.close()
            self._stopped.wait(_RETRY_DELAY_S)

    def _read(self, channel: grpc.Channel, finished: threading.Event) -> None:
        create = rpc.WatchCreateRequest(
            **prefix_range(self._prefix), start_revision=self._next_revision
        )

        def requests() -> Iterator[rpc.WatchRequest]:
            yield rpc.WatchRequest(create_request=create)
            finished.wait()

        self._call = WATCH_METHOD.bind(channel)(requests())
        for response in self._call:
            if response.canceled:
                if response.compact_revision:
                    self.violations.append(
                        f"{self.member.name}: compacted at {self._next_revision}: {response}"
                    )
                return
            self._record(response.events)


def check_logs(logs: Sequence[EventLog], last_revision: int) -> None:
    """Asserts that the logs have the same revisions and changes, up to `last_revision`."""
    violations = [fault for log in logs for fault in log.violations]
    assert not violations, violations
    first, *others = sorted(logs, key=lambda log: log.start)
    for log in others:
        received, expected = (
            each.between(log.start, last_revision).items() for each in (log, first)
        )
        assert received == expected, (
            f"watchers on {first.name} and {log.name} received different events:"
            f" {sorted(received ^ expected)[:4]}"
        )
