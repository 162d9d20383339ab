"""Machines on which tests run `rusd init`, `rusd join` and the other commands, as a user does."""

import os
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from rusd.client import Client
from tests.support.members import free_ports, rusd_command, wait_for
from tests.support.programs import run_command

TIMEOUT_S = 90.0
_READY = b"ready to serve client requests"


class Machine:
    """A directory that stands for a machine, with its own home directory.

    With `prefix`, its commands run in a network namespace, and use the default ports.
    """

    def __init__(self, home: Path, address: str = "127.0.0.1", prefix: Sequence[str] = ()) -> None:
        home.mkdir()
        self.home = home
        self.pki = home / "rusd" / "pki"
        self.log = home / "log"
        self.command = rusd_command()
        self._prefix = prefix
        self._process: subprocess.Popen[bytes] | None = None
        self._environment = {
            **{x: y for x, y in os.environ.items() if not x.startswith(("ETCD", "RUSD_C", "XDG"))},
            "HOME": str(home),
            "ETCDCTL_COMMAND_TIMEOUT": "1m",
        }
        client_port, peer_port = (2379, 2380) if prefix else free_ports(2)
        self.url = f"https://{address}:{client_port}"
        self.peer_url = f"https://{address}:{peer_port}"
        # With --dir, no command installs a systemd unit on the machine that runs the tests.
        self.directory = home / "rusd"
        self.options = ["--address", address, "--dir", str(self.directory)]
        if not prefix:
            self.options += [f"--client-port={client_port}", f"--peer-port={peer_port}"]

    def run(self, *command: str | Path, code: int = 0, **options: Any) -> str:
        """Runs a program, and returns its stdout, or its stderr if it is to fail."""
        result = run_command(
            *self._prefix, *command, code=code, env=self._environment, cwd=self.home, **options
        )
        return result.stderr if code else result.stdout

    def rusd(self, *arguments: str | Path, code: int = 0, **options: Any) -> str:
        return self.run(*self.command, *arguments, code=code, **options)

    def local(self, command: str, *arguments: str, code: int = 0) -> str:
        """Runs `leave`, `reset` or `move` on this machine, without a terminal."""
        return self.rusd(command, f"--dir={self.directory}", *arguments, code=code, input="")

    def doctor(self, *arguments: str | Path) -> str:
        """Returns the report of `rusd doctor`, whatever its exit code."""
        return self.run("sh", "-c", '"$@"; true', "sh", *self.command, "doctor", *arguments)

    def invite(self, *arguments: str) -> str:
        return self.rusd("invite", *arguments).strip()

    def start(self, *arguments: str, until: bytes = _READY) -> None:
        """Runs a command that becomes a member, and waits for `until` in its log."""
        with self.log.open("ab") as log:
            offset = log.tell()
            process = self._process = subprocess.Popen(
                [*self._prefix, *self.command, *arguments],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment,
            )  # fmt: skip

        def is_ready() -> bool:
            output = self.log.read_bytes()[offset:]
            assert process.poll() is None, output.decode()[-3000:]
            return until in output

        wait_for(is_ready, TIMEOUT_S, f"a ready member in {self.home}")

    def init(self, *arguments: str) -> None:
        self.start("init", *self.options, *arguments)

    def join(self, token: str, *arguments: str) -> None:
        self.token = token
        self.start("join", token, *self.options, *arguments)

    def restart(self, until: bytes = _READY) -> None:
        self.start("--config-file", str(self.home / "rusd" / "rusd.yaml"), until=until)

    def use_source(self, directory: Path | None) -> None:
        """Takes the package `rusd` from a directory from now on; with None, the one under test."""
        inherited = os.environ.get("PYTHONPATH", "")
        self._environment["PYTHONPATH"] = inherited if directory is None else str(directory)

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def stop(self) -> None:
        assert self._process is not None
        self._process.terminate()
        self.wait_for_exit()

    def wait_for_exit(self) -> int:
        assert self._process is not None
        return self._process.wait(TIMEOUT_S)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def client(self, *others: "Machine") -> Client:
        """Returns a client that logs in with this machine's certificate of root."""
        files = (self.pki / name for name in ("client-ca.crt", "root.crt", "root.key"))
        options = dict(zip(("cacert", "cert", "key"), files, strict=True))
        return Client([each.url for each in (self, *others)], timeout=TIMEOUT_S, **options)

    def wait_for_voters(self, *machines: "Machine") -> None:
        """Waits until the members are exactly those of `machines`, and all are started voters."""

        def is_done() -> bool:
            rows = [line.split(", ") for line in self.rusd("ctl", "member", "list").splitlines()]
            return sorted(row[4:] for row in rows) == sorted([x.url, "false"] for x in machines)

        wait_for(is_done, TIMEOUT_S, "the voters", 0.2)


@contextmanager
def machines(directory: Path, count: int, *, isolated: bool = False) -> Iterator[list[Machine]]:
    """Yields machines. If `isolated`, each has a network namespace, at 10.0.0.11 and so on."""
    with ExitStack() as stack:

        def new_namespace() -> tuple[str, tuple[str, ...]]:
            command = ("unshare", "--net", "sh", "-c", "ip link set lo up && echo && exec cat")
            holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            assert stack.enter_context(holder).stdout.readline()
            return str(holder.pid), ("nsenter", f"--net=/proc/{holder.pid}/ns/net", "--")

        if isolated:
            _, on_switch = new_namespace()
            run_command(*on_switch, "ip", "link", "add", "switch", "up", "type", "bridge")
        created = []
        for number in range(1, count + 1):
            address, prefix = "127.0.0.1", ()
            if isolated:
                pid, prefix = new_namespace()
                address = f"10.0.0.1{number}"
                link = f"m{number} up master switch type veth peer name eth0 netns {pid}"
                run_command(*on_switch, "ip", "link", "add", "name", *link.split())
                run_command(*prefix, "ip", "address", "add", f"{address}/24", "dev", "eth0")
                run_command(*prefix, "ip", "link", "set", "eth0", "up")
            created.append(Machine(directory / f"m{number}", address, prefix))
            stack.callback(created[-1].kill)
        yield created


def login(issuer: Machine, user: str, server: Machine, ca: Path | None = None) -> list[str]:
    """Returns the flags for `server` with the files that `issuer` has written for a user."""
    files = f"--cert={issuer.home}/{user}.crt", f"--key={issuer.home}/{user}.key"
    return [f"--endpoints={server.url}", f"--cacert={ca or issuer.home / 'rusd-ca.crt'}", *files]


def admits(issuer: Machine, user: str, server: Machine, ca: Path | None = None) -> bool:
    """Returns False only if the server closes the connection without a response."""
    context = ssl.create_default_context(cafile=ca or issuer.home / "rusd-ca.crt")
    context.load_cert_chain(issuer.home / f"{user}.crt", issuer.home / f"{user}.key")
    address = server.url.removeprefix("https://")
    with closing(HTTPSConnection(address, context=context, timeout=TIMEOUT_S)) as connection:
        connection.connect()
        try:
            connection.request("GET", "/livez")
            connection.getresponse()
        except (ssl.SSLError, ConnectionError):
            return False
    return "greeting" in issuer.rusd("ctl", *login(issuer, user, server, ca), "get", "greeting")
