"""A realistic client workload that checks that a rolling restart causes no errors or long waits.

`etcdctl`, with all endpoints, puts in a loop, watches, and keeps a lease alive. grpcio clients add
volume: one balances over all members, and one stays with a member until it stops.
"""

import base64
import itertools
import json
import subprocess
import threading
import time
from bisect import bisect
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.calls import wait_hashes_agree
from tests.support.cluster.write_ledger import KeyWrite, WriteLedger, check_history, read_history
from tests.support.members import Cluster, wait_for
from tests.support.timing import time_limit

PREFIX: Final = "/load/"
_LEASED_KEY: Final = "/leased"
LEASE_TTL_S: Final = 5
"""The TTL of the lease that `etcdctl` keeps alive."""
_CONCURRENCY: Final = 8
"""The number of concurrent requests of each grpcio client."""
_BASELINE_REQUEST_COUNT: Final = 200
"""The number of requests before the first restart, and after the last one."""
_MAX_EXTRA_LATENCY_S: Final = time_limit(0.5)
"""The longest acceptable extra latency of a request."""
_POLL_INTERVAL_S: Final = 0.05
_REQUEST_INTERVAL_S: Final = 0.02
"""The pause between two rounds of requests of one grpcio worker."""
_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class RequestRecord:
    """The timing and outcome of one client request."""

    client: str
    started_at: float
    latency_s: float
    error: str = ""


@dataclass
class UpgradeWorkload:
    """The clients of the workload, and the record of their requests and failures."""

    cluster: Cluster
    etcdctl: Path
    record: WriteLedger = field(default_factory=WriteLedger)
    calls: list[RequestRecord] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    stop_event: threading.Event = field(default_factory=threading.Event)

    def etcdctl_command(self, *arguments: str) -> list[str]:
        """Returns an etcdctl command line with all endpoints."""
        timeouts = f"--dial-timeout={_TIMEOUT_S}s", f"--command-timeout={_TIMEOUT_S}s"
        return [
            str(self.etcdctl),
            "--endpoints",
            self.cluster.endpoints_argument,
            *timeouts,
            *arguments,
        ]

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that give etcdctl its certificates."""
        certificates = self.cluster.certificates
        return certificates.etcdctl_env if certificates is not None else {}

    def run_etcdctl(self, *arguments: str) -> str:
        """Runs an etcdctl command, and returns what it prints."""
        command = self.etcdctl_command(*arguments)
        return subprocess.check_output(command, env=self.environment, text=True)

    # The clients.

    def put_with_etcdctl(self) -> None:
        """Puts keys in a loop, each with a new etcdctl process."""
        for number in itertools.count():
            if self.stop_event.is_set():
                return
            key = f"{PREFIX}etcdctl/{number % 50}"
            value = str(number)
            changes = frozenset({(key.encode(), value.encode())})
            self.record.attempt(changes)
            started_at = time.monotonic()
            done = subprocess.run(
                self.etcdctl_command("put", key, value, "-w", "json"),
                env=self.environment,
                capture_output=True,
                text=True,
                check=False,
            )
            error = "" if done.returncode == 0 else done.stderr.strip().splitlines()[-1]
            self.calls.append(
                RequestRecord("etcdctl put", started_at, time.monotonic() - started_at, error)
            )
            if not error:
                self.record.acknowledge(json.loads(done.stdout)["header"]["revision"], changes)

    def call_with_grpcio(self, name: str, policy: str) -> None:
        """Sends `_CONCURRENCY` requests at a time on one channel with the given load balancing
        policy.
        """
        certificates = self.cluster.certificates
        options: list[tuple[str, object]] = [
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.enable_http_proxy", 0),
            ("grpc.service_config", json.dumps({"loadBalancingConfig": [{policy: {}}]})),
            ("grpc.ssl_target_name_override", "localhost"),
            ("grpc.max_reconnect_backoff_ms", 1000),  # see MIN_READY_SECONDS in test_rolling
        ]
        target = f"ipv4:{self.cluster.endpoints_argument}"
        if certificates is None:
            channel = grpc.insecure_channel(target, options)
        else:
            channel = grpc.secure_channel(target, certificates.grpc_credentials(), options)
        with channel, ThreadPoolExecutor(_CONCURRENCY) as pool:
            for done in [
                pool.submit(self._put_and_read, channel, name, each) for each in range(_CONCURRENCY)
            ]:
                done.result()

    def _put_and_read(self, channel: grpc.Channel, name: str, worker: int) -> None:
        """Puts this worker's keys in a loop, and reads each one back."""
        put = channel.unary_unary(
            "/etcdserverpb.KV/Put",
            request_serializer=rpc.PutRequest.SerializeToString,
            response_deserializer=rpc.PutResponse.FromString,
        )
        read = channel.unary_unary(
            "/etcdserverpb.KV/Range",
            request_serializer=rpc.RangeRequest.SerializeToString,
            response_deserializer=rpc.RangeResponse.FromString,
        )
        for number in itertools.count():
            if self.stop_event.wait(_REQUEST_INTERVAL_S):
                return
            key = f"{PREFIX}{name}/{worker}/{number % 9}".encode()
            value = str(number).encode()
            changes: frozenset[KeyWrite] = frozenset({(key, value)})
            self.record.attempt(changes)
            response = self._send_request(f"{name} put", put, rpc.PutRequest(key=key, value=value))
            if response is not None:
                self.record.acknowledge(response.header.revision, changes)
                found = self._send_request(f"{name} read", read, rpc.RangeRequest(key=key))
                if found is not None and [each.value for each in found.kvs] != [value]:
                    self.failures.append(f"{name} put {value!r}, and read {found}")

    def _send_request(
        self, client: str, method: grpc.UnaryUnaryMultiCallable, request: Message
    ) -> Any:
        started_at = time.monotonic()
        response = None
        error = ""
        try:
            response = method(request, timeout=_TIMEOUT_S)
        except grpc.RpcError as failure:
            error = f"{failure.code().name} {failure.details()}"
        self.calls.append(RequestRecord(client, started_at, time.monotonic() - started_at, error))
        return response


