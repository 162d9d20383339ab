"""The state of one command: its global flags, its printer, and a client that connects on
first use.
"""

import sys
from functools import cached_property
from typing import TYPE_CHECKING, Self, TypeVar

import click

from rusd.cli.ctl.errors import Code, Exit, Failure
from rusd.cli.ctl.global_flags import GLOBAL_FLAGS, Settings, variable_of
from rusd.cli.ctl.printers import Printer, printer
from rusd.client.methods import Method, Request, Response
from rusd.config.go_literals import format_bool, format_duration

if TYPE_CHECKING:
    from rusd.cli.ctl.adapter import Client

T = TypeVar("T")


class Session:
    """Gives a command its global flags, printer and client, and closes the client on exit."""

    def __init__(self, settings: Settings) -> None:
        self._given = settings
        self._client: Client | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        """Closes the client, and converts a `CtlRequestError` into a `CommandError`."""
        if self._client is not None:
            self._client.close()
        if isinstance(error, Failure):
            raise Exit(error.text) from None

    @cached_property
    def settings(self) -> Settings:
        """The global flags, with endpoints from DNS if --discovery-srv is set. Raises
        `CommandError`.
        """
        if not self._given.discovery_srv:
            return self._given
        from rusd.cli.ctl.discovery import discovered

        return self._given._replace(endpoints=discovered(self._given))

    @cached_property
    def printer(self) -> Printer:
        """The printer for --write-out. Raises `CommandError` for an unknown format."""
        return printer(self._given.write_out, self._given.hex)

    @property
    def client(self) -> "Client":
        """The authenticated client, created on first use. Raises `CommandError`."""
        if self._client is None:
            _ = self.printer  # an unknown format must fail before the first request
            if self.settings.debug:
                _show(self.settings)
            self._client = connected(self.settings)
        return self._client

    def call(self, method: Method[Request, Response], request: Request) -> Response:
        """Sends a unary request with the command's timeout. Raises `CtlRequestError`."""
        return self.client.call(method, request)

    def tell(self, method: Method[Request, Response], request: Request, done: str) -> None:
        """Sends a request and prints the response. The `simple` format prints `message` instead."""
        answer = self.call(method, request)
        self.printer.show(answer, lambda: done)


def credentials(settings: Settings) -> tuple[str, str]:
    """Returns the user name and password, prompting for the password if the flags lack it."""
    user, password = settings.user, settings.password
    if user and not password:
        user, colon, password = user.partition(":")
        if not colon:
            password = ask_password("Password: ")
    return user, password


def connected(settings: Settings) -> "Client":
    """Returns a new client, authenticated if the flags name a user. Raises `CommandError`."""
    from rusd.cli.ctl.adapter import Client  # `rusd healthcheck` must not load grpcio

    user, password = credentials(settings)
    try:
        client = Client(settings)
    except (OSError, ValueError) as error:
        reason = f"open {error.filename}: {_lower(error)}" if isinstance(error, OSError) else error
        raise Exit(str(reason), Code.BAD_ARGUMENTS) from None
    if user and password:
        try:
            client.log_in(user, password)
        except Failure as failure:
            client.close()
            raise Exit(failure.text, Code.BAD_CONNECTION) from None
    return client


def ask_password(prompt: str) -> str:
    """Prompts for a password on stdin, without echo on a terminal."""
    if sys.stdin.isatty():
        answer: str = click.prompt(
            prompt, prompt_suffix="", hide_input=True, default="", show_default=False
        )
        return answer
    click.echo(prompt)
    return sys.stdin.readline().rstrip("\r\n")


def _lower(error: OSError) -> str:
    return (error.strerror or str(error)).lower()


def _show(settings: Settings) -> None:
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
        click.echo(f"{variable_of(name)}={value}", err=True)
