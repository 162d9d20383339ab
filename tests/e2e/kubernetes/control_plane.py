"""Runs the Kubernetes control plane as processes on loopback, backed by a given store."""

import json
import os
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.kubernetes.access import KubeAccess
from tests.e2e.kubernetes.api import KubeObject
from tests.support.certificates import Certificates
from tests.support.members import free_ports, wait_for

TOKEN = "administrator"
EVENT_TTL_S = 30
COMPACTION_INTERVAL_S = 20
_READY_TIMEOUT_S = 120.0
_UNTHROTTLED = ("--kube-api-qps=1000", "--kube-api-burst=1000")
"""Flags that lift the client rate limit, which would cap the scheduler at 50 pods per second."""


@dataclass(eq=False)
class ControlPlaneProcess:
    """One control plane component. Its log is appended to across restarts."""

    command: Sequence[str]
    directory: Path
    process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> Path:
        """The path of the component's log file."""
        return self.directory / f"{Path(self.command[0]).name}.log"

    def start(self) -> None:
        """Starts the process without waiting for it to be ready."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.directory
            )

    def close(self) -> None:
        """Kills the process if it is running."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None


@dataclass(eq=False)
class ControlPlane(KubeAccess):
    """kube-apiserver, kube-controller-manager and kube-scheduler, and access to them."""

    programs: Path
    directory: Path
    certificates: Certificates
    store: Sequence[str]
    """The URLs of the store's members."""
    compaction_interval_s: int = COMPACTION_INTERVAL_S
    components: list[ControlPlaneProcess] = field(default_factory=list)

    def __post_init__(self) -> None:
        """Writes the kubeconfig and token files, and prepares the components."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self.port, controllers, scheduler = free_ports(3)
        kubeconfig = self.directory / "kubeconfig"
        kubeconfig.write_text(json.dumps(self._kubeconfig_content()))
        address = ("127.0.0.1", self.port)
        context = self.certificates.ssl_context()
        super().__init__(self.programs / "kubectl", kubeconfig, address, context, TOKEN)
        (self.directory / "tokens").write_text(f'{TOKEN},administrator,1,"system:masters"\n')
        key = self.certificates["server.key"]
        access = [
            f"--{use}kubeconfig={kubeconfig}" for use in ("", "authentication-", "authorization-")
        ]
        self.components = [
            self._program("kube-apiserver", self.port, *self._apiserver_flags()),
            self._program(
                "kube-controller-manager",
                controllers,
                *access,
                *_UNTHROTTLED,
                "--use-service-account-credentials",
                f"--service-account-private-key-file={key}",
                f"--root-ca-file={self.certificates['ca.crt']}",
            ),
            self._program("kube-scheduler", scheduler, *access, *_UNTHROTTLED),
        ]

    @property
    def apiserver(self) -> ControlPlaneProcess:
        """kube-apiserver, the only component that connects to the store."""
        return self.components[0]

    def start(self) -> None:
        """Starts all components, and waits until the API server is ready."""
        for component in self.components:
            component.start()
            if component is self.apiserver:
                self.wait_ready()

    def wait_ready(self) -> None:
        """Waits until the API server's /readyz succeeds."""
        wait_for(self._ready, _READY_TIMEOUT_S, f"a ready API server ({self.apiserver.log})")

    def restart_apiserver(self) -> None:
        """Kills and restarts the API server. A graceful stop would wait 30 s for its watchers."""
        self.apiserver.close()
        self.apiserver.start()
        self.wait_ready()

    def change_store(self, store: Sequence[str]) -> None:
        """Restarts the API server with other `--etcd-servers`."""
        self.store = store
        changed = self._program("kube-apiserver", self.port, *self._apiserver_flags())
        self.apiserver.command = changed.command
        self.restart_apiserver()

    def restart_exited(self) -> None:
        """Restarts components that exited. Controllers exit when they lose their lease in an
        outage.
        """
        for component in self.components:
            if component.process is not None and component.process.poll() is not None:
                component.start()

    def close(self) -> None:
        """Kills all components."""
        for component in reversed(self.components):
            component.close()

    def _ready(self) -> bool:
        command = self.kubectl_command("get", "--raw=/readyz", "--request-timeout=5s")
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def _program(self, name: str, port: int, *flags: str) -> ControlPlaneProcess:
        own = ("--bind-address=127.0.0.1", f"--secure-port={port}")
        return ControlPlaneProcess([str(self.programs / name), *own, *flags], self.directory)

    def _apiserver_flags(self) -> list[str]:
        certificates = self.certificates
        flags = [
            f"--etcd-servers={','.join(self.store)}",
            f"--etcd-compaction-interval={self.compaction_interval_s}s",
            f"--event-ttl={EVENT_TTL_S}s",
            "--lease-reuse-duration-seconds=5",
            f"--tls-cert-file={certificates['server.crt']}",
            f"--tls-private-key-file={certificates['server.key']}",
            f"--token-auth-file={self.directory / 'tokens'}",
            "--authorization-mode=Node,RBAC",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--advertise-address=192.0.2.1",  # only stored in an object; loopback is rejected
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={certificates['server.key']}",
            f"--service-account-signing-key-file={certificates['server.key']}",
        ]
        if self.store[0].startswith("https:"):
            flags += [
                f"--etcd-cafile={certificates['ca.crt']}",
                f"--etcd-certfile={certificates['client.crt']}",
                f"--etcd-keyfile={certificates['client.key']}",
            ]
        return flags

    def _kubeconfig_content(self) -> KubeObject:
        server = {
            "server": f"https://127.0.0.1:{self.port}",
            "certificate-authority": self.certificates["ca.crt"],
        }
        return {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "lab", "cluster": server}],
            "users": [{"name": "administrator", "user": {"token": TOKEN}}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "administrator"}}],
            "current-context": "lab",
        }


def built_programs() -> Path:
    """Returns the directory of the Kubernetes binaries, building them first if needed.

    The environment variable KUBERNETES_BIN names a directory to use instead.
    """
    if installed := os.environ.get("KUBERNETES_BIN"):
        return Path(installed).resolve()
    script = Path(__file__).with_name("build-control-plane")
    return Path(subprocess.check_output([script], text=True).strip())


def built_etcd() -> tuple[str, ...]:
    """Returns the command that starts etcd 3.7, building it first if needed."""
    script = Path(__file__).parents[2] / "fetch-etcd"
    return (f"{subprocess.check_output([script, '3.7'], text=True).strip()}/etcd",)
