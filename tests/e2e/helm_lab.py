"""Runs the chart's day-two operations on Kubernetes, under a client that writes and watches.

`make helm-lab` runs all steps in a new cluster (tests/e2e/containers/lab). Inside such a cluster,
`python -m tests.e2e.helm_lab STEP...` runs only some: each step after `install` starts from, and
ends with, a release of three ready members. No step runs a `member` command that changes anything.
"""

import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import pyrage
from cryptography import x509

from cluster.helm.generate import CHART
from rusd.client import Client, ClientError, CompactedError
from rusd.pki.authority import CertificateAuthority, Credential
from tests.support.members import wait_for

_NAMESPACE: Final = "helm-lab"
_RELEASE: Final = "rusd"
_PASSWORD: Final = "lab-password"
_TIMEOUT_S: Final = 400
_WRITE_INTERVAL_S: Final = 0.2
_PREFIX: Final = "ledger/"
_ARCHIVE_URL: Final = "file:///archive/lab"
_SCRATCH: Final = Path(os.environ.get("LAB", ".")) / "helm"

_SMALL_VALUES: Final = {
    "image": {"tag": "local"},
    "resources": {"requests": {"cpu": "20m", "memory": "128Mi"}},  # all pods share one node
}
_ARCHIVE_VALUES: Final = {
    "archive": {"keySecret": "archive-key"},
    "extraVolumes": [{"name": "backups", "persistentVolumeClaim": {"claimName": "archive"}}],
    "extraVolumeMounts": [{"name": "backups", "mountPath": "/archive"}],
}


def run(*command: str | Path, stdin: str | None = None) -> str:
    """Returns a command's output. Raises RuntimeError, with that output, if it fails."""
    result = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=2 * _TIMEOUT_S, check=False
    )
    if result.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}\n{result.stdout}{result.stderr}")
    return result.stdout


def kubectl(*args: str, stdin: str | None = None) -> str:
    return run("kubectl", f"--namespace={_NAMESPACE}", *args, stdin=stdin)


def helm(*args: str | Path, stdin: str | None = None) -> str:
    return run("helm", f"--namespace={_NAMESPACE}", *args, f"--timeout={_TIMEOUT_S}s", stdin=stdin)


def get(resource: str) -> Any:
    return json.loads(kubectl("get", resource, "-o=json"))


def apply(kind: str, name: str, **fields: object) -> None:
    manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
    kubectl("apply", "-f-", stdin=json.dumps(manifest))


def wait_until(description: str, condition: Callable[[], object]) -> None:
    """Polls `condition` until it is true. A failed command counts as false."""
    wait_for(condition, _TIMEOUT_S, description, 2, (RuntimeError, OSError, ClientError))


def install_release(release: str, values: dict[str, Any]) -> None:
    helm("install", release, CHART, "--wait", "-f-", stdin=json.dumps(_SMALL_VALUES | values))


def upgrade(values: str, *options: str, release: str = _RELEASE) -> None:
    helm("upgrade", release, CHART, "--reuse-values", f"--set={values}", *options)


def expect_failed_upgrade(values: str, reason: str) -> None:
    """Checks that the hook fails an upgrade for this reason, and that the pods stay."""
    before = get(f"statefulset/{_RELEASE}")["spec"]
    try:
        upgrade(f"{values},preUpgradeJob.timeout=10s")
    except RuntimeError as error:
        output = str(error)
    else:
        raise AssertionError(f"the upgrade to {values} succeeded")
    assert reason in output, output
    assert get(f"statefulset/{_RELEASE}")["spec"] == before


def remove_release(release: str) -> None:
    helm("uninstall", release)
    kubectl("delete", "pvc,secret", f"-l=app.kubernetes.io/instance={release}")


def members(pod: str = f"{_RELEASE}-0") -> dict[str, tuple[int, bool]]:
    """Returns each member's ID and whether it is a learner, by name, from one pod's own list."""
    text = kubectl("exec", pod, "--", "etcdctl", "member", "list", "--consistency=s", "-w=json")
    listed = json.loads(text)["members"]
    return {
        each.get("name", str(each["ID"])): (each["ID"], each.get("isLearner", False))
        for each in listed
    }


