"""The `lease` commands: grant, revoke, timetolive, list and keep-alive."""

import time
from collections.abc import Iterator
from functools import partial
from typing import Final

import click

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import Code, Exit, Failure, bad_arguments
from rusd.cli.ctl.flags import switch
from rusd.cli.ctl.session import Session
from rusd.client.methods import GRANT, KEEP_ALIVE, LEASES, REVOKE, TIME_TO_LIVE
from rusd.config.go_literals import parse_int
from rusd.pb import rpc_pb2 as rpc

_NOT_FOUND: Final = "etcdserver: requested lease not found"
_LEAST_WAIT_SECONDS: Final = 0.1


def lease_id(text: str) -> int:
    """Parses a hexadecimal lease ID. Raises `CommandError`."""
    try:
        return parse_int(text, 16)
    except ValueError as error:
        raise bad_arguments(f"bad lease ID arg ({error}), expecting ID in Hex") from None


def shown(number: int) -> str:
    """Formats a lease ID as etcd does: 16 hexadecimal digits, unsigned."""
    return f"{number & (1 << 64) - 1:016x}"


@command("grant", "<ttl>")
def grant(session: Session, args: tuple[str, ...]) -> None:
    """Create a lease with a TTL in seconds."""
    if len(args) != 1:
        raise bad_arguments("lease grant command needs TTL argument")
    try:
        ttl = parse_int(args[0], 10)
    except ValueError as error:
        raise bad_arguments(f"bad TTL ({error})") from None
    try:
        answer = session.call(GRANT, rpc.LeaseGrantRequest(TTL=ttl))
    except Failure as error:
        raise Exit(f"failed to grant lease ({error.text})") from None
    session.printer.show(
        answer, lambda: f"lease {shown(answer.ID)} granted with TTL({answer.TTL}s)\n"
    )


@command("revoke", "<leaseID>")
def revoke(session: Session, args: tuple[str, ...]) -> None:
    """Revoke a lease, which deletes its keys."""
    if len(args) != 1:
        raise bad_arguments("lease revoke command needs 1 argument")
    number = lease_id(args[0])
    try:
        answer = session.call(REVOKE, rpc.LeaseRevokeRequest(ID=number))
    except Failure as error:
        raise Exit(f"failed to revoke lease ({error.text})") from None
    session.printer.show(answer, lambda: f"lease {shown(number)} revoked\n")


@command(
    "timetolive", "<leaseID> [options]", switch("keys", "Also list the keys attached to the lease.")
)
def timetolive(session: Session, args: tuple[str, ...], keys: bool) -> None:
    """Show the remaining TTL of a lease."""
    if len(args) != 1:
        raise bad_arguments("lease timetolive command needs lease ID as argument")
    number = lease_id(args[0])
    answer = session.call(TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=number, keys=keys))

    def simple() -> bytes:
        if answer.grantedTTL == 0 and answer.TTL == -1:
            return f"lease {shown(number)} already expired\n".encode()
        text = f"lease {shown(answer.ID)} granted with TTL({answer.grantedTTL}s), "
        line = (text + f"remaining({answer.TTL}s)").encode()
        if keys:
            line += b", attached keys([" + b" ".join(answer.keys) + b"])"
        return line + b"\n"

    session.printer.show(answer, simple)


@command("list", "")
def list_leases(session: Session, args: tuple[str, ...]) -> None:  # noqa: ARG001
    """List all active leases."""
    answer = session.call(LEASES, rpc.LeaseLeasesRequest())
    session.printer.show(
        answer,
        lambda: "".join(
            (
                f"found {len(answer.leases)} leases\n",
                *(f"{shown(each.ID)}\n" for each in answer.leases),
            )
        ),
    )


@command(
    "keep-alive",
    "[options] <leaseID>",
    switch("once", "Renew the lease once, and exit."),
)
def keep_alive(session: Session, args: tuple[str, ...], once: bool) -> None:
    """Keep a lease alive until it is revoked or this command is interrupted."""
    if len(args) != 1:
        raise bad_arguments("lease keep-alive command needs lease ID as argument")
    number = lease_id(args[0])
    for answer in _renewals(session, number):
        if answer.TTL <= 0:
            if once:
                raise Exit(_NOT_FOUND, Code.BAD_CONNECTION)
            if session.printer.name == "simple":
                click.echo(f"lease {shown(number)} expired or revoked.")
            return
        session.printer.show(answer, partial(_kept, number, answer))
        if once:
            return


def _kept(number: int, answer: rpc.LeaseKeepAliveResponse) -> str:
    return f"lease {shown(number)} keepalived with TTL({answer.TTL})\n"


def _renewals(session: Session, number: int) -> Iterator[rpc.LeaseKeepAliveResponse]:
    """Renews a lease every third of its TTL. Raises `CtlRequestError` after a TTL without a
    response.
    """
    request, ttl = rpc.LeaseKeepAliveRequest(ID=number), 0
    while True:
        timeout = max(ttl, session.settings.command_timeout)
        response = session.client.call(KEEP_ALIVE, request, timeout)
        yield response
        ttl = response.TTL
        time.sleep(max(ttl / 3, _LEAST_WAIT_SECONDS))


lease = group(
    "lease",
    "Grant, revoke, renew and list leases.",
    grant,
    revoke,
    timetolive,
    list_leases,
    keep_alive,
)
