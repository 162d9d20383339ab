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
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event, KeyValue
from tests.support.cluster.calls import wait_hashes_agree
from tests.support.cluster.clients import ClientThreads
from tests.support.cluster.watch_log import EventLog, WatchLog, check_logs
from tests.support.cluster.write_ledger import KeyWrite, WriteLedger, check_history
from tests.support.members import Cluster, wait_for
from tests.support.methods import UNARY_METHODS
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


class UpgradeWorkload(ClientThreads):
    """The clients of the workload, and the record of their requests."""

    def __init__(self, cluster: Cluster, etcdctl: Path) -> None:
        super().__init__()
        self.cluster = cluster
        self.etcdctl = etcdctl
        self.record = WriteLedger()
        self.calls: list[RequestRecord] = []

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

    def start(self, stack: ExitStack) -> None:
        """Starts the clients, which run until `stop` or until `stack` is closed."""
        balanced = stack.enter_context(self._channel("round_robin"))
        sticky = stack.enter_context(self._channel("pick_first"))
        stack.callback(self.stop)
        self._threads.append(self._spawn(self._put_with_etcdctl))
        self._threads += [
            self._spawn(self._put_and_read, channel, name, worker)
            for name, channel in (("balanced", balanced), ("sticky", sticky))
            for worker in range(_CONCURRENCY)
        ]

    # The clients.

    def _put_with_etcdctl(self) -> None:
        """Puts keys in a loop, each with a new etcdctl process."""
        for number in itertools.count():
            if self._stopped.is_set():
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

    def _channel(self, policy: str) -> grpc.Channel:
        """Opens a channel to all members, with the given load balancing policy."""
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
            return grpc.insecure_channel(target, options)
        return grpc.secure_channel(target, certificates.grpc_credentials(), options)

    def _put_and_read(self, channel: grpc.Channel, name: str, worker: int) -> None:
        """Puts this worker's keys in a loop, and reads each one back."""
        for number in itertools.count():
            if self._stopped.wait(_REQUEST_INTERVAL_S):
                return
            key = f"{PREFIX}{name}/{worker}/{number % 9}".encode()
            value = str(number).encode()
            changes: frozenset[KeyWrite] = frozenset({(key, value)})
            self.record.attempt(changes)
            response = self._send_request(
                f"{name} put", channel, rpc.PutRequest(key=key, value=value)
            )
            if response is not None:
                self.record.acknowledge(response.header.revision, changes)
                found = self._send_request(f"{name} read", channel, rpc.RangeRequest(key=key))
                if found is not None and [each.value for each in found.kvs] != [value]:
                    self.violations.append(f"{name} put {value!r}, and read {found}")

    def _send_request(self, client: str, channel: grpc.Channel, request: Message) -> Any:
        method = UNARY_METHODS[type(request)].bind(channel)
        started_at = time.monotonic()
        response = None
        error = ""
        try:
            response = method(request, timeout=_TIMEOUT_S)
        except grpc.RpcError as failure:
            error = f"{failure.code().name} {failure.details()}"
        self.calls.append(RequestRecord(client, started_at, time.monotonic() - started_at, error))
        return response


class EtcdctlWatch(EventLog):
    """An `etcdctl watch` process that runs throughout the workload."""

    def __init__(self, load: UpgradeWorkload) -> None:
        super().__init__("etcdctl")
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
                    self._record(list(map(_parse_event, json.loads(line).get("Events") or ())))
                else:
                    self.violations.append(f"etcdctl watch printed: {line.strip()}")

    def close(self) -> None:
        """Terminates the process."""
        while self._thread.is_alive():  # it may just be starting another process
            self._process.terminate()
            self._thread.join(_POLL_INTERVAL_S)


def _parse_event(event: dict[str, Any]) -> Event:
    """Converts an event that etcdctl has printed as JSON."""
    fields = event["kv"]
    key, value = (base64.b64decode(fields.get(name, "")) for name in ("key", "value"))
    item = KeyValue(key=key, value=value, mod_revision=fields["mod_revision"])
    return Event(type=event.get("type", Event.PUT), kv=item)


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
    with ExitStack() as stack:
        starvation = CpuStarvationMonitor(cluster)
        stack.callback(starvation.close)
        watch = EtcdctlWatch(load)
        stack.callback(watch.close)
        keep_alive = EtcdctlKeepAlive(load)
        stack.callback(keep_alive.close)
        load.start(stack)
        wait_for(lambda: len(load.calls) > _BASELINE_REQUEST_COUNT, _TIMEOUT_S, "load")
        started_at = time.monotonic()
        work()
        finished_at = time.monotonic()
        wait_for(
            lambda: load.calls[-_BASELINE_REQUEST_COUNT].started_at > finished_at,
            _TIMEOUT_S,
            "load",
        )
        load.stop()
        assert load.run_etcdctl("get", _LEASED_KEY, "--keys-only").strip() == _LEASED_KEY, (
            "the lease was lost"
        )
        # New watchers read each member's history, as it is stored now.
        stored = [WatchLog(member, PREFIX.encode()) for member in cluster.members]
        for log in stored:
            stack.callback(log.stop)
        newest = max(load.record.acknowledged)
        for each in (watch, *stored):
            each.await_revision(newest, _TIMEOUT_S)
    failures = load.violations + keep_alive.failures
    assert not failures, failures
    check_logs([watch, *stored], newest)
    check_history(load.record, watch.revisions, 1)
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
