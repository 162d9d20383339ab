"""The `auth` commands: enable, disable and status."""

import click

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import Failure, bad_arguments
from rusd.cli.ctl.session import Session
from rusd.client import methods
from rusd.config.go_literals import format_bool
from rusd.pb import rpc_pb2 as rpc

_NO_ROOT_ROLE = "etcdserver: root user does not have root role"


def _none(args: tuple[str, ...], subcommand: str) -> None:
    if args:
        raise bad_arguments(f"auth {subcommand} command does not accept any arguments")


@command("enable", "")
def enable(session: Session, args: tuple[str, ...]) -> None:
    """Enable authentication. The user root must exist."""
    _none(args, "enable")
    try:
        session.call(methods.AUTH_ENABLE, rpc.AuthEnableRequest())
    except Failure as error:
        if error.text != _NO_ROOT_ROLE:
            raise
        _make_root(session)
        session.call(methods.AUTH_ENABLE, rpc.AuthEnableRequest())
    click.echo("Authentication Enabled")


def _make_root(session: Session) -> None:
    """Creates the role root if it is missing, and grants it to the user root."""
    try:
        session.call(methods.ROLE_ADD, rpc.AuthRoleAddRequest(name="root"))
    except Failure as error:
        if error.text != "etcdserver: role name already exists":
            raise
    session.call(methods.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user="root", role="root"))


@command("disable", "")
def disable(session: Session, args: tuple[str, ...]) -> None:
    """Disable authentication."""
    _none(args, "disable")
    session.call(methods.AUTH_DISABLE, rpc.AuthDisableRequest())
    click.echo("Authentication Disabled")


@command("status", "")
def status(session: Session, args: tuple[str, ...]) -> None:
    """Show whether authentication is enabled."""
    _none(args, "status")
    answer = session.call(methods.AUTH_STATUS, rpc.AuthStatusRequest())
    session.printer.show(
        answer,
        lambda: (
            f"Authentication Status: {format_bool(answer.enabled)}\n"
            f"AuthRevision: {answer.authRevision}\n"
        ),
    )


auth = group("auth", "Enable or disable authentication.", enable, disable, status)
