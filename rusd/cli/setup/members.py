"""The command lines of `rusd init`, `invite`, `join`, `leave`, `reset`, `move` and `recover`."""

import errno
import ipaddress
import json
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click

from rusd.cli.ctl.base import command, reject_arguments
from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.flags import TIME_SPEC_HELP, flag
from rusd.cli.ctl.session import CommandSession
from rusd.cli.setup import methods
from rusd.cli.setup.bootstrap import init_machine
from rusd.cli.setup.joining import join_machine
from rusd.cli.setup.machine import Machine, Request
from rusd.client.contexts import ContextError
from rusd.config import ConfigError
from rusd.config.url import parse_url
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.state import PkiError, key_digest
from rusd.pki.token import (
    MAX_TOKEN_CHARACTERS,
    PREFIX,
    Token,
    format_token,
    parse_token,
)
from rusd.runtime.prog_name import program_name
from rusd.runtime.time_format import format_time_span
from rusd.tls.errors import TlsError

_HELP_SETTINGS: Final = {"max_content_width": 100, "help_option_names": ["-h", "--help"]}
_SETTINGS: Final = {"ignore_unknown_options": True, **_HELP_SETTINGS}
_FILES_HELP: Final = """\
As root under systemd, it installs and starts rusd.service, with /etc/rusd/rusd.yaml and the
certificates in /var/lib/rusd-pki. Elsewhere, or with --dir, the member runs in the foreground.

Further server flags, such as --data-dir, go into the configuration file; `rusd --help-all` lists
them. It is safe to repeat the command."""
_MAX_FILE_NAME_CHARACTERS: Final = 100
"""A longer value of --token-file that has a token's prefix is taken for a token."""
_PORT: Final = click.IntRange(1, 65535)
_ADDRESS_HELP: Final = (
    "The IP address or host name at which the other machines and the clients reach this one."
)
_EXISTING_DIRECTORY: Final = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    help="The --dir that `rusd init` or `rusd join` had.",
)


def _parse_host(text: str) -> str:
    try:
        address = ipaddress.ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        if re.fullmatch(r"([A-Za-z0-9_-]{1,63}\.)*(?!\d+$)[A-Za-z0-9_-]{1,63}", text):
            return text.lower()
        raise ValueError(
            "give an IP address or a host name, such as 10.0.0.11, without a scheme or a port"
        ) from None
    if address.is_unspecified:
        raise ValueError("give the address at which other machines reach this one")
    return str(address)


def _machine_options(function: Callable[..., None]) -> Callable[..., None]:
    options: list[tuple[list[str], dict[str, Any]]] = [
        (["--name"], {"metavar": "NAME", "help": "The member's name.  [default: the host name]"}),
        (
            ["--dir", "directory"],
            {
                "type": click.Path(file_okay=False, path_type=Path),
                "help": "Keep all files here, and run in the foreground.  "
                "[default without systemd: ~/.local/state/rusd]",
            },
        ),
        (
            ["--host", "hosts"],
            {
                "type": _parse_host,
                "multiple": True,
                "metavar": "HOST",
                "help": "A further name or address in all members' certificates, such as that of a "
                "load balancer. Repeatable.",
            },
        ),
        (["--client-port"], {"type": _PORT, "metavar": "PORT", "help": "[default: 2379]"}),
        (["--peer-port"], {"type": _PORT, "metavar": "PORT", "help": "[default: 2380]"}),
    ]
    function = click.argument("args", nargs=-1, type=click.UNPROCESSED, metavar="")(function)
    for names, settings in reversed(options):
        function = click.option(*names, **settings)(function)
    return function


@contextmanager
def _reporting_errors() -> Iterator[None]:
    try:
        yield
    except (ConfigError, ContextError, PkiError, TlsError, OSError) as error:
        is_full = isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)
        advice = ". Free some space, and repeat the command" if is_full else ""
        raise CommandError(f"{error}{advice}") from None


