"""Runs a private Docker engine for one test."""

import os
import shlex
import subprocess
import time
from pathlib import Path
from typing import Self

from tests.containers.debian_root import ROOT

_START_SECONDS = 30.0


class Engine:
    """A dockerd process, which stops with its containers when the `with` block exits. Requires
    root.
    """

    def __init__(self, folder: Path, *, networks: bool) -> None:
        """Starts the engine. Engines that use the same directory share images and volumes.

        With `networks`, containers can reach each other but nothing outside. Without it, they can
        use only the host network, which a build needs to install packages.
        """
        self.folder = folder
        folder.mkdir(exist_ok=True)
        own = ["--data-root", folder / "data", "--exec-root", folder / "run"]
        own += ["--pidfile", folder / "pid", "--host", f"unix://{folder}/socket"]
        flags = [] if networks else ["--bridge=none", "--iptables=false"]
        command = shlex.join(map(str, ["dockerd", *own, *flags]))
        isolated = ["unshare", "--mount", *(["--net"] if networks else [])]
        lines = ["ip link set lo up" if networks else ":", f"exec {command}"]
        with (folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [*isolated, "sh", "-ec", "\n".join(lines)], stdout=log, stderr=log
            )

    def __enter__(self) -> Self:
        """Waits until the engine responds."""
        deadline = time.monotonic() + _START_SECONDS
        while True:
            try:
                self.docker("version")
                return self
            except RuntimeError:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    self.__exit__()
                    raise RuntimeError((self.folder / "log").read_text()) from None
                time.sleep(0.1)

    def __exit__(self, *_: object) -> None:
        """Stops the containers and the engine."""
        self._process.terminate()
        self._process.wait()

    def docker(self, *arguments: str | Path, shown: bool = False) -> str:
        """Runs `docker` against this engine, and returns its output."""
        return self.run("docker", *arguments, shown=shown)

    def run(self, *command: str | Path, shown: bool = False) -> str:
        """Runs a command in the engine's network namespace, where published ports are on 127.0.0.1.

        Returns the output, or with `echo` prints it instead. Raises RuntimeError if the command
        fails.
        """
        environment = {**os.environ, "DOCKER_HOST": f"unix://{self.folder}/socket"}
        inside = ["nsenter", f"--net=/proc/{self._process.pid}/ns/net", *map(str, command)]
        output = None if shown else subprocess.PIPE
        ended = subprocess.run(
            inside, env=environment, stdout=output, stderr=output, text=True, cwd=ROOT
        )
        said = f"{ended.stdout or ''}{ended.stderr or ''}"
        if ended.returncode:
            raise RuntimeError(f"{shlex.join(inside)}:\n{said}")
        return said
