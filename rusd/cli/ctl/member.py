"""The `member` commands: list, add, remove, update and promote."""

import sys
from shlex import quote

import click

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.errors import Code, Exit, bad_arguments
from rusd.cli.ctl.flags import TEXT, flag, switch
from rusd.cli.ctl.session import Session
from rusd.cli.table import Table
from rusd.client import methods
from rusd.config.go_literals import format_bool, parse_int
from rusd.pb import rpc_pb2 as rpc

_TITLES = ("ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner")


def member_id(args: tuple[str, ...]) -> int:
    """Parses the only argument as a hexadecimal member ID. Raises `CommandError`."""
    if len(args) != 1:
        raise bad_arguments("member ID is not provided")
    try:
        return parse_int(args[0], 16, signed=False)
    except ValueError as error:
        raise bad_arguments(f"bad member ID arg ({error}), expecting ID in Hex") from None


@command(
    "list",
    "",
    flag("consistency", TEXT, "l", "Linearizable (l) or serializable (s).", values=("l", "s")),
)
def list_members(session: Session, args: tuple[str, ...], consistency: str) -> None:  # noqa: ARG001
    """List the members of the cluster."""
    if consistency not in ("l", "s"):
        raise Exit(f'unknown consistency flag "{consistency}"', Code.BAD_FEATURE)
    request = rpc.MemberListRequest(linearizable=consistency == "l")
    answer = session.call(methods.MEMBER_LIST, request)
    table = Table(
        _TITLES,
        [
            (
                f"{each.ID:x}",
                "started" if each.name else "unstarted",
                each.name,
                ",".join(each.peerURLs),
                ",".join(each.clientURLs),
                format_bool(each.isLearner),
            )
            for each in answer.members
        ],
    )
    if session.printer.name == "table":
        click.echo(table.drawn(), nl=False)
    else:
        session.printer.show(answer, table.lines)


@command(
    "add",
    "<memberName> [options]",
    switch("learner", "Add the member as a non-voting learner."),
    flag("peer-urls", TEXT, "", "Comma-separated peer URLs of the member."),
)
def add(session: Session, args: tuple[str, ...], learner: bool, peer_urls: str) -> None:
    """Add a member, and print the configuration to start it with."""
    if not args:
        raise bad_arguments("member name not provided")
    if len(args) > 1:
        raise bad_arguments("too many arguments")
    name, urls = args[0], _urls(peer_urls)
    answer = session.call(
        methods.MEMBER_ADD, rpc.MemberAddRequest(peerURLs=urls, isLearner=learner)
    )

    def simple() -> str:
        started = [
            f"{name if each.ID == answer.member.ID else each.name}={url}"
            for each in answer.members
            for url in each.peerURLs
        ]
        return (
            f"Member {answer.member.ID:16x} added to cluster {answer.header.cluster_id:16x}\n\n"
            f'ETCD_NAME="{name}"\n'
            f'ETCD_INITIAL_CLUSTER="{",".join(started)}"\n'
            f'ETCD_INITIAL_ADVERTISE_PEER_URLS="{",".join(answer.member.peerURLs)}"\n'
            'ETCD_INITIAL_CLUSTER_STATE="existing"\n'
        )

    session.printer.show(answer, simple)
    clients = [url for each in answer.members if not each.isLearner for url in each.clientURLs]
    if clients and session.printer.name == "simple" and sys.stdout.isatty():
        # Only on a terminal: scripts must get exactly etcdctl's output.
        advertised = ",".join(answer.member.peerURLs)
        click.echo(
            f"\nOn the new machine:\n\nrusd --name {quote(name)} --join {clients[0]} "
            f"--initial-advertise-peer-urls {advertised}\n",
            nl=False,
        )


@command("remove", "<memberID>")
def remove(session: Session, args: tuple[str, ...]) -> None:
    """Remove a member."""
    number = member_id(args)
    answer = session.call(methods.MEMBER_REMOVE, rpc.MemberRemoveRequest(ID=number))
    session.printer.show(answer, lambda: _done(number, "removed from", answer.header))


@command(
    "update",
    "<memberID> [options]",
    flag("peer-urls", TEXT, "", "Comma-separated peer URLs of the member."),
)
def update(session: Session, args: tuple[str, ...], peer_urls: str) -> None:
    """Change the peer URLs of a member."""
    number = member_id(args)
    request = rpc.MemberUpdateRequest(ID=number, peerURLs=_urls(peer_urls))
    answer = session.call(methods.MEMBER_UPDATE, request)
    session.printer.show(answer, lambda: _done(number, "updated in", answer.header))


@command("promote", "<memberID>")
def promote(session: Session, args: tuple[str, ...]) -> None:
    """Promote a learner to a voting member."""
    number = member_id(args)
    answer = session.call(methods.MEMBER_PROMOTE, rpc.MemberPromoteRequest(ID=number))
    session.printer.show(answer, lambda: _done(number, "promoted in", answer.header))


def _done(number: int, what: str, header: rpc.ResponseHeader) -> str:
    return f"Member {number:16x} {what} cluster {header.cluster_id:16x}\n"


def _urls(text: str) -> list[str]:
    if not text:
        raise bad_arguments("member peer urls not provided")
    urls = text.split(",")
    for each in urls:
        if not each.startswith(("http://", "https://", "unix://", "unixs://")):
            raise Exit(f"URL scheme must be http, https, unix, or unixs: {each}")
    return urls


member = group(
    "member", "Manage the cluster's membership.", list_members, add, remove, update, promote
)
