"""The files that `rusd init` and `rusd join` write on a machine, and the start of its member.

The configuration file is written last. Before it exists, no member has run, and the command starts
over. Once it exists, the command changes no file of the member, and only starts it.
"""

import errno
import fcntl
import ipaddress
import os
import socket
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn, Self

import click
import yaml

from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup import systemd
from rusd.client import contexts
from rusd.config import Config, ConfigError, load
from rusd.config.extensions import select_extensions
from rusd.config.file import read_entries
from rusd.config.flags import FLAGS
from rusd.config.loader import parse_command_line
from rusd.extensions import EXTENSIONS
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.authority import write_file
from rusd.pki.directory import STATE_FILE, PkiDirectory
from rusd.runtime.files import exists, list_directory
from rusd.runtime.prog_name import program_name
from rusd.runtime.shell import format_command
from rusd.storage.datadir import DirectoryInUseError, lock_directory, make_directory
from rusd.tls.config import validate_tls_flags
from rusd.wire.address import join_host_port

_CONFIG_HEADER: Final = """\
# The configuration of a rusd member. The keys are the flags of `rusd --help-all`.
# Restart the member after a change.
"""
_RESERVED_FLAGS: Final = (
    *("config-file", "join", "initial-cluster", "initial-cluster-state", "initial-cluster-token"),
    *("advertise-client-urls", "initial-advertise-peer-urls", "discovery-srv", "discovery-token"),
    *("auto-tls", "peer-auto-tls", "peer-client-cert-file", "force-new-cluster", "tls-max-version"),
    "standby-of",
)
"""The server flags that would conflict with the generated ones, besides those of the PKI."""


