"""The `member` commands: list, add, remove, update and promote."""

import sys

import click

from rusd.cli.ctl.base import command, group
from rusd.cli.ctl.consistency import CONSISTENCY_FLAG, is_linearizable
from rusd.cli.ctl.errors import CommandError, bad_arguments_error
from rusd.cli.ctl.flags import TEXT, flag, switch
from rusd.cli.ctl.session import CommandSession
from rusd.cli.table import TextTable
from rusd.client import methods
from rusd.config.go_literals import format_bool, parse_int, quote
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.shell import format_assignment, format_command, quote_word

UNKNOWN_NAME_HINT = "\nNo member has that name either: `rusd status` lists them."
_COLUMN_TITLES = ("ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner")


def find_member_id(session: CommandSession, word: str) -> int:
    """Returns the ID of the member that has this name or hexadecimal ID.

    An unknown ID is returned for the server to reject. Raises ValueError for any other word,
    `CommandError` if several members match, and `CtlRequestError`.
    """
    members = session.call(methods.MEMBER_LIST, rpc.MemberListRequest()).members
    found = [each.ID for each in members if word and word in (each.name, f"{each.ID:x}")]
    if len(found) > 1:
        ids = ", ".join(f"{each:x}" for each in found)
        raise bad_arguments_error(f"{quote(word)} matches several members, whose IDs are {ids}")
    return found[0] if found else parse_int(word, 16, signed=False)


def _only_member(session: CommandSession, args: tuple[str, ...]) -> int:
    if len(args) != 1:
        raise bad_arguments_error("member ID is not provided")
    try:
        return find_member_id(session, args[0])
    except ValueError as error:
        raise bad_arguments_error(
            f"bad member ID arg ({error}), expecting ID in Hex{UNKNOWN_NAME_HINT}"
        ) from None


@command(
    "list",
    "",
    CONSISTENCY_FLAG,
)
def list_members(session: CommandSession, args: tuple[str, ...], consistency: str) -> None:  # noqa: ARG001
    """List the members of the cluster."""
    request = rpc.MemberListRequest(linearizable=is_linearizable(consistency))
    response = session.call(methods.MEMBER_LIST, request)
    # Scripts parse etcdctl's columns. So the "Is Read Replica" column appears only in the `table`
    # format, which is for people, and only if the cluster has a read replica.
    shows_replicas = session.printer.name == "table" and any(
        each.isReadReplica for each in response.members
    )
    table = TextTable(
        (*_COLUMN_TITLES, "Is Read Replica") if shows_replicas else _COLUMN_TITLES,
        [
            (
                f"{each.ID:x}",
                "started" if each.name else "unstarted",
                each.name,
                ",".join(each.peerURLs),
                ",".join(each.clientURLs),
                format_bool(each.isLearner),
                *([format_bool(each.isReadReplica)] if shows_replicas else []),
            )
            for each in response.members
        ],
    )
    if session.printer.name == "table":
        click.echo(table.render_boxed(), nl=False)
    else:
        session.printer.print_response(response, table.render_simple)


@command(
    "add",
    "<memberName> [options]",
    switch("learner", "Add the member as a non-voting learner."),
    flag("peer-urls", TEXT, "", "Comma-separated peer URLs of the member."),
)
def add(session: CommandSession, args: tuple[str, ...], learner: bool, peer_urls: str) -> None:
    """Add a member, and print the configuration to start it with."""
    if not args:
        raise bad_arguments_error("member name not provided")
    if len(args) > 1:
        hints = (
            f", did you mean --peer-urls={quote_word(each)}"
            for each in args
            if each.startswith("http")
        )
        raise bad_arguments_error("too many arguments" + "".join(hints))
    name = args[0]
    urls = _parse_peer_urls(peer_urls)
    response = session.call(
        methods.MEMBER_ADD, rpc.MemberAddRequest(peerURLs=urls, isLearner=learner)
    )

    def simple() -> str:
        initial_cluster = [
            f"{name if each.ID == response.member.ID else each.name}={url}"
            for each in response.members
            for url in each.peerURLs
        ]
        settings = {
            "ETCD_NAME": name,
            "ETCD_INITIAL_CLUSTER": ",".join(initial_cluster),
            "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer_urls,
            "ETCD_INITIAL_CLUSTER_STATE": "existing",
        }
        lines = "".join(f"{format_assignment(*each)}\n" for each in settings.items())
        return f"{_format_change(response.member.ID, 'added to', response.header)}\n{lines}"

    session.printer.print_response(response, simple)
    client_urls = [
        url for each in response.members if not each.isLearner for url in each.clientURLs
    ]
    if client_urls and session.printer.name == "simple" and sys.stdout.isatty():
        # Print the join command only on a terminal, because scripts must get exactly etcdctl's
        # output.
        advertised = ",".join(response.member.peerURLs)
        flags = {"name": name, "join": client_urls[0], "initial-advertise-peer-urls": advertised}
        click.echo(f"\nOn the new machine:\n\n{format_command('rusd', flags=flags)}")


@command("remove", "<name or ID>")
def remove(session: CommandSession, args: tuple[str, ...]) -> None:
    """Remove a member."""
    target_id = _only_member(session, args)
    response = session.call(methods.MEMBER_REMOVE, rpc.MemberRemoveRequest(ID=target_id))
    session.printer.print_response(
        response, lambda: _format_change(target_id, "removed from", response.header)
    )


@command(
    "update",
    "<name or ID> [options]",
    flag("peer-urls", TEXT, "", "Comma-separated peer URLs of the member."),
)
def update(session: CommandSession, args: tuple[str, ...], peer_urls: str) -> None:
    """Change the peer URLs of a member."""
    target_id = _only_member(session, args)
    request = rpc.MemberUpdateRequest(ID=target_id, peerURLs=_parse_peer_urls(peer_urls))
    response = session.call(methods.MEMBER_UPDATE, request)
    session.printer.print_response(
        response, lambda: _format_change(target_id, "updated in", response.header)
    )


@command("promote", "<name or ID>")
def promote(session: CommandSession, args: tuple[str, ...]) -> None:
    """Promote a learner to a voting member."""
    target_id = _only_member(session, args)
    response = session.call(methods.MEMBER_PROMOTE, rpc.MemberPromoteRequest(ID=target_id))
    session.printer.print_response(
        response, lambda: _format_change(target_id, "promoted in", response.header)
    )


def _format_change(target_id: int, action: str, header: rpc.ResponseHeader) -> str:
    return f"Member {target_id:16x} {action} cluster {header.cluster_id:16x}\n"


def _parse_peer_urls(text: str) -> list[str]:
    if not text:
        raise bad_arguments_error("member peer urls not provided")
    urls = text.split(",")
    for each in urls:
        if not each.strip().startswith(("http://", "https://", "unix://", "unixs://")):
            raise CommandError(f"URL scheme must be http, https, unix, or unixs: {each}")
    return urls


member = group(
    "member", "Manage the cluster's membership.", list_members, add, remove, update, promote
)
