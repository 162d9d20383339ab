"""Polls the members of a local cluster, and shows their state as a table."""

import shutil
import sys
import urllib.parse
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

import click

from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.connectivity import EndpointUnreachableError, http_get
from rusd.cli.ctl.errors import CtlRequestError
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.cli.table import format_size
from rusd.client.methods import MEMBER_LIST, STATUS, Method, Request, Response
from rusd.pb import rpc_pb2 as rpc

_TIMEOUT_S = 1.0
_HEADINGS = ("NAME", "ENDPOINT", "ROLE", "HEALTH", "TERM", "INDEX", "REVISION", "DB SIZE", "ID")


@dataclass(frozen=True, slots=True)
class MemberRow:
    """One member's row in the table. `status` is None if the member did not respond."""

    name: str
    url: str
    status: rpc.StatusResponse | None
    health: str

    @property
    def role(self) -> str:
        """The Raft role, "no leader" if the member knows none, or "-" if it did not respond."""
        if self.status is None:
            return "-"
        if self.status.isLearner:
            return "learner"
        if not self.status.leader:
            return "no leader"
        return "leader" if self.status.leader == self.status.header.member_id else "follower"

    def cells(self) -> tuple[str, ...]:
        """Returns the row's cells, one per heading."""
        first = (self.name, urllib.parse.urlsplit(self.url).netloc, self.role, self.health)
        if self.status is None:
            return (*first, *"-----")
        status = self.status
        return (
            *(*first, f"{status.raftTerm}", f"{status.raftIndex}", f"{status.header.revision}"),
            *(format_size(status.dbSize), f"{status.header.member_id:x}"),
        )


def tls_flags(certificates: Path | None) -> dict[str, str]:
    """Returns the TLS flags of `rusd ctl` for a directory that `cluster.tls` has written."""
    files = {"cacert": "ca.crt", "cert": "client.crt", "key": "client.key"}
    return {flag: str(certificates / name) for flag, name in files.items()} if certificates else {}


class ClusterPoller:
    """Polls members for their status and health."""

    def __init__(self, certificates: Path | None = None) -> None:
        """`certificates` is a directory written by `cluster.tls`, for members with TLS."""
        self._settings = GlobalFlags.with_defaults(
            dial_timeout=_TIMEOUT_S, command_timeout=_TIMEOUT_S, **tls_flags(certificates)
        )

    def poll(self, urls: Mapping[str, str], exits: Mapping[str, str]) -> list[MemberRow]:
        """Polls the members in `urls` (client URLs by name), and any other members that they list.

        `exits` describes the processes that have exited, by name. Takes a few seconds if a member
        does not respond.
        """
        with ThreadPoolExecutor(2 * len(urls)) as threads:
            rows = list(
                threads.map(lambda name: self._poll_member(name, urls[name], exits.get(name)), urls)
            )
            listed = next(filter(None, threads.map(self._list_members, urls.values())), [])
            # During its first start, a local member is listed by name but has no client URLs yet.
            others = [
                member
                for member in listed
                if member.name not in urls and not set(member.clientURLs) & set(urls.values())
            ]
            return [*rows, *threads.map(self._poll_listed_member, others)]

    def _poll_listed_member(self, member: rpc.Member) -> MemberRow:
        if not member.clientURLs:
            return MemberRow(member.name or "(added)", member.peerURLs[0], None, "not started")
        return self._poll_member(member.name, member.clientURLs[0], None)

    def _poll_member(self, name: str, url: str, exit_description: str | None) -> MemberRow:
        """Polls one member, even if its process has exited: it may have been restarted manually."""
        status = self._call(url, STATUS, rpc.StatusRequest())
        if status is None:
            return MemberRow(
                name,
                url,
                None,
                f"exited: {exit_description}" if exit_description else "unreachable",
            )
        return MemberRow(name, url, status, self._check_health(url))

    def _list_members(self, url: str) -> Sequence[rpc.Member]:
        listed = self._call(url, MEMBER_LIST, rpc.MemberListRequest())
        return listed.members if listed is not None else []

    def _call(
        self, url: str, method: Method[Request, Response], request: Request
    ) -> Response | None:
        """Makes one call on a new connection, which has no back-off. Returns None if it fails."""
        client = CtlClient(self._settings._replace(endpoints=(url,)), retry=False)
        with closing(client), suppress(CtlRequestError):
            return client.call(method, request)
        return None

    def _check_health(self, url: str) -> str:
        """Returns the result of /health, which needs a linearizable read, in one word."""
        try:
            status, _ = http_get(
                *self._settings.client_options().address(url), self._settings, "/health"
            )
        except EndpointUnreachableError:
            return "unhealthy"
        return "healthy" if status == 200 else "unhealthy"


def format_table(rows: Sequence[MemberRow]) -> list[str]:
    """Formats rows as lines with headings and aligned columns."""
    lines = [_HEADINGS, *(row.cells() for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return [
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    ]


class StatusDisplay:
    """Prints the status table: in place on a terminal, and otherwise whenever a role or health
    changes.
    """

    def __init__(self) -> None:
        self._printed_lines = 0
        self._last_summary: list[tuple[str, ...]] | None = None

    def reset_position(self) -> None:
        """Makes the next table appear below other output, instead of overwriting the
        previous one.
        """
        self._printed_lines = 0

    def show(self, rows: Sequence[MemberRow]) -> None:
        """Prints the table, overwriting the previous one on a terminal."""
        lines = format_table(rows)
        if sys.stdout.isatty():
            cursor_up = f"\x1b[{self._printed_lines}A" if self._printed_lines else ""
            width = shutil.get_terminal_size().columns  # a line that wraps would count as two
            click.echo(cursor_up + "\n".join(f"{line[:width]}\x1b[K" for line in lines) + "\x1b[J")
            self._printed_lines = len(lines)
            return
        summary: list[tuple[str, ...]] = [(row.name, row.role, row.health) for row in rows]
        if summary != self._last_summary:
            self._last_summary = summary
            click.echo("\n".join(lines))
