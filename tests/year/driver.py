"""What the judge needs from the simulator or from real processes, and what both have in common."""

import os
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple, Protocol
from unittest.mock import patch
from urllib.parse import urlsplit

import yaml


class Site:
    """A machine: its name, its home directory and its place in the network."""

    def __init__(self, home: Path, ports):
        self.name = home.name
        self.home = home
        self.directory = home / "rusd"
        self.config_file = self.directory / "rusd.yaml"
        self.pki = self.directory / "pki"
        self.data = self.directory / "data"
        self._place = ("127.0.0.1", *ports)
        self._config = b""

    def __repr__(self):
        return self.name

    @property
    def place(self):
        """The address, client port and peer port in the configuration file, or in the last one."""
        if self.config_file.exists() and (text := self.config_file.read_bytes()) != self._config:
            self._config = text
            config = yaml.load(text, yaml.CSafeLoader)
            client = urlsplit(config["advertise-client-urls"])
            peer = urlsplit(config["initial-advertise-peer-urls"])
            self._place = client.hostname, client.port, peer.port
        return self._place

    @property
    def url(self):
        return f"https://{self.place[0]}:{self.place[1]}"

    @property
    def peer_url(self):
        return f"https://{self.place[0]}:{self.place[2]}"


class Outcome(NamedTuple):
    """How a command has ended. `code` is None if it has crashed."""

    code: int | None
    stdout: str
    stderr: str

    @property
    def ok(self):
        return self.code == 0


class Driver(Protocol):
    """Runs commands and members. Only a simulated one has `isolate`, `set_clock_error` and
    `admits_peer`.
    """

    is_simulated: bool
    directory: Path

    def new_ports(self) -> tuple[int, int]: ...

    def run_command(self, site: Site, words: list[str], crash_step: int | None) -> Outcome:
        """Runs `rusd WORDS` until it exits or has started the member, or up to that step."""

    def start(self, site: Site) -> None:
        """Starts the member from its configuration file."""

    def kill(self, site: Site) -> None: ...

    def is_running(self, site: Site) -> bool: ...

    def complaint(self, site: Site) -> str:
        """Returns what the member says that it waits for, or why it has exited."""

    def call(self, site: Site, method, request, files=None):
        """Calls the member as root, or with a CA file, certificate and key. None on failure."""

    def sleep(self, seconds: float) -> None: ...

    def trace(self, *what: object) -> None: ...


@contextmanager
def reporting_steps(on_step, *clients):
    """Calls `on_step` wherever a crash makes a difference: before a file is replaced or deleted,
    and before and after each `call` of the classes `clients`.
    """

    def reporting(function, *, also_after):
        def step(*arguments, **named):
            on_step()
            result = function(*arguments, **named)
            if also_after:
                on_step()
            return result

        return step

    steps = [(os, name) for name in ("replace", "rename", "unlink", "rmdir")]
    with ExitStack() as stack:
        for owner, name in (*steps, *((each, "call") for each in clients)):
            step = reporting(getattr(owner, name), also_after=owner is not os)
            stack.enter_context(patch.object(owner, name, step))
        yield
