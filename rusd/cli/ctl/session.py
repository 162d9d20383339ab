"""The state of one command: its global flags, its printer, and a client that connects on
first use.
"""

import os
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Self, TypeVar

import click

from rusd.cli.ctl.context_members import follow_members
from rusd.cli.ctl.errors import CommandError, CtlRequestError, ExitCode, bad_arguments_error
from rusd.cli.ctl.global_flags import (
    FOREVER_S,
    GLOBAL_FLAGS,
    GlobalFlags,
    env_variable_name,
)
from rusd.cli.ctl.printers import Printer, make_printer
from rusd.cli.process import die_of
from rusd.client.contexts import ContextError, is_retired, load_context, machine_directory
from rusd.client.methods import Method, Request, Response
from rusd.client.options import check_scheme
from rusd.config.go_literals import format_bool, format_duration
from rusd.runtime.shell import ShellValue, format_command

if TYPE_CHECKING:
    from rusd.cli.ctl.adapter import CtlClient

T = TypeVar("T")


class CommandSession:
    """Gives a command its global flags, printer and client, and closes the client on exit."""

    def __init__(self, settings: GlobalFlags, *, waits: bool = False) -> None:
        """With `waits`, `call` has no timeout unless --command-timeout is given."""
        self._flags = settings
        self._timeout_s = FOREVER_S if waits and not settings.command_timeout_given else None
        self._client: CtlClient | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        """Closes the client, and converts the errors of any command to `CommandError`."""
        if self._client is not None:
            # A command that only reports a problem, such as a member that is down, has no message.
            has_run = error is None or (isinstance(error, CommandError) and not error.message)
            if has_run and self._flags.context:
                follow_members(self._flags.context, self._client)
            self._client.close()
        if isinstance(error, CommandError | CtlRequestError) and self._flags.context:
            _explain_retirement(self._flags.context)
        # Some errors pass on a member's advice, which lacks the connection flags.
        if isinstance(error, CommandError):
            message = self._flags.complete_commands(error.message)
            if message != error.message:
                raise CommandError(message, error.exit_code) from None
        if isinstance(error, CtlRequestError):
            raise CommandError(error.text) from None
        # protobuf raises this for a string field, such as a user name, that is not valid UTF-8.
        if isinstance(error, UnicodeEncodeError):
            raise CommandError("an argument or the input is not valid UTF-8") from None
        # The reader of stdout has exited, as in `get --prefix "" | head`. Die of SIGPIPE without a
        # message, as other Unix commands do.
        if isinstance(error, BrokenPipeError):
            die_of(signal.SIGPIPE)
        if isinstance(error, OSError):
            raise CommandError(str(error)) from None

    @cached_property
    def settings(self) -> GlobalFlags:
        """The global flags, with the values of their context, or with endpoints from DNS if
        --discovery-srv is set. Raises `CommandError` and OSError.
        """
        if not self._flags.discovery_srv:
            return self._flags.with_context()
        from rusd.cli.ctl.discovery import discover_endpoints

        return self._flags._replace(endpoints=discover_endpoints(self._flags))

    def local_endpoints(self) -> tuple[str, ...]:
        """Returns the endpoints of a command for one member. With a machine's context and without
        --endpoints, that is the machine's own member, which the context lists first. Raises
        `CommandError` if the machine has no member any more.
        """
        settings = self.settings
        is_implied = settings.context and "endpoints" not in settings.on_command_line
        is_local = is_implied and machine_directory(load_context(settings.context))
        if is_local and is_retired(load_context(settings.context)):
            raise CommandError("this machine has no member")
        return settings.endpoints[: 1 if is_local else None]

    @cached_property
    def printer(self) -> Printer:
        """The printer for --write-out. Raises `CommandError` for an unknown format."""
        return make_printer(self._flags.write_out, self._flags.hex)

    @property
    def client(self) -> "CtlClient":
        """The authenticated client, created on first use. Raises `CommandError`."""
        return self.connect()

    def connect(self, login_attempts: int = 1) -> "CtlClient":
        """Returns `client`. See `connect_client` for `login_attempts`."""
        if self._client is None:
            # Create the printer first, so that an unknown --write-out format fails before any
            # request can change the cluster.
            _ = self.printer
            if self.settings.debug:
                _print_global_flags(self.settings)
            self._client = connect_client(self.settings, login_attempts=login_attempts)
        return self._client

    def call(self, method: Method[Request, Response], request: Request) -> Response:
        """Sends a unary request with the command's timeout. Raises `CtlRequestError`."""
        return self.client.call(method, request, self._timeout_s)

    def call_and_print(
        self, method: Method[Request, Response], request: Request, message: str
    ) -> None:
        """Sends a request, and prints the response in the --write-out format. For the default
        `simple` format, it prints `message`.
        """
        response = self.call(method, request)
        self.printer.print_response(response, lambda: message)

    def confirm(self, question: str, *, abort: bool = True, err: bool = False) -> bool:
        """Asks a yes-or-no question that names the context, if any. See `click.confirm`."""
        context = f'In context "{self._flags.context}": ' if self._flags.context else ""
        return click.confirm(context + question, abort=abort, err=err)

    def suggest(
        self, command: str, *arguments: ShellValue, flags: Mapping[str, ShellValue] | None = None
    ) -> str:
        """Returns a command that is safe to paste, and that reaches the same cluster as this one.
        The parameters are those of `format_command`.
        """
        all_flags = {**self._flags.connection_flags(), **(flags or {})}
        return format_command(command, *arguments, flags=all_flags)


