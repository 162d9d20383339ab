"""Makes the same changes to a `Keyspace` and to its model, without the request executors."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from random import Random

from rusd.mvcc.store.encoding import NO_REVISION, REVISION_STRUCT
from rusd.mvcc.store.events import LinkedEvent
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import DeleteRangeRequest, RangeResponse
from rusd.runtime.steps import run_to_completion
from rusd.statemachine.lessor import Lessor
from tests.support.limits import limits_with_rules
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.mvcc.model import KeyspaceModel
from tests.support.prefix_quota_requests import put, txn

LEASES = (7, -2)
KEYS = [b"\0", b"a", b"a\0", b"a\0\xff", b"ab", b"b", b"c", b"d", b"e", b"\xff"]
LARGE = 1100
"""The size of a value that is stored only in the events table."""
_SMALL_BLOCKS = limits_with_rules(staged_keys_per_step=5, max_block_keys=2)


def packed(main: int, sub: int = 0) -> bytes:
    return REVISION_STRUCT.pack(main, sub)


def encoded(kv: KeyValue) -> bytes:
    return RangeResponse(kvs=[kv]).SerializeToString()


def numbered(prefix: bytes, count: int) -> list[bytes]:
    return [b"%b%03d" % (prefix, number) for number in range(count)]


class ModelledStore:
    """Each change is one transaction, which is written at once unless it is in a `batch`."""

    def __init__(self, directory: Path) -> None:
        self.harness = KeyspaceHarness(directory, LEASES, limits=_SMALL_BLOCKS)
        self.keyspace = self.harness.keyspace
        self.backend = self.keyspace.backend
        self.model = KeyspaceModel(set(LEASES))
        self._is_batching = False
        self._written_revision = 1

    def put(self, *keys: bytes, size: int = 1, lease: int = 0) -> None:
        for key in keys:
            self.keyspace.put(key, b"v" * size, lease)
        self.model.txn(txn(*(put(key, size, lease=lease) for key in keys)))
        self._end_txn()

    def delete(self, *keys: bytes, in_bulk: bool = False) -> None:
        """Deletes live keys. A bulk delete must be the first change of its batch."""
        if in_bulk:
            self.keyspace.bulk_delete(run_to_completion(self.keyspace.stage_delete(set(keys))))
        else:
            for key in sorted(keys):
                self.keyspace.delete(key)
        self.model.txn(txn(*(DeleteRangeRequest(key=key) for key in sorted(keys))))
        self._end_txn()

    def change_randomly(self, rng: Random, keys: list[bytes] = KEYS, times: int = 1) -> None:
        for _ in range(times):
            live = sorted(self.model.live)
            kind = rng.random()
            if kind < 0.65 or not live:
                size = rng.choice((0, 1, 2, 3, 130, LARGE))
                chosen = rng.choices(keys, k=rng.randint(1, len(keys) // 3))
                self.put(*chosen, size=size, lease=rng.choice((0, *LEASES)))
            elif kind < 0.85 or self.keyspace.has_unwritten_changes:
                self.delete(*set(rng.choices(live, k=2)))
            else:
                run = live[rng.randrange(len(live)) :: rng.choice((1, 1, 2))]
                self.delete(*run[:7], in_bulk=True)

    def _end_txn(self) -> None:
        assert self.keyspace.end_txn() == self.model.revision
        if not self._is_batching:
            self._write()

    def _write(self) -> None:
        self.keyspace.write()
        self._written_revision = self.model.revision

    @contextmanager
    def batch(self) -> Iterator[None]:
        self._is_batching = True
        yield
        self._is_batching = False
        self._write()

    def rollback(self) -> None:
        self.keyspace.rollback()
        self.keyspace.discard_staged_deletes()
        model = self.model
        model.revision = self._written_revision
        model.changes = [each for each in model.changes if each.revision <= model.revision]

    def compact(self, revision: int) -> None:
        """Compacts without physical compaction."""
        self.model.compact(revision)
        self.harness.compact(revision)

    def reloaded(self, leases: Iterable[int] = LEASES) -> Keyspace:
        """Returns the keyspace that a restart would load."""
        lessor = Lessor(lambda: 0.0)
        for lease in leases:
            lessor.grant(lease, 60, 1)
        lessor.commit()
        return Keyspace(self.backend, lessor, 1 << 20, lambda: 0.0)

    def kvs(self, start: bytes = b"", end: bytes | None = None, revision: int = 0) -> list[bytes]:
        """Returns the model's encoded KeyValues in [start, end)."""
        state = self.model.states[revision or self.model.revision]
        keys = [key for key in sorted(state) if start <= key and (end is None or key < end)]
        return [encoded(state[key]) for key in keys]

    def events(self) -> list[LinkedEvent]:
        """Returns all events of the model, including the compacted ones."""
        events = []
        newest: dict[bytes, bytes] = {}
        for revision, changes in groupby(self.model.changes, lambda change: change.revision):
            for sub, change in enumerate(changes):
                event = change.event
                replaced = newest.pop(event.kv.key, NO_REVISION)
                events.append((packed(revision, sub), replaced, event.SerializeToString()))
                if event.type == Event.PUT:
                    newest[event.kv.key] = packed(revision, sub)
        return events
