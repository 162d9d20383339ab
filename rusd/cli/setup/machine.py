"""The files that `rusd init` and `rusd join` write on a machine.

The configuration file is written last. Before it exists, no member has run, and the command starts
over. Once it exists, the machine is set up.
"""

import fcntl
import ipaddress
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self

import yaml

from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup import systemd
from rusd.cli.setup.host import Host
from rusd.cli.setup.supervisor import Supervisor, SystemdSupervisor
from rusd.client import contexts
from rusd.config import Config, load
from rusd.config.extensions import select_extensions
from rusd.config.file import read_entries
from rusd.config.flags import FLAGS
from rusd.config.loader import parse_command_line
from rusd.config.machine import MACHINE_FILE, read_machine, write_machine
from rusd.config.url import parse_url
from rusd.extensions import EXTENSIONS
from rusd.pb import pki_pb2 as pb
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pki import state as pki
from rusd.pki.directory import STATE_FILE, PkiDirectory, SharedTrust
from rusd.runtime.files import atomic_output_file, exists, list_directory
from rusd.runtime.prog_name import program_name
from rusd.runtime.shell import format_command
from rusd.storage.datadir import RECOVERY_DIR, make_directory
from rusd.tls.config import validate_tls_flags
from rusd.wire.address import join_host_port

_CONFIG_HEADER: Final = """\
# The configuration of a rusd member. The keys are the flags of `rusd --help-all`.
# Restart the member after a change. `rusd config` changes the settings that all members share.
"""
_RESERVED_FLAGS: Final = (
    *("config-file", "join", "initial-cluster", "initial-cluster-state", "initial-cluster-token"),
    *("advertise-client-urls", "initial-advertise-peer-urls", "discovery-srv", "discovery-token"),
    *("auto-tls", "peer-auto-tls", "peer-client-cert-file", "force-new-cluster", "tls-max-version"),
)
"""The server flags that would conflict with the generated ones, besides those of the PKI."""


@dataclass(frozen=True, slots=True)
class Place:
    """Where a member is reached."""

    address: str
    client_port: int
    peer_port: int

    @classmethod
    def of(cls, settings: Mapping[str, str]) -> Self:
        """Returns the place of a member with these flags. Raises CommandError."""
        try:
            client, peer = (
                parse_url(settings.get(name, "").split(",")[0])
                for name in ("advertise-client-urls", "initial-advertise-peer-urls")
            )
        except ValueError as error:
            raise CommandError(
                f"the configuration has an invalid advertised URL: {error}"
            ) from None
        return cls(peer.host, client.port, peer.port)

    def flags(self) -> dict[str, str]:
        """Returns the flags with which a member listens here, and says so."""
        try:
            ip = ipaddress.ip_address(self.address)
            listen = [self.address] if ip.is_loopback else [self.address, "127.0.0.1"]
        except ValueError:
            # A member cannot listen on a name, whose address may also change. RFC 6761 reserves
            # "localhost" and the names below it for this machine.
            is_local = self.address.rpartition(".")[2] == "localhost"
            listen = ["localhost" if is_local else "0.0.0.0"]
        return {
            "advertise-client-urls": _https_url(self.address, self.client_port),
            "listen-client-urls": ",".join(_https_url(each, self.client_port) for each in listen),
            "initial-advertise-peer-urls": _https_url(self.address, self.peer_port),
            "listen-peer-urls": _https_url(listen[0], self.peer_port),
        }


@dataclass(frozen=True, slots=True)
class Request:
    """What the command line of `init`, `join` or `move` asks for. None keeps or chooses a value."""

    address: str | None = None
    client_port: int | None = None
    peer_port: int | None = None
    hosts: Sequence[str] = ()
    flags: Mapping[str, str] = field(default_factory=dict)
    """The result of `Machine.parse_flags`, with the member's name."""

    def place(self, default: Place) -> Place:
        """Returns the requested place, with what is missing from `default`."""
        place = Place(
            self.address or default.address,
            self.client_port or default.client_port,
            self.peer_port or default.peer_port,
        )
        if place.client_port == place.peer_port:
            raise CommandError(
                f"--client-port and --peer-port would both be {place.peer_port}, and nothing was "
                "changed. Choose two different ports"
            )
        return place


