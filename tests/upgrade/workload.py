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
from tests.cluster.calls import await_agreement
from tests.cluster.write_ledger import Change, Record, check, history
from tests.members import Cluster, wait_for
from tests.timing import time_limit
from tests.upgrade.known_errors import KnownErrors
from tests.upgrade.releases import Release

PREFIX: Final = "/load/"
_LEASED: Final = "/leased"
TTL: Final = 5
"""The TTL of the lease that `etcdctl` keeps alive."""
_LANES: Final = 8
"""The number of concurrent requests of each grpcio client."""
_CALM_CALLS: Final = 200
"""The number of requests before the first restart, and after the last one."""
_NOTICED: Final = time_limit(0.5)
"""The longest acceptable extra latency of a request."""
_LOOK: Final = 0.05
_PAUSE: Final = 0.02
"""The pause between two rounds of requests of one grpcio worker."""
_SECONDS: Final = 30.0


@dataclass(frozen=True, slots=True)
class Call:
    """The timing and outcome of one client request."""

    client: str
    begun: float
    seconds: float
    error: str = ""
    is_forgiven: bool = False
    """Whether the error is a known one of the previous release, and came from such a member."""


@dataclass
class Load:
    """The clients of the workload, and the record of their requests and failures."""

    cluster: Cluster
    etcdctl: Path
    known: KnownErrors
    record: Record = field(default_factory=Record)
    calls: list[Call] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    ended: threading.Event = field(default_factory=threading.Event)

    def ctl(self, *arguments: str) -> list[str]:
        """Returns an etcdctl command line with all endpoints."""
        return [str(self.etcdctl), "--endpoints", self.cluster.endpoints, *arguments]

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that give etcdctl its certificates."""
        certificates = self.cluster.certificates
        return certificates.etcdctl if certificates is not None else {}

    def do(self, *arguments: str) -> str:
        """Runs an etcdctl command, and returns what it prints."""
        command = self.ctl(*arguments)
        return subprocess.check_output(command, env=self.environment, text=True)

    # The clients.

    def put_with_etcdctl(self) -> None:
        """Puts keys in a loop, each with a new etcdctl process."""
        for number in itertools.count():
            if self.ended.is_set():
                return
            key, value = f"{PREFIX}etcdctl/{number % 50}", str(number)
            changes = frozenset({(key.encode(), value.encode())})
            self.record.attempt(changes)
            begun = time.monotonic()
            done = subprocess.run(
                self.ctl("put", key, value, "-w", "json"),
                env=self.environment,
                capture_output=True,
                text=True,
                check=False,
            )
            error = "" if done.returncode == 0 else done.stderr.strip().splitlines()[-1]
            self.calls.append(Call("etcdctl put", begun, time.monotonic() - begun, error))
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
        target = f"ipv4:{self.cluster.endpoints}"
        if certificates is None:
            channel = grpc.insecure_channel(target, options)
        else:
            channel = grpc.secure_channel(target, certificates.credentials(), options)
        with channel, ThreadPoolExecutor(_LANES) as lanes:
            for done in [lanes.submit(self._call, channel, name, each) for each in range(_LANES)]:
                done.result()

    def _call(self, channel: grpc.Channel, name: str, lane: int) -> None:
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
            if self.ended.wait(_PAUSE):
                return
            key, value = f"{PREFIX}{name}/{lane}/{number % 9}".encode(), str(number).encode()
            changes: frozenset[Change] = frozenset({(key, value)})
            self.record.attempt(changes)
            answer = self._ask(f"{name} put", put, rpc.PutRequest(key=key, value=value))
            if answer is not None:
                self.record.acknowledge(answer.header.revision, changes)
                found = self._ask(f"{name} read", read, rpc.RangeRequest(key=key))
                if found is not None and [each.value for each in found.kvs] != [value]:
                    self.faults.append(f"{name} put {value!r}, and read {found}")

    def _ask(self, client: str, method: grpc.UnaryUnaryMultiCallable, request: Message) -> Any:
        begun, answer, error, old = time.monotonic(), None, "", self.known.old_members()
        try:
            answer = method(request, timeout=_SECONDS)
        except grpc.RpcError as failure:
            error = f"{failure.code().name} {failure.details()}"
        seconds, name = time.monotonic() - begun, type(request).__name__.removesuffix("Request")
        self.calls.append(Call(client, begun, seconds, error, self.known.forgive(name, error, old)))
        return answer


class Watch:
    """An `etcdctl watch` process that runs throughout the workload.

    After a known error of the old release, it is restarted from the next revision.
    """

    def __init__(self, load: Load) -> None:
        self.seen: dict[int, frozenset[Change]] = {}
        self.faults: list[str] = []
        self._load = load
        self._process = self._started()
        self._thread = threading.Thread(target=self._follow)
        self._thread.start()

    def _started(self) -> "subprocess.Popen[str]":
        first = str(max(self.seen, default=0) + 1)
        return subprocess.Popen(
            self._load.ctl("watch", "--prefix", PREFIX, "--rev", first, "-w", "json"),
            env=self._load.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def _follow(self) -> None:
        known = self._load.known
        while (said := self._read()) and known.forgive("Watch", said[0]):
            print(f"etcdctl watch is restarted after: {said[0]}")
            self._process = self._started()
        self.faults += [f"etcdctl watch printed: {line}" for line in said]

    def _read(self) -> list[str]:
        """Records events until the process exits. Returns the other lines that it printed."""
        said = []
        with self._process as process:
            for line in process.stdout or ():
                if line.startswith("{"):
                    self._note(line)
                else:
                    said.append(line.strip())
        return said

    def _note(self, line: str) -> None:
        changes: dict[int, set[Change]] = {}
        for event in json.loads(line).get("Events") or ():
            item = event["kv"]
            value = None if event.get("type") else base64.b64decode(item.get("value", ""))
            changes.setdefault(item["mod_revision"], set()).add(
                (base64.b64decode(item["key"]), value)
            )
        for revision, changed in changes.items():
            if self.seen and revision <= max(self.seen):
                self.faults.append(f"etcdctl watch: revision {revision} again, or late")
            self.seen[revision] = frozenset(changed)

    def await_revision(self, revision: int) -> None:
        """Waits for an event at `revision`. Raises AssertionError, with etcdctl's output, if none
        arrives.
        """
        with suppress(TimeoutError):
            wait_for(lambda: revision in self.seen or not self._thread.is_alive(), _SECONDS, "")
        assert revision in self.seen, (
            f"etcdctl watch has seen revision {max(self.seen, default=0)},"
            f" not {revision}; its exit status is {self._process.poll()}; {self.faults}"
        )

    def close(self) -> None:
        """Terminates the process."""
        while self._thread.is_alive():  # it may just be starting another process
            self._process.terminate()
            self._thread.join(_LOOK)


class KeepAlive:
    """An `etcdctl lease keep-alive` process, and a key that is attached to its lease."""

    def __init__(self, load: Load) -> None:
        self.lease = load.do("lease", "grant", str(TTL)).split()[1]
        self.faults: list[str] = []
        load.do("put", _LEASED, "", "--lease", self.lease)
        self._process = subprocess.Popen(
            load.ctl("lease", "keep-alive", self.lease),
            env=load.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def close(self) -> None:
        """Terminates the process, and records any output other than renewals as a failure."""
        if self._process.poll() is not None:
            self.faults.append("etcdctl lease keep-alive has exited")
        self._process.terminate()
        said, _ = self._process.communicate()
        renewed = f"lease {self.lease} keepalived with TTL({TTL})"
        self.faults += [f"etcdctl: {each}" for each in said.splitlines() if each != renewed]


class Starved:
    """Measures how long the members and this process were runnable but waiting for a CPU."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._seen: dict[int, int] = {}
        self._times, self._sums = [time.monotonic()], [0.0]
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._look)
        self._thread.start()

    def _look(self) -> None:
        while not self._ended.wait(_LOOK):
            now = time.monotonic()
            passed = now - self._times[-1]
            late = max(0.0, passed - _LOOK)
            for member in self._cluster.members:
                with suppress(OSError, RuntimeError):  # it is being restarted
                    # The run queue time of the main thread, which runs the event loop, in ns.
                    pid = member.pid
                    waited = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1])
                    late += (waited - self._seen.get(pid, 0)) / 1e9
                    self._seen[pid] = waited
            self._times.append(now)
            self._sums.append(self._sums[-1] + min(late, passed))

    def between(self, begun: float, seconds: float) -> float:
        """Returns the seconds of CPU starvation during a request."""
        first = max(0, bisect(self._times, begun) - 1)
        last = min(len(self._times) - 1, bisect(self._times, begun + seconds))
        return self._sums[last] - self._sums[first]

    def close(self) -> None:
        """Stops sampling."""
        self._ended.set()
        self._thread.join()


