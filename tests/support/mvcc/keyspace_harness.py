"""Runs requests against a keyspace on a real RocksDB database."""

import tempfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hypothesis import settings

from rusd.mvcc.execution import txn, txn_executor
from rusd.mvcc.execution.fast_path import parse_fast_path_txn
from rusd.mvcc.execution.ranges import SendChunk, read_range
from rusd.mvcc.execution.read_only_txn import read_only_txn
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.store.compaction import compact_physically
from rusd.mvcc.store.errors import KeyspaceError
from rusd.mvcc.store.hashing import HashResult, hash_history, hash_keys
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.limits import KEYSPACE_LIMITS, KeyspaceLimits
from rusd.pb.rpc_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from rusd.runtime.steps import Steps, run_to_completion
from rusd.statemachine.lessor import Lessor
from rusd.storage.engine import Engine
from tests.support.mvcc.release import release_backend

FEWER_EXAMPLES = settings(max_examples=settings().max_examples // 3)
"""For tests whose examples are expensive: they open two databases or run watchers."""
TMPFS_DIR = Path("/dev/shm")


@contextmanager
def fresh_directory() -> Iterator[Path]:
    """A temporary directory for one Hypothesis example, in memory if possible: no user tests
    crashes.
    """
    with tempfile.TemporaryDirectory(
        dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None, ignore_cleanup_errors=True
    ) as directory:
        yield Path(directory)


ResponseOrErrorType = Any
"""A response, or the type of the error that was raised."""


class KeyspaceHarness:
    """A keyspace with its storage engine and lessor."""

    def __init__(
        self,
        directory: Path,
        leases: tuple[int, ...] = (),
        cache: int = 1 << 20,
        limits: KeyspaceLimits = KEYSPACE_LIMITS,
    ) -> None:
        self.engine = Engine(directory)
        self.leases = Lessor(lambda: 0.0)
        for lease in leases:
            self.leases.grant(lease, 60, 1)
        self.leases.commit()
        # The clock is frozen, so that the steps of a scan do not depend on the machine's load.
        self.keyspace = Keyspace(self.engine.tables, self.leases, cache, lambda: 0.0, limits)

    def copy(self) -> "KeyspaceHarness":
        """Opens a checkpoint of this keyspace in a subdirectory."""
        self.keyspace.write()
        directory = self.engine.path.parent / "copy"
        directory.mkdir()
        self.engine.checkpoint(directory / "keyspace")
        return KeyspaceHarness(directory, tuple(self.leases.ids()), limits=self.keyspace.limits)

    def install_snapshot(self, other: "KeyspaceHarness") -> None:
        """Replaces this keyspace's state with that of `other`, like a snapshot, and closes
        `other`.
        """
        self.keyspace.write()
        other.keyspace.write()
        self.engine.swap_database(other.engine)
        self.keyspace.swap_state(other.keyspace)
        self.leases.replace_with(other.leases)
        other.close()

    def close(self) -> None:
        self.keyspace.write()
        self.engine.close()
        release_backend(self.keyspace)
        vars(self.engine).clear()

    def execute(self, request: Any) -> ResponseOrErrorType:
        """Executes a request as a member does. Reads see the state written to the backend."""
        try:
            return self._execute(request)
        except KeyspaceError as error:
            return type(error)

    def _execute(self, request: Any) -> ResponseOrErrorType:
        keyspace = self.keyspace
        match request:
            case RangeRequest():
                keyspace.write()
                return RangeResponse.FromString(run_to_completion(read_range(keyspace, request)))
            case PutRequest():
                return PutResponse.FromString(
                    apply_to_completion(keyspace, txn.put(keyspace, request))
                )
            case DeleteRangeRequest():
                response = apply_to_completion(
                    keyspace, txn_executor.delete_range(keyspace, request)
                )
                return DeleteRangeResponse.FromString(response)
            case TxnRequest():
                fast_txn = parse_fast_path_txn(request.SerializeToString())
                if fast_txn is not None:
                    return TxnResponse.FromString(fast_txn.apply(keyspace)[1])
                plan = TxnPlan(request)
                if plan.read_only:
                    keyspace.write()
                    return TxnResponse.FromString(run_to_completion(read_only_txn(keyspace, plan)))
                return TxnResponse.FromString(
                    apply_to_completion(keyspace, txn_executor.apply_txn(keyspace, plan))
                )
        raise AssertionError(request)

    def compact(self, revision: int) -> None:
        """Compacts to `revision` if that is valid, without physical compaction."""
        if self.keyspace.compacted_revision < revision <= self.keyspace.revision:
            self.keyspace.compact(revision)
            self.keyspace.write()

    def compact_physically(self) -> None:
        if self.keyspace.physically_compacted_revision < self.keyspace.compacted_revision:
            for _ in compact_physically(self.keyspace):
                pass

    def hash(self, revision: int = 0) -> HashResult:
        """Returns the hash of the history that remains after physical compaction."""
        self.keyspace.write()
        self.compact_physically()
        result: HashResult = final_result(hash_history(self.keyspace, revision))
        return result

    def hash_keys(self, revision: int = 0) -> int:
        """Returns the hash of the keys at a revision, without waiting for physical compaction."""
        self.keyspace.write()
        result: HashResult = final_result(hash_keys(self.keyspace, revision))
        assert result[1:] == (revision or self.keyspace.revision, self.keyspace.compacted_revision)
        return result.hash


def apply_to_completion(keyspace: Keyspace, outcome: txn.WriteOutcome) -> bytes:
    """Runs the steps of a write, if it has any, and returns the response body."""
    if isinstance(outcome, tuple):
        return outcome[1]
    keyspace.write()
    return run_to_completion(outcome)[1]


def final_result(steps: Generator[Any, None, Any]) -> Any:
    """Runs a generator to completion and returns its result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def sending_to(chunks: list[bytes]) -> SendChunk:
    """Returns the `send` of a RangeStream whose client keeps up."""

    def send(encoded_kvs: list[bytes]) -> Steps[None]:
        chunks.append(b"".join(encoded_kvs))
        yield None

    return send
