"""The chaos test with every feature enabled: its planned operations and its further checks."""

import json
import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Final

import grpc

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.quota_pb2 import QuotaListRequest, QuotaListResponse
from tests.support.cluster.calls import call_member
from tests.support.cluster.chaos import mixed_load as clients
from tests.support.cluster.chaos.deployment import OPERATION_TIMEOUT_S, QUOTAS, Deployment
from tests.support.cluster.chaos.faults import DISK_FAULTS, GRAY_FAULTS, RESTARTING_FAULTS
from tests.support.cluster.chaos.history import lock_problems
from tests.support.cluster.chaos.resources import ResourceMonitor, levels_off, medians_of_thirds
from tests.support.cluster.chaos.run import ChaosRun
from tests.support.cluster.machines import Machines
from tests.support.members import Member, wait_for
from tests.support.methods import UNARY_METHODS

STORE_OUTAGE: Final = "store_outage"
MAX_WRITE_OUTAGE_S: Final = 30
"""The longest time without a write while a quorum is available. It includes the detection of a gray
failure, and stalls of the machine that all processes share.
"""
_MIN_STEADY_S: Final = 600
"""Over a shorter time, a leak cannot be told from caches that are filling."""
_BUG_LOG_PATTERN: Final = re.compile(
    r'Traceback|Fatal Python error|unhandled exception|an archive task failed|"level":"panic"'
)


