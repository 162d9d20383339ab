"""A watcher that records all its events, and resumes from its last revision when its member fails.

It watches a range from a start revision. The log must have no gaps or duplicates: it is compared
with the writers' responses and with the logs from other members.
"""

import threading
from collections.abc import Iterator

import grpc

from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from tests.cluster.write_ledger import Change
from tests.members import Member, wait_for
from tests.methods import WATCH

_RETRY_SECONDS = 0.1


class WatchLog:
    """Records one watch on one member. `violations` lists the broken watch guarantees."""

    def __init__(self, member: Member, key: bytes, range_end: bytes, start: int = 1) -> None:
        self.member = member
        self.events: list[kv.Event] = []
        self.revisions: dict[int, frozenset[Change]] = {}
        self.faults: list[str] = []
        self.start = start
        self._range = (key, range_end)
        self._next = start
        self._newest = 0
        self._ended = threading.Event()
        self._call: grpc.Call | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def await_revision(self, revision: int, seconds: float) -> None:
        """Waits until the log reaches `revision`, which must change a watched key."""
        wait_for(
            lambda: self._newest >= revision or bool(self.faults),
            seconds,
            f"revision {revision} at a watcher on {self.member.name}, which is at {self._newest}",
        )

    @property
    def newest(self) -> int:
        """The latest revision received."""
        return self._newest

    def between(self, first: int, last: int) -> dict[int, frozenset[Change]]:
        """Returns the received changes by revision, from `first` to `last` inclusive."""
        return {
            revision: changes
            for revision, changes in self.revisions.copy().items()
            if first <= revision <= last
        }

    def stop(self) -> None:
        self._ended.set()
        while self._thread.is_alive():
            if self._call is not None:
                self._call.cancel()
            self._thread.join(0.1)

    def _run(self) -> None:
        while not self._ended.is_set():
            channel = self.member.channel()
            asked = threading.Event()
            try:
                self._read(channel, asked)
            except grpc.RpcError:
                pass  # resume from the next revision
            finally:
                asked.set()
                channel.close()
            self._ended.wait(_RETRY_SECONDS)

    def _read(self, channel: grpc.Channel, asked: threading.Event) -> None:
        create = rpc.WatchCreateRequest(
            key=self._range[0], range_end=self._range[1], start_revision=self._next
        )

        def requests() -> Iterator[rpc.WatchRequest]:
            yield rpc.WatchRequest(create_request=create)
            asked.wait()

        self._call = WATCH.on(channel)(requests())
        for response in self._call:
            if response.canceled:
                if response.compact_revision:
                    self.faults.append(f"{self.member.name}: compacted at {self._next}: {response}")
                return
            self._take(response)

    def _take(self, response: rpc.WatchResponse) -> None:
        self.events += response.events
        told: dict[int, set[Change]] = {}
        for event in response.events:
            revision = event.kv.mod_revision
            if told and revision < max(told):
                self.faults.append(f"{self.member.name}: {revision} after {max(told)}")
            gone = event.type == kv.Event.DELETE
            told.setdefault(revision, set()).add((event.kv.key, None if gone else event.kv.value))
        for revision, changes in told.items():
            if revision < self._next:
                self.faults.append(f"{self.member.name}: revision {revision} again or late")
            self.revisions[revision] = frozenset(changes)
        if told:
            self._newest = max(told)
            self._next = self._newest + 1


def check_logs(logs: list[WatchLog], newest: int) -> None:
    """Asserts that the logs have the same revisions and changes, up to `last_revision`."""
    faults = [fault for log in logs for fault in log.faults]
    assert not faults, faults
    first, *others = sorted(logs, key=lambda log: log.start)
    for log in others:
        told, expected = (each.between(log.start, newest).items() for each in (log, first))
        assert told == expected, (
            f"watchers on {first.member.name} and {log.member.name} received different events:"
            f" {sorted(told ^ expected)[:4]}"
        )