def run(
    cluster: Cluster, release: Release, etcdctl: Path, work: Callable[[], None], outage: float = 0.0
) -> None:
    """Runs `work` under the client workload, and raises AssertionError if clients were affected.

    That is the case if a request failed or was slow, an event or the lease was lost, or a member
    lacks an acknowledged write. Members that run `release` may return its known errors, and
    requests may wait for another `outage` seconds.
    """
    load = Load(cluster, etcdctl, KnownErrors(cluster, release))
    clients = [
        threading.Thread(target=load.put_with_etcdctl),
        threading.Thread(target=load.call_with_grpcio, args=("balanced", "round_robin")),
        threading.Thread(target=load.call_with_grpcio, args=("sticky", "pick_first")),
    ]
    with ExitStack() as ending:
        starved = Starved(cluster)
        ending.callback(starved.close)
        watch = Watch(load)
        ending.callback(watch.close)
        keeper = KeepAlive(load)
        ending.callback(keeper.close)
        for client in clients:
            client.start()
            ending.callback(client.join)
        ending.callback(load.ended.set)
        wait_for(lambda: len(load.calls) > _CALM_CALLS, _SECONDS, "load")
        begun = time.monotonic()
        work()
        over = time.monotonic()
        wait_for(lambda: load.calls[-_CALM_CALLS].begun > over, _SECONDS, "load")
        load.ended.set()
        for client in clients:
            client.join()
        newest = max(load.record.acknowledged)
        watch.await_revision(newest)
        assert load.do("get", _LEASED, "--keys-only").strip() == _LEASED, "the lease was lost"
    faults = load.faults + watch.faults + keeper.faults
    assert not faults, faults
    _compare(cluster, load, watch, newest)
    await_agreement(cluster)
    _judge(load.calls, begun, outage, starved)