@click.command(
    context_settings=_SETTINGS,
    options_metavar="--address ADDRESS [OPTIONS] [SERVER FLAGS]",
    help=f"""Create a secure cluster, with this machine as its first member.

The cluster has mutual TLS, authentication and automatic compaction, and its certificates renew
themselves. To grow it to three members:

\b
    rusd init --address 10.0.0.11
    rusd invite                           # once for each further machine
    rusd join TOKEN --address 10.0.0.12   # on that machine
    rusd status

After the loss of all machines, add --from and --recovery-key-file. For a standby of another
cluster, add --standby-of and the other --standby-* flags, which `rusd join` inherits.

{_FILES_HELP}""",
)
@click.option(
    "--address",
    type=_parse_host,
    metavar="ADDRESS",
    help=_ADDRESS_HELP,
)
@_machine_options
@click.option(
    "--cert-lifetime",
    type=methods.parse_lifetime,
    metavar="DURATION",
    help="The lifetime of the members' certificates, which they renew after half of it.  "
    "[default: 365d]",
)
@click.option(
    "--client-ca",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Also admit the clients of the CAs in this file, such as those of an etcd cluster.",
)
@click.option(
    "--from",
    "backup",
    metavar="BACKUP",
    help="Start with the data of a snapshot of rusd or etcd, or of an archive's URL.",
)
@click.option(
    "--recovery-key-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="With --from, also restore the CAs, so that the clients' files keep working.",
)
@click.option("--at", metavar="TIME", help=f"With an archive, the point: {TIME_SPEC_HELP}.")
@click.option("--timeline", default="", metavar="NAME", help="With an archive, its timeline.")
@click.option(
    "--bump-revision",
    type=click.IntRange(0, 2**60),
    metavar="N",
    help="With --from, add only N to the revision; 0 suits an etcd that has stopped before its "
    "snapshot.  [default: above all that clients have seen]",
)
def init(
    args: tuple[str, ...],
    address: str | None,
    name: str | None,
    directory: Path | None,
    hosts: tuple[str, ...],
    client_port: int | None,
    peer_port: int | None,
    cert_lifetime: int | None,
    client_ca: Path | None,
    backup: str | None,
    recovery_key_file: Path | None,
    at: str | None,
    timeline: str,
    bump_revision: int | None,
) -> None:
    machine = Machine.locate(directory)
    with _reporting_errors():
        flags = machine.parse_flags(args) | ({"name": name} if name else {})
        source = None
        if backup is not None:
            from rusd.cli.setup.restoring import Source

            source = Source(backup, recovery_key_file, at, timeline, bump_revision)
        elif recovery_key_file or at or timeline or bump_revision is not None:
            raise CommandError(
                "--recovery-key-file, --at, --timeline and --bump-revision need --from"
            )
        request = Request(address, client_port, peer_port, hosts, flags)
        client_cas = _read_client_cas(client_ca) if client_ca else b""
        init_machine(machine, request, cert_lifetime, source, client_cas)


def _read_client_cas(path: Path) -> bytes:
    from rusd.maintenance.setting_table import SETTINGS

    try:
        return (
            SETTINGS["client-ca"].normalize(path.read_text("utf-8-sig", "replace") or " ").encode()
        )
    except ValueError as error:
        raise CommandError(f"--client-ca: {path}: {error}") from None


@command(
    "invite",
    "",
    flag("valid-for", methods.LIFETIME, "1h", "How long the token is valid."),
)
def invite(session: CommandSession, args: tuple[str, ...], valid_for: int) -> None:
    """Print a token with which one further machine can join.

    The token works once, and expires after an hour. Until then, keep it as secret as root's
    credentials. `rusd cert list` shows the open tokens, and `rusd cert revoke` withdraws one.
    """
    reject_arguments(args)
    request = pb.IssueRequest(kind=pb.Record.INVITATION, lifetime_s=valid_for)
    key, response = methods.issue(session, request)
    url = parse_url(response.record.holder)
    token = Token(key_digest(pki.decode(response.ca)), url, pki.decode(response.certificate), key)
    click.echo(format_token(token))
    click.echo(
        f"\nThis token is a secret. It works once, within {format_time_span(valid_for)}. "
        f"On the new machine, run:\n\n    {program_name()} join TOKEN --address ADDRESS\n",
        err=True,
    )


@click.command(
    context_settings=_SETTINGS,
    options_metavar="TOKEN [OPTIONS] [SERVER FLAGS]",
    help=f"""Add this machine to a cluster, with a token from `rusd invite`.

Give `-` as TOKEN to read it from standard input, or use --token-file. Other users of this machine
can see a token on the command line until it is used.

New members become voters in pairs, so that the number of voters stays odd. A machine with the
address or the --name of a lost member replaces that member. On a machine that is a member, the
command repairs lost or outdated keys.

{_FILES_HELP}""",
)
@click.option(
    "--address",
    type=_parse_host,
    metavar="ADDRESS",
    help=f"{_ADDRESS_HELP}  [default: the address from which it reaches the cluster]",
)
@click.option("--token-file", type=click.Path(), metavar="FILE", help="Read the token from a file.")
@click.option("--replace", metavar="NAME", help="Take the place of this lost member.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask before the lost member is removed.")
@_machine_options
def join(
    args: tuple[str, ...],
    address: str | None,
    token_file: str | None,
    replace: str | None,
    yes: bool,
    name: str | None,
    directory: Path | None,
    hosts: tuple[str, ...],
    client_port: int | None,
    peer_port: int | None,
) -> None:
    machine = Machine.locate(directory)
    with _reporting_errors():
        token, server_args = _read_token(args, token_file)
        flags = machine.parse_flags(server_args) | ({"name": name} if name else {})
        request = Request(address, client_port, peer_port, hosts, flags)
        join_machine(machine, token, request, replace or "", is_sure=yes)


