"""The `auth` commands: enable, disable and status."""

import click

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import CtlRequestError, bad_arguments_error
from rusd.cli.ctl.session import CommandSession
from rusd.client import methods
from rusd.config.go_literals import format_bool
from rusd.pb import rpc_pb2 as rpc

_NO_ROOT_ROLE_ERROR = "etcdserver: root user does not have root role"


def _reject_arguments(args: tuple[str, ...], subcommand: str) -> None:
    if args:
        raise bad_arguments_error(f"auth {subcommand} command does not accept any arguments")


@command("enable", "")
def enable(session: CommandSession, args: tuple[str, ...]) -> None:
    """Enable authentication. The user root must exist."""
    _reject_arguments(args, "enable")
    try:
        session.call(methods.AUTH_ENABLE, rpc.AuthEnableRequest())
    except CtlRequestError as error:
        if error.text != _NO_ROOT_ROLE_ERROR:
            raise
        _grant_root_role(session)
        session.call(methods.AUTH_ENABLE, rpc.AuthEnableRequest())
    click.echo("Authentication Enabled")


def _grant_root_role(session: CommandSession) -> None:
    """Creates the role root if it is missing, and grants it to the user root."""
    try:
        session.call(methods.ROLE_ADD, rpc.AuthRoleAddRequest(name="root"))
    except CtlRequestError as error:
        if error.text != "etcdserver: role name already exists":
            raise
    session.call(methods.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user="root", role="root"))


@command("disable", "")
def disable(session: CommandSession, args: tuple[str, ...]) -> None:
    """Disable authentication."""
    _reject_arguments(args, "disable")
    session.call(methods.AUTH_DISABLE, rpc.AuthDisableRequest())
    click.echo("Authentication Disabled")


@command("status", "")
def status(session: CommandSession, args: tuple[str, ...]) -> None:
    """Show whether authentication is enabled."""
    _reject_arguments(args, "status")
    response = session.call(methods.AUTH_STATUS, rpc.AuthStatusRequest())
    session.printer.print_response(
        response,
        lambda: (
            f"Authentication Status: {format_bool(response.enabled)}\n"
            f"AuthRevision: {response.authRevision}\n"
        ),
    )


auth = group("auth", "Enable or disable authentication.", enable, disable, status)
