"""Runs a private Docker engine for one test."""

import json
import os
import shlex
import subprocess
import threading
import time
from pathlib import Path
from typing import Self

from tests.e2e.containers.debian_root import ROOT

_START_TIMEOUT_S = 30.0
_READ_ONLY_KERNEL = ROOT / "tests" / "e2e" / "containers" / "read-only-kernel"


class DockerEngine:
    """A dockerd process, which stops with its containers when the `with` block exits. Requires
    root.
    """

    def __init__(self, directory: Path, *, networks: bool) -> None:
        """Starts the engine. Engines that use the same directory share images and volumes.

        With `networks`, containers can reach each other but nothing outside. Without it, they can
        use only the host network, which a build needs to install packages. The former also selects
        the containerd image store, the default since Docker 29.
        """
        self.directory = directory
        directory.mkdir(exist_ok=True)
        private_paths = ["--data-root", directory / "data", "--exec-root", directory / "run"]
        private_paths += ["--pidfile", directory / "pid", "--host", f"unix://{directory}/socket"]
        flags = [] if networks else ["--bridge=none", "--iptables=false", "--ip-forward=false"]
        settings = directory / "daemon.json"
        settings.write_text(json.dumps({"features": {"containerd-snapshotter": networks}}))
        flags.append(f"--config-file={settings}")
        command = shlex.join(map(str, ["dockerd", *private_paths, *flags]))
        isolated: list[str | Path] = [_READ_ONLY_KERNEL]
        if networks:
            isolated = ["unshare", "--net", _READ_ONLY_KERNEL, "--writable-net"]
        lines = ["ip link set lo up" if networks else ":", f"exec {command}"]
        self._command = [*isolated, "sh", "-ec", "\n".join(lines)]
        self._restart_lock = threading.RLock()
        self._process = self._launch()

    def _launch(self) -> subprocess.Popen[bytes]:
        with (self.directory / "log").open("ab") as log:
            return subprocess.Popen(self._command, stdout=log, stderr=log)

    def restart(self) -> None:
        """Stops the containers and the engine as a reboot does, and starts the engine again."""
        self.__exit__()
        with self._restart_lock:  # a new process is in the host's network namespace at first
            self._process = self._launch()
            self.__enter__()

    def __enter__(self) -> Self:
        """Waits until the engine responds."""
        deadline = time.monotonic() + _START_TIMEOUT_S
        while True:
            try:
                self.docker("version")
                return self
            except RuntimeError:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    self.__exit__()
                    raise RuntimeError((self.directory / "log").read_text()) from None
                time.sleep(0.1)

    def __exit__(self, *_: object) -> None:
        """Stops the containers and the engine."""
        self._process.terminate()
        self._process.wait()

    def docker(self, *arguments: str | Path, echo: bool = False) -> str:
        """Runs `docker` against this engine, and returns its output."""
        return self.run("docker", *arguments, echo=echo)

    def run(self, *command: str | Path, echo: bool = False) -> str:
        """Runs a command in the engine's network namespace, where published ports are on 127.0.0.1.

        Returns the output, or with `echo` prints it instead. Raises RuntimeError if the command
        fails.
        """
        environment = {**os.environ, "DOCKER_HOST": f"unix://{self.directory}/socket"}
        with self._restart_lock:
            inside = ["nsenter", f"--net=/proc/{self._process.pid}/ns/net", *map(str, command)]
        output = None if echo else subprocess.PIPE
        result = subprocess.run(
            inside, env=environment, stdout=output, stderr=output, text=True, cwd=ROOT
        )
        text = f"{result.stdout or ''}{result.stderr or ''}"
        if result.returncode:
            raise RuntimeError(f"{shlex.join(inside)}:\n{text}")
        return text
