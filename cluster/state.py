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
class Row:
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


class Observer:
    """Polls members for their status and health."""

    def __init__(self, certificates: Path | None = None) -> None:
        """`certificates` is a directory written by `cluster.tls`, for members with TLS."""
        self._settings = GlobalFlags.with_defaults(
            dial_timeout=_TIMEOUT_S, command_timeout=_TIMEOUT_S, **tls_flags(certificates)
        )

    def poll(self, urls: Mapping[str, str], ends: Mapping[str, str]) -> list[Row]:
        """Polls the members in `urls` (client URLs by name), and any other members that they list.

        `exits` describes the processes that have exited, by name. Takes a few seconds if a member
        does not respond.
        """
        with ThreadPoolExecutor(2 * len(urls)) as threads:
            rows = list(threads.map(lambda name: self._ask(name, urls[name], ends.get(name)), urls))
            listed = next(filter(None, threads.map(self._members, urls.values())), [])
            # During its first start, a local member is listed by name but has no client URLs yet.
            others = [
                member
                for member in listed
                if member.name not in urls and not set(member.clientURLs) & set(urls.values())
            ]
            return [*rows, *threads.map(self._ask_other, others)]

    def _ask_other(self, member: rpc.Member) -> Row:
        if not member.clientURLs:
            return Row(member.name or "(added)", member.peerURLs[0], None, "not started")
        return self._ask(member.name, member.clientURLs[0], None)

    def _ask(self, name: str, url: str, end: str | None) -> Row:
        """Polls one member, even if its process has exited: it may have been restarted manually."""
        status = self._call(url, STATUS, rpc.StatusRequest())
        if status is None:
            return Row(name, url, None, f"exited: {end}" if end else "unreachable")
        return Row(name, url, status, self._health(url))

    def _members(self, url: str) -> Sequence[rpc.Member]:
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

    def _health(self, url: str) -> str:
        """Returns the result of /health, which needs a linearizable read, in one word."""
        try:
            status, _ = http_get(
                *self._settings.client_options().address(url), self._settings, "/health"
            )
        except EndpointUnreachableError:
            return "unhealthy"
        return "healthy" if status == 200 else "unhealthy"


def table(rows: Sequence[Row]) -> list[str]:
    """Formats rows as lines with headings and aligned columns."""
    lines = [_HEADINGS, *(row.cells() for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return [
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    ]


class Screen:
    """Prints the status table: in place on a terminal, and otherwise whenever a role or health
    changes.
    """

    def __init__(self) -> None:
        self._lines = 0
        self._shown: list[tuple[str, ...]] | None = None

    def forget(self) -> None:
        """Makes the next table appear below other output, instead of overwriting the
        previous one.
        """
        self._lines = 0

    def show(self, rows: Sequence[Row]) -> None:
        """Prints the table, overwriting the previous one on a terminal."""
        lines = table(rows)
        if sys.stdout.isatty():
            up = f"\x1b[{self._lines}A" if self._lines else ""
            width = shutil.get_terminal_size().columns  # a line that wraps would count as two
            click.echo(up + "\n".join(f"{line[:width]}\x1b[K" for line in lines) + "\x1b[J")
            self._lines = len(lines)
            return
        what: list[tuple[str, ...]] = [(row.name, row.role, row.health) for row in rows]
        if what != self._shown:
            self._shown = what
            click.echo("\n".join(lines))
