"""Runs the Kubernetes control plane as processes on loopback, backed by a given store."""

import json
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.certificates import Certificates
from tests.kubernetes.access import Access
from tests.kubernetes.api import Object
from tests.members import free_ports, wait_for

TOKEN = "administrator"
EVENT_SECONDS = 30
COMPACTION_SECONDS = 20
_READY_SECONDS = 120.0
_UNTHROTTLED = ("--kube-api-qps=1000", "--kube-api-burst=1000")
"""Flags that lift the client rate limit, which would cap the scheduler at 50 pods per second."""


@dataclass(eq=False)
class Program:
    """One control plane component. Its log is appended to across restarts."""

    command: Sequence[str]
    folder: Path
    process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> Path:
        """The path of the component's log file."""
        return self.folder / f"{Path(self.command[0]).name}.log"

    def start(self) -> None:
        """Starts the process without waiting for it to be ready."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.folder
            )

    def close(self) -> None:
        """Kills the process if it is running."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None


@dataclass(eq=False)
class ControlPlane(Access):
    """kube-apiserver, kube-controller-manager and kube-scheduler, and access to them."""

    programs: Path
    folder: Path
    certificates: Certificates
    store: Sequence[str]
    """The URLs of the store's members."""
    parts: list[Program] = field(default_factory=list)

    def __post_init__(self) -> None:
        """Writes the kubeconfig and token files, and prepares the components."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self.port, controllers, scheduler = free_ports(3)
        kubeconfig = self.folder / "kubeconfig"
        kubeconfig.write_text(json.dumps(self._settings()))
        address, context = ("127.0.0.1", self.port), self.certificates.context()
        super().__init__(self.programs / "kubectl", kubeconfig, address, context, TOKEN)
        (self.folder / "tokens").write_text(f'{TOKEN},administrator,1,"system:masters"\n')
        key = self.certificates["server.key"]
        access = [
            f"--{use}kubeconfig={kubeconfig}" for use in ("", "authentication-", "authorization-")
        ]
        self.parts = [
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
    def apiserver(self) -> Program:
        """kube-apiserver, the only component that connects to the store."""
        return self.parts[0]

    def start(self) -> None:
        """Starts all components, and waits until the API server is ready."""
        for part in self.parts:
            part.start()
            if part is self.apiserver:
                self.wait_ready()

    def wait_ready(self) -> None:
        """Waits until the API server's /readyz succeeds."""
        wait_for(self._ready, _READY_SECONDS, f"a ready API server ({self.apiserver.log})")

    def restart_apiserver(self) -> None:
        """Kills and restarts the API server. A graceful stop would wait 30 s for its watchers."""
        self.apiserver.close()
        self.apiserver.start()
        self.wait_ready()

    def revive(self) -> None:
        """Restarts components that exited. Controllers exit when they lose their lease in an
        outage.
        """
        for part in self.parts:
            if part.process is not None and part.process.poll() is not None:
                part.start()

    def close(self) -> None:
        """Kills all components."""
        for part in reversed(self.parts):
            part.close()

    def _ready(self) -> bool:
        command = self.kubectl_command("get", "--raw=/readyz", "--request-timeout=5s")
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def _program(self, name: str, port: int, *flags: str) -> Program:
        own = ("--bind-address=127.0.0.1", f"--secure-port={port}")
        return Program([str(self.programs / name), *own, *flags], self.folder)

    def _apiserver_flags(self) -> list[str]:
        certificates = self.certificates
        flags = [
            f"--etcd-servers={','.join(self.store)}",
            f"--etcd-compaction-interval={COMPACTION_SECONDS}s",
            f"--event-ttl={EVENT_SECONDS}s",
            "--lease-reuse-duration-seconds=5",
            f"--tls-cert-file={certificates['server.crt']}",
            f"--tls-private-key-file={certificates['server.key']}",
            f"--token-auth-file={self.folder / 'tokens'}",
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

    def _settings(self) -> Object:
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
    """Returns the directory of the Kubernetes binaries, building them first if needed."""
    script = Path(__file__).with_name("build-control-plane")
    return Path(subprocess.check_output([script], text=True).strip())
