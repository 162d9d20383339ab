"""The `lease` commands: grant, revoke, timetolive, list and keep-alive."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import click

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import CommandError, CtlRequestError, ExitCode, bad_arguments_error
from rusd.cli.ctl.flags import switch
from rusd.cli.ctl.session import CommandSession
from rusd.client.methods import GRANT, KEEP_ALIVE, LEASES, REVOKE, TIME_TO_LIVE
from rusd.config.go_literals import parse_int
from rusd.pb import rpc_pb2 as rpc

_LEASE_NOT_FOUND_ERROR: Final = "etcdserver: requested lease not found"
_MIN_RENEWAL_INTERVAL_S: Final = 0.1


def parse_lease_id(text: str) -> int:
    """Parses a hexadecimal lease ID. Raises `CommandError`."""
    try:
        return parse_int(text, 16)
    except ValueError as error:
        raise bad_arguments_error(f"bad lease ID arg ({error}), expecting ID in Hex") from None


def format_lease_id(id_: int) -> str:
    """Formats a lease ID as etcdctl does, and as `parse_lease_id` reads it."""
    return f"{id_:016x}"


@contextmanager
def _failing_as_bad_connection() -> Iterator[None]:
    """Gives a failed request the exit code that etcdctl has for reading or renewing leases."""
    try:
        yield
    except CtlRequestError as error:
        raise CommandError(error.text, ExitCode.BAD_CONNECTION) from None


@command("grant", "<ttl>")
def grant(session: CommandSession, args: tuple[str, ...]) -> None:
    """Create a lease with a TTL in seconds."""
    if len(args) != 1:
        raise bad_arguments_error("lease grant command needs TTL argument")
    try:
        ttl = parse_int(args[0], 10)
    except ValueError as error:
        raise bad_arguments_error(f"bad TTL ({error})") from None
    try:
        response = session.call(GRANT, rpc.LeaseGrantRequest(TTL=ttl))
    except CtlRequestError as error:
        raise CommandError(f"failed to grant lease ({error.text})") from None
    session.printer.print_response(
        response,
        lambda: f"lease {format_lease_id(response.ID)} granted with TTL({response.TTL}s)\n",
    )


@command("revoke", "<leaseID>")
def revoke(session: CommandSession, args: tuple[str, ...]) -> None:
    """Revoke a lease, which deletes its keys."""
    if len(args) != 1:
        raise bad_arguments_error("lease revoke command needs 1 argument")
    id_ = parse_lease_id(args[0])
    try:
        response = session.call(REVOKE, rpc.LeaseRevokeRequest(ID=id_))
    except CtlRequestError as error:
        raise CommandError(f"failed to revoke lease ({error.text})") from None
    session.printer.print_response(response, lambda: f"lease {format_lease_id(id_)} revoked\n")


@command(
    "timetolive",
    "<leaseID> [options]",
    switch("keys", "Also list the keys attached to the lease."),
    waits=True,
)
def timetolive(session: CommandSession, args: tuple[str, ...], keys: bool) -> None:
    """Show the remaining TTL of a lease."""
    if len(args) != 1:
        raise bad_arguments_error("lease timetolive command needs lease ID as argument")
    id_ = parse_lease_id(args[0])
    with _failing_as_bad_connection():
        response = session.call(TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=id_, keys=keys))

    def simple() -> bytes:
        if response.grantedTTL == 0 and response.TTL == -1:
            return f"lease {format_lease_id(id_)} already expired\n".encode()
        text = f"lease {format_lease_id(response.ID)} granted with TTL({response.grantedTTL}s), "
        line = (text + f"remaining({response.TTL}s)").encode()
        if keys:
            line += b", attached keys([" + b" ".join(response.keys) + b"])"
        return line + b"\n"

    session.printer.print_response(response, simple)


@command("list", "", waits=True)
def list_leases(session: CommandSession, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """List all active leases."""
    with _failing_as_bad_connection():
        response = session.call(LEASES, rpc.LeaseLeasesRequest())
    session.printer.print_response(
        response,
        lambda: "".join(
            (
                f"found {len(response.leases)} leases\n",
                *(f"{format_lease_id(each.ID)}\n" for each in response.leases),
            )
        ),
    )


@command(
    "keep-alive",
    "[options] <leaseID>",
    switch("once", "Renew the lease once, and exit."),
)
def keep_alive(session: CommandSession, args: tuple[str, ...], once: bool) -> None:
    """Keep a lease alive until it is revoked or this command is interrupted."""
    if len(args) != 1:
        raise bad_arguments_error("lease keep-alive command needs lease ID as argument")
    id_ = parse_lease_id(args[0])
    for response in _renew_forever(session, id_):
        if response.TTL <= 0:
            if once:
                raise CommandError(_LEASE_NOT_FOUND_ERROR, ExitCode.BAD_CONNECTION)
            if session.printer.name == "simple":
                click.echo(f"lease {format_lease_id(id_)} expired or revoked.")
            return
        session.printer.print_response(response, partial(_format_renewal, id_, response))
        if once:
            return


def _format_renewal(id_: int, response: rpc.LeaseKeepAliveResponse) -> str:
    return f"lease {format_lease_id(id_)} keepalived with TTL({response.TTL})\n"


def _renew_forever(session: CommandSession, id_: int) -> Iterator[rpc.LeaseKeepAliveResponse]:
    """Renews a lease every third of its TTL. Raises `CommandError` after a TTL without a
    response.
    """
    request = rpc.LeaseKeepAliveRequest(ID=id_)
    ttl = 0
    while True:
        timeout = max(ttl, session.settings.command_timeout)
        with _failing_as_bad_connection():
            response = session.client.call(KEEP_ALIVE, request, timeout)
        yield response
        ttl = response.TTL
        time.sleep(max(ttl / 3, _MIN_RENEWAL_INTERVAL_S))


lease = group(
    "lease",
    "Grant, revoke, renew and list leases.",
    grant,
    revoke,
    timetolive,
    list_leases,
    keep_alive,
)