def wait_for_voters(count: int, release: str = _RELEASE) -> None:
    """Waits until exactly the pods are ready and up to date, and are the cluster's members."""

    def is_settled() -> bool:
        statefulset = get(f"statefulset/{release}")
        status = statefulset["status"]
        fields = ("replicas", "availableReplicas", "updatedReplicas")
        if status["observedGeneration"] != statefulset["metadata"]["generation"] or any(
            status.get(each, 0) != count for each in fields
        ):
            return False
        return not count or {
            name: is_learner for name, (_, is_learner) in members(f"{release}-0").items()
        } == {f"{release}-{ordinal}": False for ordinal in range(count)}

    wait_until(f"{count} voters", is_settled)


def delete_volumes(*pods: str) -> None:
    """Deletes pods with their claims, as the chart's guide describes."""
    kubectl("delete", "--wait=false", *(f"pvc/data-{pod}" for pod in pods))
    kubectl("delete", *(f"pod/{pod}" for pod in pods))


def host_of(service: str) -> str:
    """Returns a Service's DNS name, and makes it resolve on the node."""
    name = f"{service}.{_NAMESPACE}.svc.cluster.local"
    hosts = Path("/etc/hosts")
    assert hosts.samefile(_SCRATCH.parent / "hosts"), (
        "this must run inside tests/e2e/containers/lab"
    )
    lines = [line for line in hosts.read_text().splitlines() if not line.endswith(f" {name}")]
    lines.append(f"{get(f'service/{service}')['spec']['clusterIP']} {name}")
    hosts.write_text("\n".join(lines) + "\n")
    return name


def connect() -> Client:
    """Returns a client of the main release, with mutual TLS and the root password."""
    return Client(
        [f"https://{host_of(_RELEASE)}:2379"],
        cacert=str(_SCRATCH / "ca.crt"),
        cert=str(_SCRATCH / "client.crt"),
        key=str(_SCRATCH / "client.key"),
        user="root",
        password=_PASSWORD,
        timeout=5,
    )


def acknowledged_keys() -> set[str]:
    """Returns the keys of all writes that were acknowledged so far, in any run."""
    return set((_SCRATCH / "acknowledged").read_text().split())


class ServiceClients:
    """A writer and a watcher that use the main release's Service until they are stopped."""

    def __init__(self) -> None:
        self.client = connect()
        self.write_times: list[float] = []
        """When each write was acknowledged, in monotonic seconds."""
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._write)]
        self.write_lock = threading.Lock()
        """Held during each write. Holding it pauses the writer."""
        self.start_watcher()
        self._threads[0].start()

    def start_watcher(self) -> None:
        """Starts a watcher at the current revision. Any earlier watcher must have ended."""
        self._start_revision = self.client.get_prefix(_PREFIX).revision + 1
        self._watched: list[tuple[int, bytes]] = []
        self.is_watcher_compacted = False
        self._threads.append(threading.Thread(target=self._watch))
        self._threads[-1].start()

    def _write(self) -> None:
        with (_SCRATCH / "acknowledged").open("a", buffering=1) as ledger:
            while not self._stopped.wait(_WRITE_INTERVAL_S):
                key = f"{_PREFIX}{time.time_ns()}"
                with self.write_lock, suppress(ClientError):
                    self.client.put(key, key)
                    ledger.write(f"{key}\n")
                    self.write_times.append(time.monotonic())

    def _watch(self) -> None:
        with self.client.watch(_PREFIX, prefix=True, start_revision=self._start_revision) as watch:
            try:
                while not self._stopped.is_set():
                    self._watched += [(event.revision, event.key) for event in watch.poll(1)]
            except CompactedError:
                self.is_watcher_compacted = True

    def check(self) -> None:
        """Checks that writes succeed, that no acknowledged one is lost, and that the watcher has
        seen each stored key once, in order.
        """
        count = len(self.write_times)
        wait_until("a write", lambda: len(self.write_times) > count)
        acknowledged = acknowledged_keys()
        stored = sorted((each.mod_revision, each.key) for each in self.client.scan(_PREFIX))
        lost = acknowledged - {key.decode() for _, key in stored}
        assert not lost, f"lost acknowledged writes: {sorted(lost)}"
        expected = [each for each in stored if each[0] >= self._start_revision]
        assert not self.is_watcher_compacted
        wait_until("the watcher", lambda: len(self._watched) >= len(expected))
        assert self._watched[: len(expected)] == expected

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        self.client.close()