@dataclass(frozen=True, slots=True)
class Machine:
    """Where a member's files are. The methods raise CommandError, ConfigError and OSError."""

    config_file: Path
    pki: PkiDirectory
    data_dir: Path
    uses_systemd: bool

    @classmethod
    def locate(cls, directory: Path | None) -> Self:
        """Returns the system's paths for root under systemd, unless `directory` is given."""
        if directory is None and systemd.is_available():
            pki_dir = PkiDirectory(systemd.PKI_DIR)
            return cls(systemd.CONFIG_FILE, pki_dir, systemd.DATA_DIR, uses_systemd=True)
        home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        path = Path(directory or Path(home, "rusd")).absolute()
        return cls(
            path / "rusd.yaml", PkiDirectory(path / "pki"), path / "data", uses_systemd=False
        )

    @property
    def is_set_up(self) -> bool:
        """Whether an earlier command has written all files."""
        return exists(self.config_file)

    def stored_state(self) -> pb.State | None:
        """Returns the CAs that an earlier command has stored, if any. Raises PkiError."""
        return self.pki.load() if exists(self.pki.path / STATE_FILE) else None

    def foreign_files_error(self, path: Path) -> CommandError:
        """Returns the error for files of another cluster."""
        paths = f"{self.config_file}, {self.pki.path} and {self.data_dir}"
        return CommandError(
            f"{path} belongs to another cluster, and nothing was changed. Choose another directory "
            f"with --dir or, if that member is no longer needed, stop it and move away {paths}"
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
        return flags

    def settings(self, address: str, ports: tuple[int, int]) -> dict[str, str]:
        """Returns the flags of a member at `address`, with its client port and its peer port."""
        client_port, peer_port = ports
        try:
            ip = ipaddress.ip_address(address)
            listen = [address] if ip.is_loopback else [address, "127.0.0.1"]
        except ValueError:
            # A member cannot listen on a name, whose address may also change.
            listen = ["0.0.0.0"]
        return {
            "data-dir": str(self.data_dir),
            "advertise-client-urls": _https_url(address, client_port),
            "listen-client-urls": ",".join(_https_url(each, client_port) for each in listen),
            "initial-advertise-peer-urls": _https_url(address, peer_port),
            "listen-peer-urls": _https_url(listen[0], peer_port),
            **self.pki.server_flags(),
            # Only members have certificates of the peer CA, and they could issue one for any
            # address. The check would only reject machines with several addresses.
            "peer-skip-client-san-verification": "true",
            "auto-compaction-retention": "1h",
            **({} if self.uses_systemd else {"log-format": "console"}),
        }

    def check_new(self, settings: Mapping[str, str]) -> None:
        """Fails unless a new member can start with `settings`. Changes nothing."""
        # The list of members in --pki-dir does not exist yet, so --join stands in for it.
        flags = {**settings, "pki-dir": "", "join": settings["advertise-client-urls"]}
        config = load([f"--{name}={value}" for name, value in flags.items()], {})
        config = select_extensions(config._replace(pki_dir=str(self.pki.path)), EXTENSIONS)
        validate_tls_flags(config)
        for directory in map(Path, filter(None, (config.data_dir, config.wal_dir))):
            if any(each.name != "lost+found" for each in list_directory(directory)):
                raise self.foreign_files_error(directory)
        # Safety: these would be the keys of an operator's own PKI.
        if self.stored_state() is None and list_directory(self.pki.path, "*.key"):
            raise self.foreign_files_error(self.pki.path)
        if self.uses_systemd and (foreign := systemd.check(settings)):
            raise self.foreign_files_error(foreign)
        _check_ports(config)

    def check_same(self, flags: Mapping[str, str]) -> dict[str, str]:
        """Returns the stored flags. Fails if they differ from the `flags` of a repeated command."""
        stored, _ = read_entries(str(self.config_file))
        if stored.get("pki-dir") != str(self.pki.path):
            raise self.foreign_files_error(self.config_file)
        if changed := [name for name, value in flags.items() if stored.get(name) != value]:
            raise self.already_set_up_error(changed[0])
        return stored

    def already_set_up_error(self, setting: str) -> CommandError:
        """Returns the error for a repeated command that differs in a setting."""
        return CommandError(
            f"this machine is already set up, with another {setting}, and nothing was changed. To "
            f"change a setting, edit {self.config_file} and restart the member. For a further "
            "member on this machine, choose another directory with --dir"
        )

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Creates the PKI's directory, and excludes other commands, which could each create a CA.

        If the block fails and leaves the directory empty, the new directories are removed again.
        """
        path = self.pki.path
        created = [each for each in (path, *path.parents) if not exists(each)]
        make_directory(path)
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            if not self.is_set_up and not list_directory(path):
                path.chmod(0o700)
            yield
        finally:
            for each in created:
                if not list_directory(each):
                    each.rmdir()
            os.close(descriptor)

    def write_config(self, settings: Mapping[str, str]) -> None:
        """Completes the setup."""
        text = yaml.safe_dump(dict(settings), sort_keys=False, width=sys.maxsize)
        make_directory(self.config_file.parent)
        write_file(self.config_file, (_CONFIG_HEADER + text).encode(), 0o600)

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
        contexts.save_context(context)
        contexts.set_current_context(name)
        instead = f', instead of "{previous}"' if previous not in ("", name) else ""
        click.echo(f'Commands now use the context "{name}"{instead}, which logs in as root.')

    def start(self) -> bool:
        """Starts the member. Returns whether it did, or False if the member was already running.

        In the foreground, the member replaces this process, which also takes a token off its
        command line.
        """
        stored, _ = read_entries(str(self.config_file))
        data_dir = Path(stored.get("data-dir", self.data_dir))
        if self.uses_systemd:
            return systemd.install_and_start(stored)
        try:
            os.close(lock_directory(data_dir))
        except DirectoryInUseError:
            return False
        return _become_member(self.config_file)


def _become_member(config_file: Path) -> NoReturn:
    again = format_command(program_name(), flags={"config-file": str(config_file)})
    click.echo(f"Starting the member. Ctrl-C stops it, and `{again}` starts it again.\n")
    sys.stdout.flush()
    os.execv(sys.executable, systemd.member_command(config_file))


def context_name(state: pb.State) -> str:
    """Returns a name that is the same on all machines of a cluster, and differs from others'."""
    first_ca = pki.decode(state.generations[0].client.certificate)
    return f"rusd-{pki.common_name(first_ca.subject).split()[-1]}"


def _https_url(host: str, port: int) -> str:
    """Returns the URL of a port."""
    return f"https://{join_host_port(host, port)}"


def _check_ports(config: Config) -> None:
    for option, urls in (("client", config.listen_client_urls), ("peer", config.listen_peer_urls)):
        for url in urls:
            if url.is_unix:
                continue
            family = socket.AF_INET6 if ":" in url.host else socket.AF_INET
            try:
                socket.create_server((url.host, url.port), family=family).close()
            except OSError as error:
                if error.errno == errno.EADDRNOTAVAIL:
                    raise ConfigError(
                        f"{url.host} is not an address of this machine; `ip address` lists them. "
                        "Behind NAT, also give --listen-client-urls and --listen-peer-urls"
                    ) from None
                raise ConfigError(
                    f"cannot listen on {join_host_port(url.host, url.port)}: "
                    f"{os.strerror(error.errno or 0)}. Stop the program that has this port, or "
                    f"choose another with --{option}-port"
                ) from None
