"""The `user` commands: add, delete, get, list, passwd, grant-role and revoke-role."""

import sys
from functools import partial

import click

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import bad_arguments
from rusd.cli.ctl.flags import TEXT, flag, switch
from rusd.cli.ctl.roles import described
from rusd.cli.ctl.session import Session, ask_password
from rusd.client import methods
from rusd.pb import auth_pb2 as auth
from rusd.pb import rpc_pb2 as rpc

_INTERACTIVE = switch(
    "interactive", "Prompt for the password twice. With =false, read it from standard input.", True
)


def _named(args: tuple[str, ...], subcommand: str) -> str:
    if len(args) != 1:
        raise bad_arguments(f"user {subcommand} command requires user name as its argument")
    return args[0]


def _new_password(user: str, interactive: bool) -> str:
    if not interactive:
        return sys.stdin.readline().split("\n")[0].strip()
    first = ask_password(f"Password of {user}: ")
    if not first:
        raise bad_arguments("empty password")
    if ask_password(f"Type password of {user} again for confirmation: ") != first:
        raise bad_arguments("given passwords are different")
    return first


@command(
    "add",
    "<user name or user:password> [options]",
    _INTERACTIVE,
    flag("new-user-password", TEXT, "", "Password of the new user."),
    switch("no-password", "Create a user who can authenticate only with a certificate."),
)
def add(
    session: Session,
    args: tuple[str, ...],
    interactive: bool,
    new_user_password: str,
    no_password: bool,
) -> None:
    """Add a user."""
    name, password = _named(args, "add"), ""
    if not no_password:
        if new_user_password:
            password = new_user_password
        else:
            name, colon, password = name.partition(":")
            if not colon:
                password = _new_password(name, interactive)
            elif not name:
                raise bad_arguments("empty user name is not allowed")
    request = rpc.AuthUserAddRequest(
        name=name, password=password, options=auth.UserAddOptions(no_password=no_password)
    )
    session.tell(methods.USER_ADD, request, f"User {name} created\n")


@command("delete", "<user name>")
def delete(session: Session, args: tuple[str, ...]) -> None:
    """Delete a user."""
    name = _named(args, "delete")
    request = rpc.AuthUserDeleteRequest(name=name)
    session.tell(methods.USER_DELETE, request, f"User {name} deleted\n")


@command(
    "get", "<user name> [options]", switch("detail", "Also show the permissions of each role.")
)
def get(session: Session, args: tuple[str, ...], detail: bool) -> None:
    """Show the roles of a user."""
    name = _named(args, "get")
    answer = session.call(methods.USER_GET, rpc.AuthUserGetRequest(name=name))
    if not detail:
        session.printer.show(
            answer, lambda: f"User: {name}\nRoles:{''.join(f' {each}' for each in answer.roles)}\n"
        )
        return
    click.echo(f"User: {name}")
    for each in answer.roles:
        click.echo()
        role = session.call(methods.ROLE_GET, rpc.AuthRoleGetRequest(role=each))
        session.printer.show(role, partial(described, each, role))


@command("list", "")
def list_users(session: Session, args: tuple[str, ...]) -> None:
    """List the users."""
    if args:
        raise bad_arguments("user list command requires no arguments")
    answer = session.call(methods.USER_LIST, rpc.AuthUserListRequest())
    session.printer.show(answer, lambda: "".join(f"{each}\n" for each in answer.users))


@command("passwd", "<user name> [options]", _INTERACTIVE)
def passwd(session: Session, args: tuple[str, ...], interactive: bool) -> None:
    """Change the password of a user."""
    name = _named(args, "passwd")
    password = _new_password(name, interactive)
    request = rpc.AuthUserChangePasswordRequest(name=name, password=password)
    session.tell(methods.USER_CHANGE_PASSWORD, request, "Password updated\n")


@command("grant-role", "<user name> <role name>")
def grant_role(session: Session, args: tuple[str, ...]) -> None:
    """Grant a role to a user."""
    if len(args) != 2:
        raise bad_arguments("user grant command requires user name and role name as its argument")
    name, role = args
    request = rpc.AuthUserGrantRoleRequest(user=name, role=role)
    session.tell(methods.USER_GRANT_ROLE, request, f"Role {role} is granted to user {name}\n")


@command("revoke-role", "<user name> <role name>")
def revoke_role(session: Session, args: tuple[str, ...]) -> None:
    """Revoke a role from a user."""
    if len(args) != 2:
        raise bad_arguments("user revoke-role requires user name and role name as its argument")
    name, role = args
    request = rpc.AuthUserRevokeRoleRequest(name=name, role=role)
    session.tell(methods.USER_REVOKE_ROLE, request, f"Role {role} is revoked from user {name}\n")


user = group(
    "user",
    "Manage users, their passwords and roles.",
    add,
    delete,
    get,
    list_users,
    passwd,
    grant_role,
    revoke_role,
)
