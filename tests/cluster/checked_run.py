"""Runs a workload on a cluster, and checks the cluster's guarantees afterwards.

A test injects faults while the load runs. The final checks are always the same: no acknowledged
write is lost or applied twice, the history is linearizable, watchers on every member saw every
change once, and all members have the same keys.
"""

from contextlib import suppress
from random import Random

import grpc

from rusd.pb import rpc_pb2 as rpc
from tests.cluster.calls import ask, ask_until, await_agreement
from tests.cluster.watch_log import WatchLog, check_logs
from tests.cluster.workload import PREFIX, Workload
from tests.cluster.write_ledger import check
from tests.members import Cluster, Member

CATCH_UP_SECONDS = 60.0
_LAST_KEY = PREFIX + b"last"
_LAST = frozenset({(_LAST_KEY, b"")})


class Run:
    """One workload on a cluster, with a watcher on each member."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        """Starts the watchers and the workload."""
        self.cluster = cluster
        self.random = Random(seed)
        self._compacted = 0
        self._logs = [self._watch(member) for member in cluster.members]
        self.workload = Workload(cluster, seed)

    def settle(self) -> None:
        """Stops the load, waits until all members agree, and runs all checks."""
        self.workload.await_writes(20)
        self.workload.stop()
        newest = self._write_last()
        # New watchers read the history again, as it is stored now.
        self._logs += [self._watch(member) for member in self.cluster.members]
        for log in self._logs:
            log.await_revision(newest, CATCH_UP_SECONDS)
        check_logs(self._logs, newest)
        await_agreement(self.cluster)
        check(self.workload.record, self._logs[0].between(1, newest), 1)
        self.workload.check([each for each in self._logs[0].events if each.kv.key != _LAST_KEY])

    def compact(self) -> None:
        """Compacts up to the latest revision that every watcher has received."""
        self._compacted = max(self._compacted, min(log.newest for log in self._logs))
        request = rpc.CompactionRequest(revision=self._compacted, physical=True)
        with suppress(grpc.RpcError):  # already compacted, or the outcome is unknown
            ask(self.random.choice(self.cluster.running), request, rpc.CompactionResponse, 10)

    def close(self) -> None:
        """Stops all threads. Safe to call in any state."""
        self.workload.stop()
        for log in self._logs:
            log.stop()

    def _watch(self, member: Member) -> WatchLog:
        return WatchLog(member, PREFIX, PREFIX[:-1] + b"0", self._compacted + 1)

    def _write_last(self) -> int:
        """Puts a sentinel key and returns its revision. Any later write is a delayed earlier
        request.
        """
        ((key, value),) = _LAST
        put = rpc.PutRequest(key=key, value=value)
        record = self.workload.record
        for _ in range(10):  # a request without a response may still have been applied
            record.attempt(_LAST)
        answer = ask_until(self.cluster, put, rpc.PutResponse, CATCH_UP_SECONDS)
        record.acknowledge(answer.header.revision, _LAST)
        return answer.header.revision