def _judge(calls: list[Call], begun: float, outage: float, starved: Starved) -> None:
    """Raises AssertionError if a request failed, or was slow for a reason other than CPU
    starvation.
    """
    usual = {
        client: median(each.seconds for each in calls if each.client == client)
        for client in {call.client for call in calls}
    }
    waits = {
        call: call.seconds - usual[call.client] - starved.between(call.begun, call.seconds)
        for call in calls
    }
    most = _NOTICED + outage
    noticed = [
        call for call in calls if waits[call] > most or (call.error and not call.is_forgiven)
    ]
    report = f"{_report(calls, begun)}\nlongest wait: {max(waits.values()):.3f} s"
    print(report)
    assert not noticed, f"{_report(noticed, begun)}\nof {report}"


def _compare(cluster: Cluster, load: Load, watch: Watch, newest: int) -> None:
    """Checks the events that etcdctl received, and each member's history, against the acknowledged
    writes.
    """
    check(load.record, watch.seen, 1)
    for member in cluster.running:
        with member.channel() as channel:
            told = {
                revision: changes
                for revision, changes in history(channel, 1, newest)
                if any(key.startswith(PREFIX.encode()) for key, _ in changes)
            }
        assert told == watch.seen, f"{member.name} has another history than etcdctl watch has seen"


def _report(calls: list[Call], begun: float) -> str:
    """Formats the failed and the slowest requests."""
    failed = [call for call in calls if call.error]
    slowest = sorted(calls, key=lambda call: -call.seconds)
    slowest = [call for call in slowest if "ctl" not in call.client][:12] + slowest[:4]
    lines = [f"{len(calls)} calls, {len(failed)} failed"]
    for call in failed[:20] + slowest:
        took = f"{call.seconds * 1000:.0f} ms"
        lines.append(f"  at {call.begun - begun:6.2f} s: {call.client} {took} {call.error}")
    return "\n".join(lines)
