"""The `role` commands: add, delete, get, list, grant-permission and revoke-permission."""

from typing import Final

from rusd.cli.ctl.base import as_bytes, command, group
from rusd.cli.ctl.errors import bad_arguments
from rusd.cli.ctl.flags import switch
from rusd.cli.ctl.session import Session
from rusd.client import methods
from rusd.pb import auth_pb2 as auth
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end

_OPEN: Final = b"\0"
_RANGE_FLAGS: Final = (
    switch("from-key", "Select all keys greater than or equal to the given key."),
    switch("prefix", "Select all keys with the given prefix."),
)


def _named(args: tuple[str, ...], subcommand: str) -> str:
    if len(args) != 1:
        raise bad_arguments(f"role {subcommand} command requires role name as its argument")
    return args[0]


def described(name: str, role: rpc.AuthRoleGetResponse) -> bytes:
    """Formats a role's permissions for the `simple` output format."""
    permits = auth.Permission
    lines = [f"Role {name}".encode(), b"KV Read:"]
    lines += [
        _permission(each)
        for each in role.perm
        if each.permType in (permits.READ, permits.READWRITE)
    ]
    lines.append(b"KV Write:")
    lines += [
        _permission(each)
        for each in role.perm
        if each.permType in (permits.WRITE, permits.READWRITE)
    ]
    return b"\n".join(lines) + b"\n"


def _permission(each: auth.Permission) -> bytes:
    if not each.range_end:
        return b"\t" + each.key
    if each.range_end == _OPEN:
        return b"\t[" + each.key + b", <open ended>"
    shown = b"\t[" + each.key + b", " + each.range_end + b")"
    if each.range_end == prefix_end(each.key):
        shown += b" (prefix " + each.key + b")"
    return shown


@command("add", "<role name>")
def add(session: Session, args: tuple[str, ...]) -> None:
    """Add a role."""
    name = _named(args, "add")
    session.tell(methods.ROLE_ADD, rpc.AuthRoleAddRequest(name=name), f"Role {name} created\n")


@command("delete", "<role name>")
def delete(session: Session, args: tuple[str, ...]) -> None:
    """Delete a role."""
    name = _named(args, "delete")
    request = rpc.AuthRoleDeleteRequest(role=name)
    session.tell(methods.ROLE_DELETE, request, f"Role {name} deleted\n")


@command("get", "<role name>")
def get(session: Session, args: tuple[str, ...]) -> None:
    """Show the permissions of a role."""
    name = _named(args, "get")
    answer = session.call(methods.ROLE_GET, rpc.AuthRoleGetRequest(role=name))
    session.printer.show(answer, lambda: described(name, answer))


@command("list", "")
def list_roles(session: Session, args: tuple[str, ...]) -> None:
    """List the roles."""
    if args:
        raise bad_arguments("role list command requires no arguments")
    answer = session.call(methods.ROLE_LIST, rpc.AuthRoleListRequest())
    session.printer.show(answer, lambda: "".join(f"{each}\n" for each in answer.roles))


def _key_range(args: list[bytes], prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Returns the key and `range_end` that the arguments and flags select. Raises `CommandError` if
    they conflict.
    """
    if prefix and from_key:
        raise bad_arguments("--from-key and --prefix flags are mutually exclusive")
    key = args[0]
    if prefix or from_key:
        if len(args) > 1:
            shown = "--prefix" if prefix else "--from-key"
            raise bad_arguments(f"unexpected endkey argument with {shown} flag")
        return key or b"\0", prefix_end(key) if prefix else _OPEN
    return key, args[1] if len(args) > 1 else b""


@command("grant-permission", "[options] <role> <permission> <key> [endkey]", *_RANGE_FLAGS)
def grant_permission(session: Session, args: tuple[str, ...], from_key: bool, prefix: bool) -> None:
    """Grant a role read, write or readwrite permission on a key or a range."""
    if len(args) < 3:
        raise bad_arguments(
            "role grant command requires role name, permission type, and key [endkey]"
            " as its argument"
        )
    name, kind = args[:2]
    if kind.upper() not in auth.Permission.Type.keys():  # noqa: SIM118
        raise bad_arguments(f"invalid permission type: {kind}")
    key, end = _key_range(as_bytes(args[2:]), prefix, from_key)
    permission = auth.Permission(permType=kind.upper(), key=key, range_end=end)
    request = rpc.AuthRoleGrantPermissionRequest(name=name, perm=permission)
    session.tell(methods.ROLE_GRANT, request, f"Role {name} updated\n")


@command("revoke-permission", "[options] <role> <key> [endkey]", *_RANGE_FLAGS)
def revoke_permission(
    session: Session, args: tuple[str, ...], from_key: bool, prefix: bool
) -> None:
    """Revoke a permission from a role."""
    if len(args) < 2:
        raise bad_arguments(
            "role revoke-permission command requires role name and key [endkey] as its argument"
        )
    name, keys = args[0], as_bytes(args[1:])
    key, end = _key_range(keys, prefix, from_key)
    answer = session.call(
        methods.ROLE_REVOKE, rpc.AuthRoleRevokePermissionRequest(role=name, key=key, range_end=end)
    )

    def simple() -> bytes:
        what = b"key " + key
        if end == _OPEN:
            what = b"range [" + key + b", <open ended>"
        elif end:
            what = b"range [" + key + b", " + end + b")"
        return b"Permission of " + what + f" is revoked from role {name}\n".encode()

    session.printer.show(answer, simple)


role = group(
    "role",
    "Manage roles and their permissions.",
    add,
    delete,
    get,
    list_roles,
    grant_permission,
    revoke_permission,
)
