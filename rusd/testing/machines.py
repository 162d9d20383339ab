"""A member that `rusd init` has set up, and users with certificates, as in production.

The real commands write all files, each in a process of its own. So a test gets what an operator's
users get, and its own process needs no other environment.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Self, Unpack

from rusd.runtime.files import exists
from rusd.testing.credentials import Credentials
from rusd.testing.forkserver import CONFIG_HOME_NAME, LOG_FILE_NAME
from rusd.testing.member_process import HOST, START_TIMEOUT_S, MemberProcess, ReservedPort
from rusd.testing.processes import ForkedProcess

if TYPE_CHECKING:
    from rusd.client import AsyncClient, Client, ClientOptions


class CommandFailedError(RuntimeError):
    """A `rusd` command has failed. The message includes what it printed."""


def cluster_variables() -> list[str]:
    """Returns the names of this process's variables that choose a cluster or its credentials."""
    return [name for name in os.environ if name == "RUSD_CONTEXT" or name.startswith("ETCDCTL_")]


class User:
    """A user of a `Machine`, who logs in with a certificate.

    Attributes:
        name: The user's name.
        context: The name of the context with the member's endpoint and the user's certificate.
        environment: The variables with which `Client()` and `rusd ctl` use that context.
    """

    def __init__(
        self, name: str, context: str, config_home: Path, url: str, credentials: Credentials
    ) -> None:
        self.name = name
        self.context = context
        self.environment = {"XDG_CONFIG_HOME": str(config_home), "RUSD_CONTEXT": context}
        self._url = url
        self._credentials = credentials

    @property
    def client_options(self) -> "ClientOptions":
        """The paths `cacert`, `cert` and `key`, as keyword arguments for a client."""
        return self._credentials.client_options.copy()

    def client(self, **options: "Unpack[ClientOptions]") -> "Client":
        """Returns a new `rusd.client.Client` of this user. Use it in a `with` statement."""
        return self._credentials.client([self._url], options)

    def async_client(self, **options: "Unpack[ClientOptions]") -> "AsyncClient":
        """Like `client`, but returns an `AsyncClient`. Use it in an `async with` statement."""
        return self._credentials.async_client([self._url], options)


class Machine(MemberProcess):
    """The only member of a cluster from `rusd init`, with mutual TLS and authentication. It runs
    without systemd, and keeps its ports and files across restarts.

    `flags` are the server flags for `rusd init`.
    """

    def __init__(self, directory: Path, flags: Sequence[str] = (), *, fsync: bool = False) -> None:
        """Reserves the ports. The first start runs `rusd init`."""
        self.name = "default"
        self.directory = directory
        self.data_dir = directory / "data"
        self.log_file = directory / LOG_FILE_NAME
        self.config_home = directory / CONFIG_HOME_NAME
        """The value of XDG_CONFIG_HOME with which programs find this machine's contexts."""
        self._flags = ["--log-format=json", *(() if fsync else ("--unsafe-no-fsync",)), *flags]
        self._scheme = "https"
        self._reserved_ports = ReservedPort(), ReservedPort()
        self.port, self.peer_port = (each.number for each in self._reserved_ports)
        self._user_count = 0
        self._root = Credentials.from_files(directory / "pki", "client-ca.crt", "root")

    @property
    def client_urls(self) -> list[str]:
        """The member's client URL as a one-element list, as in `Member` and `Cluster`."""
        return [self.client_url]

    @property
    def client_options(self) -> "ClientOptions":
        """The paths `cacert`, `cert` and `key` with which a client logs in as root."""
        return self._root.client_options.copy()

    def client(self, **options: "Unpack[ClientOptions]") -> "Client":
        """Returns a new `rusd.client.Client` of root. Use it in a `with` statement."""
        return self._root.client(self.client_urls, options)

    def async_client(self, **options: "Unpack[ClientOptions]") -> "AsyncClient":
        """Like `client`, but returns an `AsyncClient`. Use it in an `async with` statement."""
        return self._root.async_client(self.client_urls, options)

    def add_user(self, name: str, *prefixes: str, roles: Sequence[str] = ()) -> User:
        """Issues a certificate with `rusd cert issue`, and saves it in a new context. The user may
        read and write the keys with these `prefixes`, and gets these existing `roles`.

        Repeating it for a user issues another certificate. Raises CommandFailedError.
        """
        self._user_count += 1
        # A context's name allows fewer characters than a user's.
        context = f"user-{self._user_count}"
        directory = self.directory / context
        grants = [*(f"--prefix={x}" for x in prefixes), *(f"--role={x}" for x in roles)]
        self.run("cert", "issue", f"--out={directory}", *grants, "--", name)
        credentials = Credentials.from_files(directory, "rusd-ca.crt", name)
        files = [f"--{option}={path}" for option, path in credentials.client_options.items()]
        self.run("context", "add", context, f"--endpoints={self.client_url}", *files)
        return User(name, context, self.config_home, self.client_url, credentials)

    def run(self, *arguments: str) -> str:
        """Runs a client command of `rusd` as root, such as `run("cert", "revoke", "app")`, and
        returns its output. Raises CommandFailedError.
        """
        # With these variables, the command would reach the developer's own cluster.
        ignored = cluster_variables()
        variables = {name: text for name, text in os.environ.items() if name not in ignored}
        result = subprocess.run(
            [sys.executable, "-P", "-m", "rusd", *arguments],
            env={**variables, "XDG_CONFIG_HOME": str(self.config_home)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=START_TIMEOUT_S,
        )
        if result.returncode:
            raise CommandFailedError(f"rusd {' '.join(arguments)}: {result.stderr.strip()}")
        return result.stdout

    def restart(self) -> Self:
        """Stops the member, and starts it again from its files."""
        if self.is_running:
            self.stop()
        return self.start()

    def close(self) -> None:
        """Kills the process, and releases its ports. The member cannot be started again."""
        super().close()
        for port in self._reserved_ports:
            port.release()

    def _start_process(self) -> ForkedProcess:
        if exists(config_file := self.directory / "rusd.yaml"):
            return ForkedProcess([f"--config-file={config_file}"], self.directory)
        place = f"--address={HOST}", f"--client-port={self.port}", f"--peer-port={self.peer_port}"
        arguments = ["init", f"--dir={self.directory}", f"--name={self.name}", *place, *self._flags]
        return ForkedProcess(arguments, self.directory)