class AllFeaturesRun(ChaosRun):
    """Runs an operation after each of the first faults, and ends with a restore and a promotion.

    A restart would hide a leak. So once the operations are over, no fault restarts the first voter
    or the standby, and usage is checked from then on.
    """

    return_timeout_s = healthy_timeout_s = OPERATION_TIMEOUT_S

    def __init__(
        self,
        machines: Machines,
        seed: int,
        minutes: float,
        fault_names: Sequence[str],
        build: Path,
        data_bytes: int,
    ) -> None:
        """`build` is the directory from which the members import `rusd`."""
        self._deployment = deployment = Deployment(machines, build, data_bytes, 60 * minutes)
        self._clients = clients.MixedLoad(deployment.members, seed, deployment.certificates)
        super().__init__(machines, seed, minutes, fault_names, self._clients)
        self._data_bytes = data_bytes
        self._steady_since = 0.0
        self._long_lived = self._cluster.members[0].name, deployment.standby.name
        self._operations = deque[tuple[str, Callable[[], None]]](
            [
                ("trust a new CA", deployment.trust_new_ca),
                *((f"upgrade {x.name}", partial(self._upgrade, x)) for x in deployment.members),
                ("reissue all certificates", deployment.reissue_certificates),
                ("finalize the upgrade", self._await_finalization),
                ("distrust the old CA", deployment.distrust_old_ca),
                ("exceed the database quota", self._exceed_quota),
            ]
        )
        self._monitor = ResourceMonitor(
            deployment.members, deployment.store.bucket_directory, machines.directory / "usage.csv"
        )
        self._restored: tuple[Member, int, float] | None = None
        """The restored member, its revision, and the monotonic time that was asked for."""

    def _start(self, stack: ExitStack) -> None:
        stack.callback(self._deployment.store.stop)
        stack.callback(self._monitor.stop)
        stack.callback(self._clients.stop_watch)
        self._deployment.start_voters()
        self.report(f"loading {self._data_bytes / 1e6:.0f} MB")
        self._clients.preload(self._data_bytes)
        self.report("starting the read replica and the standby")
        self._deployment.start_copies()

    # Faults and operations.

    def _inject_fault(self, name: str) -> str:
        deployment = self._deployment
        if name == STORE_OUTAGE:
            deployment.store.stop()
            time.sleep(self._random.uniform(5, 15))  # duration of the fault
            deployment.store.start()
            return "MinIO"
        victims = self._cluster.members * 2
        if name in GRAY_FAULTS:
            with suppress(TimeoutError):
                victims += [self._cluster.leader()] * 4
        if name not in DISK_FAULTS:
            victims += [deployment.replica, deployment.standby]
        elif name == "empty_disk":
            victims.append(deployment.replica)
        if name in RESTARTING_FAULTS and not self._operations:
            victims = [each for each in victims if each.name not in self._long_lived]
        member = self._random.choice(victims)
        getattr(self._faults, name)(member)
        return member.name

    def _after_fault(self) -> None:
        if self._operations:
            self._availability.await_all()
            self.check(*self._operations.popleft())
            self._availability.await_all()  # or the next fault could cost the quorum
            self._steady_since = time.monotonic()

    def _upgrade(self, member: Member) -> None:
        self._deployment.install_next_release(member)
        pid = member.pid
        with self._availability.outage(member):
            member.terminate()  # the supervisor restarts it
            wait_for(lambda: not Path(f"/proc/{pid}").exists(), 60, "a graceful exit")

    def _await_finalization(self) -> None:
        is_finalized = self._deployment.is_upgrade_finalized
        wait_for(is_finalized, OPERATION_TIMEOUT_S, "the next feature level", interval_s=1.0)

    def _exceed_quota(self) -> None:
        with ExitStack() as stack:
            for member in self._cluster.members:  # the alarm is meant to reject writes
                stack.enter_context(self._availability.outage(member))
            self._deployment.exceed_quota()
            self.report("waiting until the NOSPACE alarm is cleared automatically")
            self._await_health()

    def _finish_under_load(self) -> None:
        while self._operations:  # a short run has too few faults
            self._after_fault()
        self._monitor.stop()
        self._availability.await_all()
        super()._finish_under_load()
        self.check("only the new CA is trusted", self._certificate_problems)
        self.check("point-in-time restore", self._restore)
        self.check("promotion", self._promote)

    def _restore(self) -> None:
        self._await_writes()  # an archive cannot resolve a time at which the cluster was down
        now = time.monotonic()
        unix_time = time.time()
        self._restored = *self._deployment.restore(int(unix_time)), now - unix_time % 1

    def _promote(self) -> None:
        self._deployment.promote_standby()
        self._await_writes()

    def _await_writes(self) -> None:
        goal = self._load.acknowledged + 100
        wait_for(lambda: self._load.acknowledged >= goal, OPERATION_TIMEOUT_S, "more writes")

    # Checks.

    def _check_final_state(self) -> None:
        deployment = self._deployment
        history = self._clients.history
        self.check("the watch has all events", self._stop_watch)
        self.report(
            f"{len(history.calls)} responses, {history.keyspace.revision} revisions, "
            f"{len(self._clients.lock_holds)} lock holders; "
            f"the tenant's calls: {dict(self._clients.tenant_outcomes)}"
        )
        for member in (deployment.standby, deployment.replica, self._cluster.members[0]):
            self.check(f"{member.name} has every write", partial(self._state_problems, member))
        super()._check_final_state()
        self.check("the history is linearizable", history.linearizability_problems)
        self.check("locks are exclusive", partial(lock_problems, self._clients.lock_holds))
        self.check("the restored state is exact", self._restore_problems)
        self.check("the tenant is confined", self._tenant_problems)
        self.check("the audit logs match the history", self._audit_problems)
        self.check("no log reports a bug", self._log_problems)
        if self._faults_ended_at - self._steady_since < _MIN_STEADY_S:
            self.report(f"NOT CHECKED: usage levels off, which needs {_MIN_STEADY_S} s of faults")
        else:
            self.check("usage levels off", self._usage_problems)

    def _stop_watch(self) -> None:
        put = rpc.PutRequest(key=b"last")
        response = call_member(self._cluster.members[0], put, rpc.PutResponse)
        self._clients.await_revision(response.header.revision)
        self._clients.stop_watch()

    def _availability_problems(self, seconds: list[int]) -> Iterator[str]:
        periods = groupby(seconds, self._load.seconds_with_writes.__contains__)
        longest = max((len([*each]) for has_writes, each in periods if not has_writes), default=0)
        self.report(f"at most {longest} s in a row without a write")
        if longest > MAX_WRITE_OUTAGE_S:
            yield f"no write for {longest} s, although a quorum was available"

    def _state_problems(self, member: Member) -> Iterator[str]:
        history = self._clients.history
        revision = history.keyspace.revision
        return history.state_problems(clients.read_all_keys(member, revision), revision)

    def _restore_problems(self) -> Iterator[str]:
        assert self._restored is not None, "nothing was restored"
        member, revision, target_time = self._restored
        history = self._clients.history
        yield from history.recovery_point_problems(revision, target_time)
        with closing(member):
            member.start(OPERATION_TIMEOUT_S)
            # Leases start to expire, so read at the revision to which the restore has compacted.
            first = call_member(member, rpc.HashKVRequest(), rpc.HashKVResponse, 120)
            stored = clients.read_all_keys(member, first.compact_revision)
            yield from history.state_problems(stored, revision)
            listed = call_member(member, QuotaListRequest(), QuotaListResponse)
            if tuple(each.quota for each in listed.quotas) != QUOTAS:
                yield f"the quotas are {listed.quotas}"
            may_read = partial(_may_read, member, f"user-{clients.TENANT}")
            if may_read(clients.FORBIDDEN_KEY) or not may_read(clients.TENANT_PREFIX):
                yield "the tenant's permissions have changed"

    def _certificate_problems(self) -> Iterator[str]:
        for member in self._deployment.members:
            if _may_read(member, "retired", b"key") or not _may_read(member, "user-root", b"key"):
                yield f"{member.name} accepts the old certificate, or rejects the new one"

    def _tenant_problems(self) -> Iterator[str]:
        history = self._clients.history
        if (peak := history.peak_key_count(clients.TENANT_PREFIX)) != clients.TENANT_MAX_KEYS:
            yield f"it had up to {peak} keys, with a quota of {clients.TENANT_MAX_KEYS}"
        if history.peak_key_count(clients.FORBIDDEN_KEY):
            yield "it wrote a key without permission"

    def _audit_problems(self) -> Iterator[str]:
        """Checks the lines that rotation has kept. A killed member may lose or tear its last."""
        for member in self._deployment.members:
            puts = []
            for path in member.directory.glob("audit*"):
                for text in path.read_text().splitlines():
                    with suppress(json.JSONDecodeError):
                        line = json.loads(text)
                        if (line.get("action"), line.get("outcome")) == ("put", "ok"):
                            puts.append(line)
            if not puts:
                yield f"{member.name} has recorded no put"
            for line in puts:
                kv = self._clients.history.keyspace.key_at(line["key"].encode(), line["revision"])
                if kv is None or kv.mod_revision != line["revision"] or not line["user"]:
                    yield f"{member.name} has recorded {line}"

    def _log_problems(self) -> Iterator[str]:
        for member in self._deployment.members:
            for line in filter(_BUG_LOG_PATTERN.search, member.log.splitlines()):
                # `fill_disk` also fails writes to preallocated space, which must stop the member.
                if "No space left on device" not in line:
                    yield f"{member.name}: {line}"

    def _usage_problems(self) -> Iterator[str]:
        self.report(f"medians of each third of {self._faults_ended_at - self._steady_since:.0f} s:")
        for (owner, resource), samples in self._monitor.samples_since(self._steady_since).items():
            text = f"{owner}, {resource}: {medians_of_thirds(samples)}"
            self.report(f"  {text}")
            # What a restarted process holds depends on its age when it is sampled.
            is_comparable = owner in self._long_lived or resource == "disk MiB"
            if is_comparable and not levels_off(resource, samples):
                yield text


def _may_read(member: Member, certificate: str, key: bytes) -> bool:
    request = rpc.RangeRequest(key=key, serializable=True)
    with suppress(grpc.RpcError), member.channel(certificate) as channel:
        UNARY_METHODS[rpc.RangeRequest].bind(channel)(request, timeout=30)
        return True
    return False