def _read_token(args: Sequence[str], token_file: str | None) -> tuple[Token, Sequence[str]]:
    """Returns the token, and the remaining arguments. No error repeats a token."""
    word = args[0] if args and (args[0] == "-" or not args[0].startswith("-")) else None
    # The token may also follow server flags.
    word = next((each for each in args if PREFIX in each), word)
    if (word is None) == (token_file is None):
        raise CommandError("give one token: as an argument, as `-` on stdin, or with --token-file")
    if PREFIX in (token_file or "") and len(token_file or "") > _MAX_FILE_NAME_CHARACTERS:
        raise CommandError("--token-file takes a file's name: give the token itself without it")
    text = word or ""
    if word == "-" and sys.stdin.isatty():
        text = click.prompt("Token", hide_input=True, err=True)
    elif token_file is not None or word == "-":
        with click.open_file(token_file or "-", "rb") as file:
            content = file.read(4 * MAX_TOKEN_CHARACTERS)
        # PowerShell writes UTF-16.
        text = content.decode(json.detect_encoding(content), "replace")
    remaining = [each for each in args if each != word]
    if any(PREFIX in each for each in remaining):
        raise CommandError("give only one token")
    return parse_token(text), remaining


@click.command(context_settings=_HELP_SETTINGS)
@_EXISTING_DIRECTORY
def leave(directory: Path | None) -> None:
    """Retire this machine: remove its member from the cluster.

    It hands over the leadership, removes the member, stops it, and disables its unit. It refuses if
    the remaining members would have no quorum. The data and the keys stay until `rusd reset`.
    """
    # This command and the next three are imported late, because they load much of the server.
    from rusd.cli.setup.leaving import leave_cluster

    with _reporting_errors():
        leave_cluster(Machine.locate(directory))


@click.command(context_settings=_HELP_SETTINGS)
@_EXISTING_DIRECTORY
@click.option("--yes", "-y", is_flag=True, help="Do not ask.")
@click.option(
    "--erase-data",
    is_flag=True,
    help="Erase even if this machine is still a member, or may have the only copy of the data.",
)
def reset(directory: Path | None, yes: bool, erase_data: bool) -> None:
    """Erase this machine's member, so that it can be set up again.

    It shows what it erases, and asks: the data, the keys, the configuration, the context and the
    unit. Run `rusd leave` first, unless the whole cluster is to end.
    """
    from rusd.cli.setup.resetting import reset_machine

    with _reporting_errors():
        reset_machine(Machine.locate(directory), is_sure=yes, erases_data=erase_data)


@click.command(context_settings=_HELP_SETTINGS)
@click.option("--address", type=_parse_host, metavar="ADDRESS", help=_ADDRESS_HELP)
@click.option("--client-port", type=_PORT, metavar="PORT", help="[default: unchanged]")
@click.option("--peer-port", type=_PORT, metavar="PORT", help="[default: unchanged]")
@click.option("--listen-client-urls", metavar="URLS", help="Only behind NAT.")
@click.option("--listen-peer-urls", metavar="URLS", help="Only behind NAT.")
@_EXISTING_DIRECTORY
def move(
    address: str | None,
    client_port: int | None,
    peer_port: int | None,
    directory: Path | None,
    **listen_urls: str | None,
) -> None:
    """Give this machine's member another address.

    Run it once the machine has the new address; the old one may be gone. It restarts the member,
    which keeps its data and gets new certificates. Move one machine at a time.
    """
    from rusd.cli.setup.moving import move_machine

    flags = {name.replace("_", "-"): urls for name, urls in listen_urls.items() if urls}
    if not (address or client_port or peer_port):
        raise CommandError("give the new --address, --client-port or --peer-port")
    with _reporting_errors():
        move_machine(Machine.locate(directory), Request(address, client_port, peer_port, (), flags))


@click.command(
    context_settings=_HELP_SETTINGS,
    help="""Recover from a lost quorum, or go back to a backup.

\b
    rusd recover              # continue from the newest data: this machine's, or the archive's
    rusd recover backup.db    # go back to a snapshot, or to a quarantine directory
    rusd recover --at 14:31   # go back to a time

Run it on one machine, whether the members run or not. It shows what is lost, and asks. Every
other machine moves its data to quarantine and rejoins automatically. It is safe to repeat.

The command then starts the member. Without systemd, or with --dir, it becomes the member and keeps
running in the foreground.
""",
)
@click.argument("snapshot", required=False, type=click.Path(exists=True, path_type=Path))
@click.option("--at", metavar="TIME", help=f"Go back to this point: {TIME_SPEC_HELP}.")
@_EXISTING_DIRECTORY
@click.option("--yes", "-y", is_flag=True, help="Do not ask.")
def recover(snapshot: Path | None, at: str | None, directory: Path | None, yes: bool) -> None:
    from rusd.cli.setup.recovering import recover_machine

    if snapshot is not None and at is not None:
        raise CommandError("give a snapshot or --at, but not both")
    with _reporting_errors():
        recover_machine(Machine.locate(directory), snapshot, at, is_sure=yes)