class EtcdctlWatch:
    """An `etcdctl watch` process that runs throughout the workload."""

    def __init__(self, load: UpgradeWorkload) -> None:
        self.changes_by_revision: dict[int, frozenset[KeyWrite]] = {}
        self.failures: list[str] = []
        self._process = subprocess.Popen(
            load.etcdctl_command("watch", "--prefix", PREFIX, "--rev", "1", "-w", "json"),
            env=load.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        """Records events until the process exits. Any other line is a failure."""
        with self._process as process:
            for line in process.stdout or ():
                if line.startswith("{"):
                    self._record_events(line)
                else:
                    self.failures.append(f"etcdctl watch printed: {line.strip()}")

    def _record_events(self, line: str) -> None:
        changes: dict[int, set[KeyWrite]] = {}
        for event in json.loads(line).get("Events") or ():
            item = event["kv"]
            value = None if event.get("type") else base64.b64decode(item.get("value", ""))
            changes.setdefault(item["mod_revision"], set()).add(
                (base64.b64decode(item["key"]), value)
            )
        for revision, changed in changes.items():
            if self.changes_by_revision and revision <= max(self.changes_by_revision):
                self.failures.append(f"etcdctl watch: revision {revision} again, or late")
            self.changes_by_revision[revision] = frozenset(changed)

    def await_revision(self, revision: int) -> None:
        """Waits for an event at `revision`. Raises AssertionError, with etcdctl's output, if none
        arrives.
        """
        with suppress(TimeoutError):
            wait_for(
                lambda: revision in self.changes_by_revision or not self._thread.is_alive(),
                _TIMEOUT_S,
                "",
            )
        assert revision in self.changes_by_revision, (
            f"etcdctl watch has seen revision {max(self.changes_by_revision, default=0)},"
            f" not {revision}; its exit status is {self._process.poll()}; {self.failures}"
        )

    def close(self) -> None:
        """Terminates the process."""
        while self._thread.is_alive():  # it may just be starting another process
            self._process.terminate()
            self._thread.join(_POLL_INTERVAL_S)


class EtcdctlKeepAlive:
    """An `etcdctl lease keep-alive` process, and a key that is attached to its lease."""

    def __init__(self, load: UpgradeWorkload) -> None:
        self.lease = load.run_etcdctl("lease", "grant", str(LEASE_TTL_S)).split()[1]
        self.failures: list[str] = []
        load.run_etcdctl("put", _LEASED_KEY, "", "--lease", self.lease)
        self._process = subprocess.Popen(
            load.etcdctl_command("lease", "keep-alive", self.lease),
            env=load.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def close(self) -> None:
        """Terminates the process, and records any output other than renewals as a failure."""
        if self._process.poll() is not None:
            self.failures.append("etcdctl lease keep-alive has exited")
        self._process.terminate()
        output, _ = self._process.communicate()
        renewed = f"lease {self.lease} keepalived with TTL({LEASE_TTL_S})"
        self.failures += [f"etcdctl: {each}" for each in output.splitlines() if each != renewed]


class CpuStarvationMonitor:
    """Measures how long the members and this process were runnable but waiting for a CPU."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._run_queue_ns: dict[int, int] = {}
        self._times = [time.monotonic()]
        self._sums = [0.0]
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=self._sample)
        self._thread.start()

    def _sample(self) -> None:
        while not self._stop_event.wait(_POLL_INTERVAL_S):
            now = time.monotonic()
            passed = now - self._times[-1]
            late = max(0.0, passed - _POLL_INTERVAL_S)
            for member in self._cluster.members:
                with suppress(OSError, RuntimeError):  # it is being restarted
                    # The run queue time of the main thread, which runs the event loop, in ns.
                    pid = member.pid
                    waited = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1])
                    late += (waited - self._run_queue_ns.get(pid, 0)) / 1e9
                    self._run_queue_ns[pid] = waited
            self._times.append(now)
            self._sums.append(self._sums[-1] + min(late, passed))

    def between(self, started_at: float, seconds: float) -> float:
        """Returns the seconds of CPU starvation during a request."""
        first = max(0, bisect(self._times, started_at) - 1)
        last = min(len(self._times) - 1, bisect(self._times, started_at + seconds))
        return self._sums[last] - self._sums[first]

    def close(self) -> None:
        """Stops sampling."""
        self._stop_event.set()
        self._thread.join()


def run_under_load(
    cluster: Cluster, etcdctl: Path, work: Callable[[], None], outage: float = 0.0
) -> None:
    """Runs `work` under the client workload, and raises AssertionError if clients were affected.

    That is the case if a request failed or was slow, an event or the lease was lost, or a member
    lacks an acknowledged write. Requests may wait for another `outage` seconds.
    """
    load = UpgradeWorkload(cluster, etcdctl)
    clients = [
        threading.Thread(target=load.put_with_etcdctl),
        threading.Thread(target=load.call_with_grpcio, args=("balanced", "round_robin")),
        threading.Thread(target=load.call_with_grpcio, args=("sticky", "pick_first")),
    ]
    with ExitStack() as stack:
        starvation = CpuStarvationMonitor(cluster)
        stack.callback(starvation.close)
        watch = EtcdctlWatch(load)
        stack.callback(watch.close)
        keep_alive = EtcdctlKeepAlive(load)
        stack.callback(keep_alive.close)
        for client in clients:
            client.start()
            stack.callback(client.join)
        stack.callback(load.stop_event.set)
        wait_for(lambda: len(load.calls) > _BASELINE_REQUEST_COUNT, _TIMEOUT_S, "load")
        started_at = time.monotonic()
        work()
        finished_at = time.monotonic()
        wait_for(
            lambda: load.calls[-_BASELINE_REQUEST_COUNT].started_at > finished_at,
            _TIMEOUT_S,
            "load",
        )
        load.stop_event.set()
        for client in clients:
            client.join()
        newest = max(load.record.acknowledged)
        watch.await_revision(newest)
        assert load.run_etcdctl("get", _LEASED_KEY, "--keys-only").strip() == _LEASED_KEY, (
            "the lease was lost"
        )
    failures = load.failures + watch.failures + keep_alive.failures
    assert not failures, failures
    _check_histories(cluster, load, watch, newest)
    wait_hashes_agree(cluster)
    _check_requests(load.calls, started_at, outage, starvation)


def _check_requests(
    calls: list[RequestRecord], started_at: float, outage: float, starvation: CpuStarvationMonitor
) -> None:
    """Raises AssertionError if a request failed, or was slow for a reason other than CPU
    starvation.
    """
    median_latency = {
        client: median(each.latency_s for each in calls if each.client == client)
        for client in {call.client for call in calls}
    }
    waits = {
        call: call.latency_s
        - median_latency[call.client]
        - starvation.between(call.started_at, call.latency_s)
        for call in calls
    }
    max_wait_s = _MAX_EXTRA_LATENCY_S + outage
    affected = [call for call in calls if waits[call] > max_wait_s or call.error]
    report = f"{_format_report(calls, started_at)}\nlongest wait: {max(waits.values()):.3f} s"
    print(report)
    assert not affected, f"{_format_report(affected, started_at)}\nof {report}"


def _check_histories(
    cluster: Cluster, load: UpgradeWorkload, watch: EtcdctlWatch, newest: int
) -> None:
    """Checks the events that etcdctl received, and each member's history, against the acknowledged
    writes.
    """
    check_history(load.record, watch.changes_by_revision, 1)
    for member in cluster.members:
        with member.channel() as channel:
            member_history = {
                revision: changes
                for revision, changes in read_history(channel, 1, newest)
                if any(key.startswith(PREFIX.encode()) for key, _ in changes)
            }
        assert member_history == watch.changes_by_revision, (
            f"{member.name} has another history than etcdctl watch has seen"
        )


def _format_report(calls: list[RequestRecord], started_at: float) -> str:
    """Formats the failed and the slowest requests."""
    failed = [call for call in calls if call.error]
    slowest = sorted(calls, key=lambda call: -call.latency_s)
    slowest = [call for call in slowest if "ctl" not in call.client][:12] + slowest[:4]
    lines = [f"{len(calls)} calls, {len(failed)} failed"]
    for call in failed[:20] + slowest:
        latency = f"{call.latency_s * 1000:.0f} ms"
        lines.append(
            f"  at {call.started_at - started_at:6.2f} s: {call.client} {latency} {call.error}"
        )
    return "\n".join(lines)