def _explain_retirement(name: str) -> None:
    """A member closes the connection of a revoked certificate without giving a reason."""
    with suppress(ContextError, OSError):
        if is_retired(load_context(name)):
            click.echo(
                f'This machine was removed from its cluster, which ends its context "{name}". '
                "Use a member's machine, or a context that was exported there.",
                err=True,
            )


def resolve_credentials(settings: GlobalFlags, prompt: str = "Password: ") -> tuple[str, str]:
    """Returns the user name and password, prompting for the password if the flags lack it.
    Raises `CommandError`.
    """
    settings.check_password_has_user()
    user = "" if settings.auth_jwt_token else settings.user
    password = settings.password
    if user and not password:
        user, colon, password = user.partition(":")
        if not colon:
            password = prompt_password(prompt)
    # Safety: without a login, the member would take the certificate's user, who is often root.
    if settings.user and settings.cert and not (settings.auth_jwt_token or (user and password)):
        raise bad_arguments_error(
            f"the {'password' if user else 'user name'} is empty, so the command would run as the "
            "user of the client certificate. For a user without a password, pass that user's "
            "--cert and --key instead of --user"
        )
    return user, password


def connect_client(
    settings: GlobalFlags, prompt: str = "Password: ", login_attempts: int = 1
) -> "CtlClient":
    """Returns a new client, authenticated if the flags name a user. Raises `CommandError`.

    A login that times out although no endpoint is unreachable or leaderless is tried up to
    `login_attempts` times.
    """
    # Imported here because the adapter loads grpcio, which `rusd healthcheck` must not load.
    from rusd.cli.ctl.adapter import CtlClient

    user, password = resolve_credentials(settings, prompt)
    try:
        # The global flags were already checked, but endpoints can also come from elsewhere, such as
        # the destination of `make-mirror`.
        for endpoint in settings.endpoints:
            check_scheme(endpoint)
        client = CtlClient(settings)
    except (OSError, ValueError) as error:
        reason = (
            f"open {error.filename}: {_lowercase_reason(error)}"
            if isinstance(error, OSError)
            else error
        )
        raise CommandError(str(reason), ExitCode.BAD_ARGUMENTS) from None
    while user and password:
        try:
            client.authenticate(user, password)
            break
        except CtlRequestError as failure:
            login_attempts -= 1
            if not (failure.is_member_slow and login_attempts):
                client.close()
                raise CommandError(failure.text, ExitCode.BAD_CONNECTION) from None
    return client


def prompt_password(prompt: str) -> str:
    """Prompts for a password on stdin, without echo on a terminal."""
    if sys.stdin.isatty():
        password: str = click.prompt(
            prompt, prompt_suffix="", hide_input=True, default="", show_default=False
        )
        return password
    click.echo(prompt)
    return read_password_line()


def read_password_line() -> str:
    """Reads one line from stdin. It does not read ahead: the rest may be for another command."""
    stream = getattr(sys.stdin.buffer, "raw", sys.stdin.buffer)
    return os.fsdecode(stream.readline()).rstrip("\r\n")


def _lowercase_reason(error: OSError) -> str:
    return (error.strerror or str(error)).lower()


def _print_global_flags(settings: GlobalFlags) -> None:
    """Prints the global flags as ETCDCTL_* variables, with secrets masked."""
    for name in sorted(each.name for each in GLOBAL_FLAGS):
        value = getattr(settings, name)
        if name in ("password", "auth_jwt_token"):
            value = "<given>" if value else ""
        elif name == "user":
            value = value.partition(":")[0]
        elif isinstance(value, bool):
            value = format_bool(value)
        elif isinstance(value, float):
            value = format_duration(value)
        elif isinstance(value, tuple):
            value = f"[{','.join(value)}]"
        click.echo(f"{env_variable_name(name)}={value}", err=True)
