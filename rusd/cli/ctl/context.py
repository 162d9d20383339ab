"""`rusd context`: manages the saved endpoints and credentials of clusters."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from rusd.cli.ctl.base import command, group, reject_arguments
from rusd.cli.ctl.errors import CommandError, bad_arguments_error, unsupported_format_error
from rusd.cli.ctl.flags import TEXT, flag, switch
from rusd.cli.ctl.printers import encode_go_json
from rusd.cli.ctl.session import CommandSession
from rusd.cli.table import TextTable
from rusd.client import contexts
from rusd.client.contexts import Context, ContextError
from rusd.runtime.files import atomic_output_file, exists, is_regular_file
from rusd.runtime.shell import format_command


@contextmanager
def _reporting_errors() -> Iterator[None]:
    try:
        yield
    except ContextError as error:
        raise CommandError(str(error)) from None


def _only_argument(args: tuple[str, ...], what: str) -> str:
    if len(args) != 1 or not args[0]:
        raise bad_arguments_error(f"this command takes one argument: {what}")
    return args[0]


def _check_is_new(name: str) -> None:
    if name in contexts.context_names():
        removal = format_command("rusd context remove", name)
        raise CommandError(f'the context "{name}" exists: choose another name, or run `{removal}`')


def _print_saved(name: str) -> None:
    use = format_command("rusd context use", name)
    click.echo(f'Saved the context "{name}". Pass --context {name}, or run `{use}`.')


@command("list", "")
@_reporting_errors()
def list_contexts(session: CommandSession, args: tuple[str, ...]) -> None:
    """List the contexts, and mark the current one."""
    reject_arguments(args)
    current = contexts.current_context_name()
    saved = [contexts.load_context(name) for name in contexts.context_names()]
    if session.printer.name == "json":
        listed = [{**each._asdict(), "current": each.name == current} for each in saved]
        for each in listed:
            del each["password"]
        click.echo(encode_go_json(listed), nl=False)
    elif session.printer.name in ("simple", "table"):
        rows = [
            (
                "*" * (each.name == current),
                each.name,
                ",".join(each.endpoints),
                each.user,
                each.cert,
            )
            for each in saved
        ]
        table = TextTable(("Current", "Name", "Endpoints", "User", "Certificate"), rows)
        click.echo(table.render_boxed(), nl=False)
    else:
        raise unsupported_format_error(session.printer.name)


@command("use", "NAME", switch("none", "Make no context the current one."))
@_reporting_errors()
def use(_session: CommandSession, args: tuple[str, ...], none: bool) -> None:
    """Choose the context of the commands that name no cluster."""
    if none:
        reject_arguments(args)
    name = "" if none else _only_argument(args, "the context's name")
    contexts.set_current_context(name)
    click.echo(f'The current context is "{name}".' if name else "No context is current.")


@command("add", "NAME")
@_reporting_errors()
def add(session: CommandSession, args: tuple[str, ...]) -> None:
    """Save --endpoints, --cacert, --cert, --key, --user and --password as a context.

    Their ETCDCTL_* variables count too. Without a password, each command prompts for it.
    """
    name = _only_argument(args, "the context's name")
    _check_is_new(name)
    settings = session.settings
    if settings.context and "context" not in settings.on_command_line:
        raise bad_arguments_error("give the cluster's --endpoints, or a --context to copy")
    if settings.auth_jwt_token or settings.insecure_skip_tls_verify:
        raise bad_arguments_error("a context has no token, and always verifies certificates")
    if not settings.insecure_transport:
        raise bad_arguments_error("a context has no --insecure-transport: use https:// endpoints")
    try:
        settings.client_options().check_files()
    except ValueError as error:
        raise bad_arguments_error(str(error)) from None
    settings.check_password_has_user()
    user = settings.user
    password = settings.password
    if not password:
        user, _, password = user.partition(":")
    files = settings.cacert, settings.cert, settings.key
    contexts.save_context(Context(name, settings.endpoints, *files, user, password))
    _print_saved(name)


@command("remove", "NAME")
@_reporting_errors()
def remove(_session: CommandSession, args: tuple[str, ...]) -> None:
    """Delete a context. Its certificate files stay, unless they were imported with it."""
    name = _only_argument(args, "the context's name")
    contexts.remove_context(name)
    click.echo(f'Removed the context "{name}".')


@command("export", "FILE")
@_reporting_errors()
def export(session: CommandSession, args: tuple[str, ...]) -> None:
    """Write a context with its certificates, key and password to FILE, or with "-" to stdout.

    Exports the current context, or the one of --context. If it logs in with root's certificate in a
    cluster from `rusd init`, the cluster issues a new one. `rusd cert list` shows it under the name
    of FILE, and `rusd cert revoke` ends it.
    """
    file = _only_argument(args, 'the file to write, or "-"')
    if not (name := session.settings.context):
        raise bad_arguments_error("choose the context to export with --context")
    # Replacing a link or a device, such as /dev/stdout, would not write to it.
    is_special = os.path.islink(file) or (exists(Path(file)) and not is_regular_file(Path(file)))
    if is_special and file != "-":
        raise bad_arguments_error(f'{file} is not a regular file: use "-" for standard output')
    saved = contexts.load_context(name)
    if file == "-":
        click.echo(_export(session, saved, file), nl=False)
        return
    # The file is opened first, so that a wrong path leaves no certificate of root behind.
    with atomic_output_file(Path(file)) as output:
        output.write(_export(session, saved, Path(file).name).encode())
    click.echo(f'Wrote the context "{name}" to {file}. Keep it secret: it has the credentials.')


def _export(session: CommandSession, saved: Context, holder: str) -> str:
    if contexts.machine_directory(saved) or _logs_in_as_issued_root(saved):
        return _export_with_own_certificate(session, saved, holder)
    return contexts.export_context(saved)


def _logs_in_as_issued_root(saved: Context) -> bool:
    if saved.user or not saved.cert:
        return False
    # Imported here because the other commands do not need the certificate libraries.
    from rusd.pki import state as pki

    content = Path(saved.cert).read_bytes()
    return pki.is_from_init(content) and (
        pki.common_name(pki.decode(content.decode("latin-1")).subject) == pki.ROOT_USER
    )


def _export_with_own_certificate(session: CommandSession, saved: Context, holder: str) -> str:
    """A copy of a key could not be revoked alone. It would also end with the original, which an
    administrator revokes after exporting its replacement.
    """
    # Imported here because the other commands do not need the certificate libraries.
    from rusd.cli.setup.methods import issue
    from rusd.pb.pki_pb2 import IssueRequest
    from rusd.pki.authority import VALIDITY_DAYS, encode_key
    from rusd.pki.state import DAY_S, ROOT_USER

    request = IssueRequest(name=ROOT_USER, holder=holder, lifetime_s=VALIDITY_DAYS * DAY_S)
    key, issued = issue(session, request)
    exported = saved._replace(
        cacert=issued.ca, cert=issued.certificate, key=encode_key(key).decode()
    )
    return contexts.format_context(exported)


@command("import", "FILE", flag("name", TEXT, "", "Name to use instead of the one in the file."))
@_reporting_errors()
def import_(_session: CommandSession, args: tuple[str, ...], name: str) -> None:
    """Save the context that `rusd context export` has written to FILE, or with "-" to stdin."""
    file = _only_argument(args, 'the file to read, or "-"')
    content = sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes()
    exported = contexts.parse_context(content, "the input" if file == "-" else file)
    name = name or exported.name
    _check_is_new(name)
    contexts.import_context(exported._replace(name=name))
    _print_saved(name)


context = group(
    "context",
    "Save the endpoints and credentials of clusters under names.",
    *(list_contexts, use, add, remove, export, import_),
)
