"""Runs a workload on a cluster, and checks the cluster's guarantees afterwards.

A test injects faults while the load runs. The final checks are always the same: no acknowledged
write is lost or applied twice, the history is linearizable, watchers on every member saw every
change once, and all members have the same keys.
"""

from contextlib import suppress
from random import Random

import grpc

from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.calls import call_any_member, call_member, wait_hashes_agree
from tests.support.cluster.watch_log import WatchLog, check_logs
from tests.support.cluster.workload import CLIENTS, PREFIX, RandomWorkload
from tests.support.cluster.write_ledger import check_history
from tests.support.members import Cluster, Member

CATCH_UP_TIMEOUT_S = 60.0
_SENTINEL_KEY = PREFIX + b"last"
_SENTINEL_WRITE = frozenset({(_SENTINEL_KEY, b"")})


class CheckedRun:
    """One workload on a cluster, with a watcher on each member."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        """Starts the watchers and the workload."""
        self.cluster = cluster
        self.random = Random(seed)
        self._compacted_revision = 0
        self._watch_logs = [self._watch(member) for member in cluster.members]
        self.workload = RandomWorkload(cluster, seed)

    def stop_and_verify(self) -> None:
        """Stops the load, waits until all members agree, and runs all checks."""
        self.workload.await_writes(20)
        self.workload.stop()
        newest = self._write_sentinel()
        # New watchers read the history again, as it is stored now.
        self._watch_logs += [self._watch(member) for member in self.cluster.members]
        for log in self._watch_logs:
            log.await_revision(newest, CATCH_UP_TIMEOUT_S)
        check_logs(self._watch_logs, newest)
        wait_hashes_agree(self.cluster)
        check_history(self.workload.ledger, self._watch_logs[0].between(1, newest), 1)
        self.workload.check(
            [each for each in self._watch_logs[0].events if each.kv.key != _SENTINEL_KEY]
        )

    def compact(self) -> None:
        """Compacts up to the latest revision that every watcher has received."""
        self._compacted_revision = max(
            self._compacted_revision, min(log.last_revision for log in self._watch_logs)
        )
        request = rpc.CompactionRequest(revision=self._compacted_revision, physical=True)
        with suppress(grpc.RpcError):  # already compacted, or the outcome is unknown
            call_member(
                self.random.choice(self.cluster.running), request, rpc.CompactionResponse, 10
            )

    def move_to(self, cluster: Cluster, members: list[Member]) -> None:
        """Moves the clients and watchers, one at a time, to a cluster with the same history.

        `members` are that cluster's, with the certificate that the clients and watchers use.
        """
        self.cluster = cluster
        for number in range(CLIENTS):
            self.workload.move_client(number, members)
            self.workload.await_writes(20)
        for log, member in zip(self._watch_logs, members, strict=True):
            log.move_to(member)

    def close(self) -> None:
        """Stops all threads. Safe to call in any state."""
        self.workload.stop()
        for log in self._watch_logs:
            log.stop()

    def _watch(self, member: Member) -> WatchLog:
        return WatchLog(member, PREFIX, self._compacted_revision + 1)

    def _write_sentinel(self) -> int:
        """Puts a sentinel key and returns its revision. Any later write is a delayed earlier
        request.
        """
        ((key, value),) = _SENTINEL_WRITE
        put = rpc.PutRequest(key=key, value=value)
        record = self.workload.ledger
        for _ in range(10):  # a request without a response may still have been applied
            record.attempt(_SENTINEL_WRITE)
        response = call_any_member(self.cluster, put, rpc.PutResponse, CATCH_UP_TIMEOUT_S)
        record.acknowledge(response.header.revision, _SENTINEL_WRITE)
        return response.header.revision