def issue_certificates() -> dict[int, int]:
    """Puts new server and peer certificates into their Secrets. Returns the serials by port."""
    authority = CertificateAuthority(Credential.read(_SCRATCH, "ca"))
    domain = f"{_NAMESPACE}.svc.cluster.local"
    hosts = (f"*.{_RELEASE}-headless.{domain}", f"{_RELEASE}.{domain}", "127.0.0.1")
    serials = {}
    for name, port in (("server", 2379), ("peer", 2380)):
        issued = authority.issue(name, hosts)
        issued.write(_SCRATCH, name)
        files = {
            "cert.pem": issued.certificate_pem,
            "key.pem": issued.key_pem,
            "ca.crt": authority.credential.certificate_pem,
        }
        apply("Secret", name, stringData={key: each.decode() for key, each in files.items()})
        serials[port] = issued.certificate.serial_number
    return serials


def install() -> None:
    """Installs one member with TLS, a root password and an archive, in a restricted namespace."""
    _SCRATCH.mkdir()
    (_SCRATCH / "acknowledged").touch()
    kubectl("create", "namespace", _NAMESPACE)
    kubectl("label", "namespace", _NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    authority = CertificateAuthority.create("lab CA")
    authority.credential.write(_SCRATCH, "ca")
    authority.issue("", server=False).write(_SCRATCH, "client")
    issue_certificates()
    key = str(pyrage.x25519.Identity.generate())
    apply("Secret", "archive-key", stringData={"archive.key": key})
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    apply("PersistentVolumeClaim", "archive", spec=claim)
    auth = {
        "rbac": {"rootPassword": _PASSWORD},
        "client": {
            "secureTransport": True,
            "enableAuthentication": True,
            "existingSecret": "server",
        },
        "peer": {"secureTransport": True, "existingSecret": "peer", "allowedCommonName": "peer"},
    }
    archive = {"url": _ARCHIVE_URL, "keySecret": "archive-key"}
    install_release(
        _RELEASE, _ARCHIVE_VALUES | {"replicaCount": 1, "auth": auth, "archive": archive}
    )
    wait_for_voters(1)


def scale_to(replicas: int) -> None:
    upgrade(f"replicaCount={replicas}")
    wait_for_voters(replicas)
    print(f"    {replicas} replicas", flush=True)


def scale(workload: ServiceClients) -> None:
    """Scales 3, 5, 3, 5 on retained volumes, rolls back to 3, and scales to 1 and 3."""
    first_pod = get(f"pod/{_RELEASE}-0")["metadata"]["uid"]
    for replicas in (3, 5, 3, 5):
        scale_to(replicas)
        workload.check()
    helm("rollback", _RELEASE)
    wait_for_voters(3)
    for replicas in (1, 3):
        scale_to(replicas)
        workload.check()
    assert get(f"pod/{_RELEASE}-0")["metadata"]["uid"] == first_pod, "scaling restarted a pod"
    helm("test", _RELEASE)


@contextmanager
def frozen(pod: str) -> Iterator[None]:
    """Stops a pod's member with SIGSTOP, and continues it on exit."""
    container = get(f"pod/{pod}")["status"]["containerStatuses"][0]["containerID"].split("//")[1]
    tasks = (line.split() for line in run("ctr", "-n", "k8s.io", "tasks", "list").splitlines())
    (pid,) = (int(task[1]) for task in tasks if task[0] == container)
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def refuse(_: ServiceClients) -> None:
    """Checks that unsafe upgrades fail, and that `kubectl scale` removes no member."""
    before = members()
    with frozen(f"{_RELEASE}-0"):
        expect_failed_upgrade("replicaCount=1", "cannot scale")
    expect_failed_upgrade("auth.peer.secureTransport=false", "the peer URLs would change")
    kubectl("scale", f"statefulset/{_RELEASE}", "--replicas=2")
    kubectl("wait", "--for=delete", f"pod/{_RELEASE}-2", f"--timeout={_TIMEOUT_S}s")
    assert members() == before
    upgrade("replicaCount=3", "--force-conflicts")
    wait_for_voters(3)
    assert members() == before


def lose_one_volume(_: ServiceClients) -> None:
    """Deletes the first pod and its volume."""
    pod = f"{_RELEASE}-0"
    before = members()[pod]
    delete_volumes(pod)
    # The new member has no name until it has caught up.
    wait_until("a new member ID", lambda: members(f"{_RELEASE}-1").get(pod, before)[0] != before[0])
    wait_for_voters(3)


def scale_to_zero(_: ServiceClients) -> None:
    """Stops all members, fails to start too few of them, and starts all."""
    before = members()
    scale_to(0)
    expect_failed_upgrade("replicaCount=1", "Run 3 replicas until they are ready")
    scale_to(3)
    assert members() == before


def rolling_upgrade(workload: ServiceClients) -> None:
    """Changes the pods, and checks that writes succeed while each of them is down."""
    before = members()
    upgrade(f"podAnnotations.restart=at-{time.time_ns()}")
    for ordinal in (2, 1, 0):
        revision = get(f"statefulset/{_RELEASE}")["status"]["updateRevision"]
        label = r"{.metadata.labels.controller-revision-hash}"
        pod = f"pod/{_RELEASE}-{ordinal}"
        wait_until(pod, lambda: kubectl("get", pod, f"-o=jsonpath={label}") == revision)  # noqa: B023 - called at once
        workload.check()
    wait_for_voters(3)
    assert members() == before


def served_serial(address: str, port: int) -> int:
    context = ssl.create_default_context(cafile=_SCRATCH / "ca.crt")
    context.load_cert_chain(_SCRATCH / "peer.crt", _SCRATCH / "peer.key")
    context.check_hostname = False
    with context.wrap_socket(socket.create_connection((address, port), 10)) as connection:
        return x509.load_der_x509_certificate(connection.getpeercert(True) or b"").serial_number


def renew_certificates(_: ServiceClients) -> None:
    """Replaces the certificates, and waits until every member serves them without a restart."""

    def pods() -> list[tuple[str, str]]:
        statuses = (get(f"pod/{_RELEASE}-{ordinal}")["status"] for ordinal in range(3))
        return [(each["podIP"], each["containerStatuses"][0]["containerID"]) for each in statuses]

    before = pods()
    serials = issue_certificates()
    wait_until(
        "the new certificates",
        lambda: all(
            served_serial(ip, port) == serials[port] for ip, _ in before for port in serials
        ),
    )
    assert pods() == before


def lose_two_volumes(workload: ServiceClients) -> None:
    """Deletes two volumes, checks that the cluster stops and says why, and recovers it."""
    survivor = f"{_RELEASE}-2"
    lost = (f"{_RELEASE}-0", f"{_RELEASE}-1")

    def exec_survivor(*command: str) -> str:
        return kubectl("exec", survivor, "--", *command)

    # One volume is no quorum, so it may lack the last writes. Without any in flight, it has all.
    with workload.write_lock:
        exec_survivor("etcdctl", "get", "linearizable")
        before = members(survivor)
        delete_volumes(*lost)
    wait_until("the survivor's report", lambda: "quorum is lost" in kubectl("logs", survivor))
    for pod in lost:
        wait_until(f"{pod}'s report", lambda: "rusd conflict resolve" in kubectl("logs", pod))  # noqa: B023 - called at once
    wait_until("no ready pod", lambda: not get(f"sts/{_RELEASE}")["status"].get("readyReplicas"))
    writes = len(workload.write_times)
    files = exec_survivor("ls", "/var/lib/rusd/data")
    expect_failed_upgrade("replicaCount=1", "without a quorum")
    assert len(workload.write_times) == writes
    assert exec_survivor("ls", "/var/lib/rusd/data") == files
    print(exec_survivor("rusd", "conflict", "resolve", "--yes"))
    wait_for_voters(3)
    assert members()[survivor] == before[survivor]
    # The recovery may have discarded writes, so it must make the watcher reload.
    wait_until("the watcher's error", lambda: workload.is_watcher_compacted)
    workload.start_watcher()


def stored_keys(pod: str) -> set[str]:
    """Returns the workload's keys, as a pod's member serves them."""
    return set(
        kubectl("exec", pod, "--", "etcdctl", "get", _PREFIX, "--prefix", "--keys-only").split()
    )


def restore(workload: ServiceClients) -> None:
    """Restores the archive into a new release with generated certificates, then loses a volume of
    that release, and adds, replaces and removes a read replica.
    """
    release = "rusd-restored"
    acknowledged = acknowledged_keys()
    revision = workload.client.get_prefix("none").revision
    values = {
        "startFromArchive": {"enabled": True, "url": _ARCHIVE_URL, "at": revision},
        "auth": {
            "rbac": {"rootPassword": _PASSWORD},
            "client": {"secureTransport": True},
            "peer": {"secureTransport": True},
        },
    }
    install_release(release, _ARCHIVE_VALUES | values)
    wait_for_voters(3, release)
    assert acknowledged <= stored_keys(f"{release}-1")

    kubectl("exec", f"{release}-0", "--", "etcdctl", "put", f"{_PREFIX}later", "")
    delete_volumes(f"{release}-1")
    wait_until("the later key", lambda: f"{_PREFIX}later" in stored_keys(f"{release}-1"))
    assert "the cluster is running" in kubectl("logs", f"{release}-1", "-c=restore")
    wait_for_voters(3, release)

    certificate = get(f"secret/{release}-server-tls")["data"]
    upgrade("readReplicas.replicaCount=1", "--wait", release=release)
    assert get(f"secret/{release}-server-tls")["data"] == certificate
    assert acknowledged <= stored_keys(f"{release}-replica-0")
    kubectl("delete", f"pod/{release}-replica-0")
    wait_until("the new replica", lambda: acknowledged <= stored_keys(f"{release}-replica-0"))
    assert len(members(f"{release}-0")) == 4
    helm("test", release)
    upgrade("readReplicas.replicaCount=0", release=release)
    wait_for_voters(3, release)
    remove_release(release)


def restore_snapshot(_: ServiceClients) -> None:
    """Restores a snapshot into a new release, and follows the guide to change its password."""
    release = "rusd-snapshot"
    acknowledged = acknowledged_keys()
    pod = f"{release}-0"
    kubectl("exec", f"{_RELEASE}-0", "--", "etcdctl", "get", "linearizable")
    kubectl("exec", f"{_RELEASE}-0", "--", "etcdctl", "snapshot", "save", "/archive/etcd.db")
    source = {"enabled": True, "existingClaim": "archive", "snapshotFilename": "etcd.db"}
    auth = {"rbac": {"rootPassword": _PASSWORD}}
    install_release(release, {"replicaCount": 1, "startFromSnapshot": source, "auth": auth})
    assert acknowledged <= stored_keys(pod)

    passwd = ("etcdctl", "user", "passwd", "root", "--interactive=false")
    kubectl("exec", "-i", pod, "--", *passwd, stdin="changed\n")
    upgrade("auth.rbac.rootPassword=changed", release=release)
    kubectl("rollout", "restart", f"statefulset/{release}")
    wait_until("the new password", lambda: acknowledged <= stored_keys(pod))
    remove_release(release)


def defaults(_: ServiceClients) -> None:
    """Installs the default values without authentication, turns it on with a generated password,
    and reinstalls the default values on the retained volume.
    """
    release = "rusd-default"
    install_release(release, {"auth": {"rbac": {"create": False}}})
    helm("test", release)
    kubectl("exec", f"{release}-0", "--", "etcdctl", "put", "greeting", "hello")
    upgrade("auth.rbac.create=true", release=release)
    wait_for_voters(3, release)
    password = b64decode(get(f"secret/{release}")["data"]["etcd-root-password"]).decode()
    upgrade("replicaCount=1", release=release)
    wait_for_voters(1, release)
    # Helm 4's own --wait for a deletion fails at random.
    helm("uninstall", release)
    kubectl("wait", "--for=delete", f"pod/{release}-0", f"--timeout={_TIMEOUT_S}s")
    install_release(release, {"replicaCount": 1})
    wait_for_voters(1, release)
    etcdctl = ("etcdctl", f"--endpoints={host_of(release)}:2379", "get", "greeting")
    assert "hello" in run(*etcdctl, f"--user=root:{password}")
    assert subprocess.run(etcdctl, capture_output=True, check=False).returncode
    remove_release(release)


def migrate_from_etcd(_: ServiceClients) -> None:
    """Follows the guide: a standby release copies an etcd with a password, and takes over."""
    release = "rusd-standby"
    user = f"--user=root:{_PASSWORD}"
    urls = ("--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://app:2379")
    security = {
        "runAsUser": 1001,
        "runAsNonRoot": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    container = {
        "name": "etcd",
        "image": "busybox:latest",  # the lab's stand-in, which has real etcd
        "imagePullPolicy": "Never",
        "command": ["etcd", "--data-dir=/tmp/etcd", *urls],
        "securityContext": security,
    }
    apply("Pod", "app", spec={"containers": [container], "enableServiceLinks": False})
    kubectl("label", "pod/app", "app=etcd")
    apply("Service", "app", spec={"selector": {"app": "etcd"}, "ports": [{"port": 2379}]})
    apply("Secret", "app", stringData={"etcd-root-password": _PASSWORD})
    old = ("etcdctl", f"--endpoints={host_of('app')}:2379")
    wait_until("etcd", lambda: run(*old, "put", "copied", "1"))
    for command in (f"user add root:{_PASSWORD}", "user grant-role root root", "auth enable"):
        run(*old, *command.split())

    standby = {
        "enabled": True,
        "endpoints": ["http://app:2379"],
        "forwardWrites": True,
        "passwordSecret": "app",
    }
    install_release(release, {"standby": standby, "auth": {"rbac": {"rootPassword": _PASSWORD}}})
    in_pod = ("exec", f"{release}-0", "--")
    wait_until("the copy", lambda: "following" in kubectl(*in_pod, "rusd", "standby", "status"))
    new = ("etcdctl", f"--endpoints={host_of(release)}:2379", user)
    run(*new, "put", "forwarded", "2")
    assert "forwarded" in run(*old, user, "get", "forwarded")
    print(kubectl(*in_pod, "rusd", "standby", "promote", "--yes"))
    upgrade("standby.enabled=false", release=release)
    wait_for_voters(3, release)
    kubectl("delete", "pod/app", "service/app", "secret/app")
    run(*new, "put", "promoted", "3")
    assert run(*new, "get", "", "--prefix", "--print-value-only").split() == ["1", "2", "3"]
    remove_release(release)


_STEPS: Final = {
    step.__name__: step
    for step in (
        *(scale, refuse, lose_one_volume, scale_to_zero, rolling_upgrade, renew_certificates),
        *(restore, restore_snapshot, lose_two_volumes, defaults, migrate_from_etcd),
    )
}


def main() -> None:
    """Runs the steps that the command line names, or all."""
    names = sys.argv[1:] or ["install", *_STEPS]
    if unknown := set(names) - {"install", *_STEPS}:
        sys.exit(f"no step {', '.join(unknown)}; the steps are install, {', '.join(_STEPS)}")
    # gRPC's default resolver waits for the node's DNS server, which is unreachable. The variable is
    # read when grpcio is imported.
    if os.environ.get("GRPC_DNS_RESOLVER") != "native":
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "GRPC_DNS_RESOLVER": "native"})
    if "install" in names:
        print("install...", flush=True)
        install()
    wait_until("the Service", lambda: connect().get_prefix("none").revision)
    workload = ServiceClients()
    try:
        for name in (each for each in names if each in _STEPS):
            print(f"{name}...", flush=True)
            started = time.monotonic()
            earlier = len(workload.write_times)
            _STEPS[name](workload)
            workload.check()
            times = [started, *workload.write_times[earlier:]]
            gap_s = max(later - former for former, later in pairwise(times))
            print(
                f"{name}: passed in {times[-1] - started:.0f} s; {len(times) - 1} writes, "
                f"at most {gap_s:.1f} s apart",
                flush=True,
            )
        print(f"all steps passed, with {len(workload.write_times)} acknowledged writes")
    except BaseException:
        print(kubectl("get", "pods,pvc"), kubectl("logs", "--prefix", "-l=app.kubernetes.io/name"))
        raise
    finally:
        workload.stop()


if __name__ == "__main__":
    main()