@dataclass(frozen=True, slots=True)
class Machine:
    """Where a member's files are. The methods raise CommandError, ConfigError, ContextError,
    PkiError, TlsError and OSError.
    """

    config_file: Path
    pki: PkiDirectory
    data_dir: Path
    """The data directory, unless the configuration names another."""
    supervisor: Supervisor
    host: Host = field(default_factory=Host)
    dir_flag: str = ""
    """The --dir by which a command finds this machine; empty if it needs none."""

    @classmethod
    def locate(cls, directory: Path | None) -> Self:
        """Returns the system's paths for root under systemd, unless `directory` is given."""
        if directory is None and systemd.is_available():
            supervisor = SystemdSupervisor(systemd.CONFIG_FILE, systemd.PKI_DIR)
            return cls(
                systemd.CONFIG_FILE, PkiDirectory(systemd.PKI_DIR), systemd.DATA_DIR, supervisor
            )
        home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        path = Path(directory or Path(home, "rusd")).absolute()
        return cls(
            path / "rusd.yaml",
            PkiDirectory(path / "pki"),
            path / "data",
            Supervisor(path / "rusd.yaml", path / "pki"),
            dir_flag=str(path) if directory else "",
        )

    @property
    def is_set_up(self) -> bool:
        """Whether an earlier command has written all files."""
        return exists(self.config_file)

    def suggest(self, command: str, **flags: str | bool) -> str:
        """Returns a command for this machine, in backticks."""
        all_flags = {name.replace("_", "-"): value for name, value in flags.items()}
        all_flags["dir"] = self.dir_flag or False
        return f"`{format_command(f'{program_name()} {command}', flags=all_flags)}`"

    def record(self) -> MachineRecord:
        """Returns the machine's state, and what it knows of its cluster."""
        return read_machine(self.pki.path, is_set_up=self.is_set_up)

    def write_record(self, record: MachineRecord) -> None:
        """Stores the machine's state. The member must not run."""
        self.host.before_change(self.pki.path / MACHINE_FILE)
        write_machine(self.pki.path, record)

    def stored_state(self) -> pb.State | None:
        """Returns the CAs that an earlier command has stored, if any."""
        return self.pki.load() if exists(self.pki.path / STATE_FILE) else None

    def write_certificates(
        self, state: pb.State, name: str, hosts: Sequence[str], shared: SharedTrust | None = None
    ) -> None:
        """Stores the CAs, and issues the certificates of the member `name`."""
        self.host.before_change(self.pki.path / STATE_FILE)
        self.pki.save(state)
        self.host.before_change(self.pki.path)
        self.pki.refresh(state, name, hosts, shared)

    def stored_settings(self) -> dict[str, str]:
        """Returns the flags in the configuration file. Fails unless `init` or `join` wrote it."""
        if not self.is_set_up:
            raise CommandError(
                f"this machine is not set up: there is no {self.config_file}. Give the --dir that "
                "`rusd init` or `rusd join` had, or run this command as the same user"
            )
        stored, _ = read_entries(str(self.config_file))
        if os.path.realpath(stored.get("pki-dir", "")) != os.path.realpath(self.pki.path):
            raise CommandError(
                f"{self.config_file} is not from `rusd init` or `rusd join`, because its pki-dir "
                f"is not {self.pki.path}. Nothing was changed: choose another directory with --dir"
            )
        return {"data-dir": str(self.data_dir), **stored}

    def load_config(self) -> Config:
        """Returns the stored configuration, parsed."""
        return load([f"--config-file={self.config_file}"], {})

    def foreign_files_error(self, path: Path) -> CommandError:
        """Returns the error for files that neither `init` nor `join` has written."""
        return CommandError(
            f"{path} belongs to another cluster, and nothing was changed. Choose another directory "
            "with --dir or, if that member is no longer needed, stop it and move that away"
        )

    def parse_flags(self, args: Sequence[str]) -> dict[str, str]:
        """Returns the further server flags of a command line, with absolute paths."""
        flags = parse_command_line(args)
        for name, value in flags.items():
            if name in (*_RESERVED_FLAGS, *self.pki.server_flags()) or name not in FLAGS:
                raise CommandError(
                    f"--{name} cannot be used here, because this command chooses the addresses, "
                    "the members and the certificates. To choose them, run `rusd` with flags"
                )
            if value and name.endswith(("-file", "-dir", "-cert", "-key", "-cacert")):
                flags[name] = os.path.abspath(value)
                # The member would not start, and a repeated command cannot correct the flag.
                # The error omits the value, which may be a secret in place of its file.
                if not (self.is_set_up or name.endswith("-dir") or exists(Path(value))):
                    raise CommandError(f"--{name} names no existing file, and nothing was changed")
        return flags

    def settings(self, place: Place) -> dict[str, str]:
        """Returns the flags of a new member."""
        return {
            "data-dir": str(self.data_dir),
            **place.flags(),
            **self.pki.server_flags(),
            # Only members have certificates of the peer CA, and they could issue one for any
            # address. The check would only reject machines with several addresses.
            "peer-skip-client-san-verification": "true",
            **({"log-format": "console"} if self.supervisor.is_foreground else {}),
        }

    def check_settings(self, settings: Mapping[str, str]) -> Config:
        """Fails unless `settings` are valid for this machine. Returns them, parsed."""
        config = load([f"--{name}={value}" for name, value in settings.items()], {})
        config = select_extensions(config, EXTENSIONS)
        validate_tls_flags(config)
        if foreign := self.supervisor.check(settings):
            raise self.foreign_files_error(foreign)
        return config

    def check_new(self, settings: Mapping[str, str], *, may_have_data: bool = False) -> Config:
        """Like `check_settings`, for a new member, which needs its ports, and empty directories
        unless an interrupted restore `may_have_data` there.
        """
        config = self.check_settings(settings)
        for directory in map(Path, filter(None, (config.data_dir, config.wal_dir))):
            names = {each.name for each in list_directory(directory)}
            if names - {"lost+found", RECOVERY_DIR} and not may_have_data:
                raise self.foreign_files_error(directory)
        # Safety: these would be the keys of an operator's own PKI.
        if not exists(self.pki.path / STATE_FILE) and list_directory(self.pki.path, "*.key"):
            raise self.foreign_files_error(self.pki.path)
        self.host.check_ports(config.listen_client_urls, config.listen_peer_urls)
        return config

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Creates the PKI's directory, and excludes other commands, which could each create a CA.

        If the block leaves the directory empty, the new directories are removed again.
        """
        path = self.pki.path
        created = [each for each in (path, *path.parents) if not exists(each)]
        make_directory(path)
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            if not list_directory(path):
                path.chmod(0o700)
            yield
        finally:
            for each in created:
                if exists(each) and not list_directory(each):
                    each.rmdir()
            os.close(descriptor)

    def write_config(self, settings: Mapping[str, str]) -> None:
        """Completes the setup."""
        text = yaml.safe_dump(dict(settings), sort_keys=False, width=sys.maxsize)
        self.write_config_text((_CONFIG_HEADER + text).encode())

    def write_config_text(self, content: bytes) -> None:
        """Replaces the configuration file. It keeps its owner, so that the member can read it."""
        self.host.before_change(self.config_file)
        make_directory(self.config_file.parent)
        old = self.config_file.stat() if self.is_set_up else None
        mode = 0o600 if old is None else old.st_mode & 0o777
        with atomic_output_file(self.config_file, mode=mode) as file:
            if old is not None and os.geteuid() == 0:
                os.fchown(file.fileno(), old.st_uid, old.st_gid)
            file.write(content)

    def write_context(self, state: pb.State, endpoints: Sequence[str]) -> None:
        """Stores a context in which commands run as root, and makes it the current one."""
        name = context_name(state)
        previous = contexts.current_context_name()
        context = contexts.Context(name, tuple(endpoints), *self.pki.root_credentials())
        # With several members on one machine, the first one's credentials stay in use. Those
        # of an imported context do not, because no member renews them.
        if name in contexts.context_names():
            earlier = contexts.load_context(name)
            if earlier.key and exists(Path(earlier.key).parent / STATE_FILE):
                context = earlier._replace(endpoints=context.endpoints)
        self.host.before_change(contexts.context_path(name))
        contexts.save_context(context)
        contexts.set_current_context(name)
        instead = f', instead of "{previous}"' if previous not in ("", name) else ""
        self.host.echo(f'Commands now use the context "{name}"{instead}, which logs in as root.')


def find_data_dir() -> str:
    """Returns the data directory of the machine that a command finds without --dir, or else that
    of the systemd unit, whose user is not root. Raises ConfigError and OSError.
    """
    machine = Machine.locate(None)
    for file, default in (
        (machine.config_file, machine.data_dir),
        (systemd.CONFIG_FILE, systemd.DATA_DIR),
    ):
        if exists(file):
            return read_entries(str(file))[0].get("data-dir") or str(default)
    return str(systemd.DATA_DIR)


def context_name(state: pb.State) -> str:
    """Returns a name that is the same on all machines of a cluster, and differs from others'."""
    first_ca = pki.decode(state.generations[0].client.certificate)
    return f"rusd-{pki.common_name(first_ca.subject).split()[-1]}"


def _https_url(host: str, port: int) -> str:
    """Returns the URL of a port."""
    return f"https://{join_host_port(host, port)}"
