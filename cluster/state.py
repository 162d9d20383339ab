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
from rusd.cli.ctl.errors import CtlRequestError
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.cli.table import format_size
from rusd.client.standby_methods import MEMBERS_METHOD
from rusd.diagnosis.views import most_complete_view, responder_state
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.overview_pb2 import MembersRequest, MembersResponse

_TIMEOUT_S = 4.0
"""A member itself waits for the others before it responds."""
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
        with ThreadPoolExecutor(len(urls)) as threads:
            # A member whose process has exited is polled too: it may have been restarted manually.
            views = dict(zip(urls, threads.map(self._fetch_view, urls.values()), strict=True))
        absences = {name: f"exited: {text}" for name, text in exits.items()}
        rows = [_row(x, urls[x], view, absences.get(x, "unreachable")) for x, view in views.items()]
        responses = [each for each in views.values() if each is not None]
        listed = most_complete_view(responses).members if responses else ()
        for member in (each.member for each in listed):
            # During its first start, a local member is listed by name but has no client URLs yet.
            if member.name in urls or set(member.clientURLs) & set(urls.values()):
                continue
            if url := next(iter(member.clientURLs), ""):
                rows.append(_row(member.name, url, self._fetch_view(url), "unreachable"))
            else:
                rows.append(_row(member.name or "(added)", member.peerURLs[0], None, "not started"))
        return rows

    def _fetch_view(self, url: str) -> MembersResponse | None:
        """Makes one call on a new connection, which has no back-off. Returns None if it fails."""
        client = CtlClient(self._settings._replace(endpoints=(url,)), retry=False)
        with closing(client), suppress(CtlRequestError):
            return client.call(MEMBERS_METHOD, MembersRequest())
        return None


def _row(name: str, url: str, view: MembersResponse | None, absence: str) -> MemberRow:
    """Returns a member's row from its own `view`. Without one, its health is `absence`."""
    if view is None:
        return MemberRow(name, url, None, absence)
    state = responder_state(view)
    state.status.header.CopyFrom(view.header)
    return MemberRow(name, url, state.status, state.health)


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
