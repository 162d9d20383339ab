"""The `du`, `top`, `history` and `diff` commands, which use rusd's Insight service."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final

import click

from rusd.cli.ctl.adapter import Client
from rusd.cli.ctl.base import as_bytes, command
from rusd.cli.ctl.diff_format import change, difference, name
from rusd.cli.ctl.endpoint import ask_each, cluster_flag, named_endpoints
from rusd.cli.ctl.errors import Exit, Failure, bad_arguments
from rusd.cli.ctl.flags import MOMENT, SECONDS, TEXT, UINT, flag, switch
from rusd.cli.ctl.historical_get import archived_changes, from_archive, is_gone
from rusd.cli.ctl.session import Session
from rusd.cli.ctl.time_spec import moment, shown
from rusd.cli.table import human
from rusd.client.methods import Method, Request, Response
from rusd.pb import insight_pb2 as pb
from rusd.pb import kv_pb2 as kv

_SERVICE: Final = "/rusd.Insight"
USAGE: Final = Method(f"{_SERVICE}/Usage", pb.UsageRequest, pb.UsageResponse, True)
TOP: Final = Method(f"{_SERVICE}/Top", pb.TopRequest, pb.TopResponse, True)
HISTORY: Final = Method(f"{_SERVICE}/History", pb.HistoryRequest, pb.HistoryResponse, True)
ARCHIVED: Final = Method(
    f"{_SERVICE}/ArchivedHistory", pb.ArchivedHistoryRequest, pb.HistoryResponse, True
)
DIFF: Final = Method(f"{_SERVICE}/Diff", pb.DiffRequest, pb.DiffResponse, True)
_MOST_REVISIONS: Final = 1000


def ask(
    client: Client,
    method: Method[Request, Response],
    request: Request,
    seconds: float | None = None,
) -> Response:
    """Calls a method of the Insight service. Raises `CommandError` if the server does not implement
    it.
    """
    try:
        return client.call(method, request, seconds)
    except Failure as error:
        if "code = Unimplemented" in error.text:
            raise Exit(
                "this command needs rusd.Insight, which etcd and older rusd servers lack"
            ) from None
        raise


def only_prefix(args: tuple[str, ...]) -> bytes:
    """Returns the optional prefix argument. Raises `CommandError` if there is more than one."""
    if len(args) > 1:
        raise bad_arguments("only one prefix can be given")
    return as_bytes(args)[0] if args else b""


def columns(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Formats rows as aligned text. The last column is left-aligned, and the others
    right-aligned.
    """
    cells = [titles, *rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)][:-1]
    return "".join(
        "  ".join(
            [*(f"{each:>{width}}" for each, width in zip(row, widths, strict=False)), row[-1]]
        )
        + "\n"
        for row in cells
    )


_GROUPING: Final = (
    flag("depth", UINT, 1, "Number of key levels below the prefix to group by."),
    flag("delimiter", TEXT, "/", "Separator between the levels of a key."),
)


@command(
    "du",
    "[options] [prefix]",
    *_GROUPING,
    flag("limit", UINT, 30, "Maximum number of prefixes."),
)
def usage(session: Session, args: tuple[str, ...], depth: int, delimiter: str, limit: int) -> None:
    """Show storage usage by key prefix.

    Old revisions are previous values, which compaction frees. Sizes are estimates if there are many
    keys.
    """
    (separator,) = as_bytes((delimiter,))
    grouping = pb.Grouping(prefix=only_prefix(args), depth=depth, delimiter=separator, limit=limit)
    answer = ask(session.client, USAGE, pb.UsageRequest(grouping=grouping))

    def simple() -> str:
        rows = [(_numbers(each), name(each.prefix)) for each in answer.groups]
        if answer.count > len(rows):
            rows.append((("", "", "", ""), f"... and {answer.count - len(rows)} more"))
        rows.append((_numbers(answer.total), "total"))
        titles = ("SIZE", "KEYS", "OLD SIZE", "OLD REVISIONS", "PREFIX")
        return columns(titles, [(*numbers, prefix) for numbers, prefix in rows])

    session.printer.show(answer, simple)


def _numbers(each: pb.Usage) -> tuple[str, str, str, str]:
    return human(each.size), f"{each.keys:,}", human(each.old_size), f"{each.old_revisions:,}"


@command(
    "top",
    "[options] [prefix]",
    *_GROUPING,
    flag("interval", SECONDS, 2.0, "Duration of the sample."),
    flag("limit", UINT, 10, "Maximum number of rows in each list."),
    switch("by-connection", "Show each connection of a client separately."),
    cluster_flag(),
)
def top(
    session: Session,
    args: tuple[str, ...],
    depth: int,
    delimiter: str,
    interval: float,
    limit: int,
    by_connection: bool,
    cluster: bool,
) -> None:
    """Show the busiest key prefixes, clients and users.

    Each member sees only its own clients' requests: use --cluster to include all members. To
    refresh continuously, run it under `watch -n0 -t`.
    """
    (separator,) = as_bytes((delimiter,))
    request = pb.TopRequest(
        grouping=pb.Grouping(prefix=only_prefix(args), depth=depth, delimiter=separator),
        milliseconds=max(1, round(interval * 1000)),
        by_connection=by_connection,
    )
    endpoints = named_endpoints(session, cluster)
    patience = interval + session.settings.command_timeout
    answers = ask_each(session, endpoints, lambda client: ask(client, TOP, request, patience))
    found = [each for each in answers if not isinstance(each, Failure)]
    for endpoint, each in zip(endpoints, answers, strict=True):
        if isinstance(each, Failure):
            if not found:
                raise each
            click.echo(f"{endpoint} did not respond: {each.text}", err=True)
    answer = _together(found)
    session.printer.show(answer, lambda: _picture(answer, limit))


def _together(answers: Sequence[pb.TopResponse]) -> pb.TopResponse:
    """Merges the responses of several members by adding up their loads."""
    if len(answers) == 1:
        return answers[0]
    joined = pb.TopResponse(milliseconds=max(each.milliseconds for each in answers))
    joined.header.CopyFrom(answers[0].header)
    joined.total.CopyFrom(_sum([each.total for each in answers]))
    for place in ("prefixes", "clients", "users"):
        by_name: dict[bytes, list[pb.Load]] = {}
        for answer in answers:
            for load in getattr(answer, place):
                by_name.setdefault(load.name, []).append(load)
        sums = [_sum(each) for each in by_name.values()]
        sums.sort(key=lambda each: each.reads + each.writes + each.events, reverse=True)
        getattr(joined, place).extend(sums)
    return joined


def _sum(loads: Sequence[pb.Load]) -> pb.Load:
    numbers = [each for each in pb.Load.DESCRIPTOR.fields_by_name if each != "name"]
    return pb.Load(
        name=loads[0].name,
        **{each: sum(getattr(load, each) for load in loads) for each in numbers},
    )


def _picture(answer: pb.TopResponse, limit: int) -> str:
    """Formats a TopResponse as tables of rates by prefix, client and user."""
    seconds = answer.milliseconds / 1000

    def row(load: pb.Load, shown: str) -> tuple[str, ...]:
        pairs = (
            (load.reads, load.read_bytes),
            (load.writes, load.written_bytes),
            (load.events, load.event_bytes),
        )
        rates = [
            part
            for number, size in pairs
            for part in (f"{number / seconds:,.0f}", human(round(size / seconds)))
        ]
        return *rates, str(load.watchers), shown

    titles = ("READS/S", "BYTES/S", "WRITES/S", "BYTES/S", "EVENTS/S", "BYTES/S", "WATCHERS")
    parts = [columns((*titles, "PREFIX"), [
        row(answer.total, "total"),
        *(row(each, name(each.name)) for each in answer.prefixes[:limit]),
    ])]  # fmt: skip
    if answer.clients:
        rows = [row(each, each.name.decode() or "(gateway)") for each in answer.clients[:limit]]
        parts.append(columns((*titles, "CLIENT"), rows))
    if any(each.name for each in answer.users):
        rows = [row(each, each.name.decode() or "(anonymous)") for each in answer.users[:limit]]
        parts.append(columns((*titles, "USER"), rows))
    return "\n".join(parts)


@command(
    "history",
    "[options] <key>",
    flag("limit", UINT, 20, "Maximum number of revisions; 0 for all."),
    flag("since", TEXT, "", f"Also search the archive, back to this point: {MOMENT}."),
)
def history(session: Session, args: tuple[str, ...], limit: int, since: str) -> None:
    """Show the revisions of a key, newest first.

    The history ends at the oldest revision that has not been compacted. With --since, it continues
    in the archive.
    """
    if len(args) != 1:
        raise bad_arguments("history command needs one argument as key")
    (key,) = as_bytes(args)
    if session.printer.name != "simple":
        request = pb.HistoryRequest(key=key, limit=limit or _MOST_REVISIONS)
        answer = ask(session.client, HISTORY, request)
        if since:
            archived = pb.ArchivedHistoryRequest(key=key, since=moment(since), limit=request.limit)
            answer = from_archive(session.client, ARCHIVED, archived)
        session.printer.show(answer, str)
        return
    found = _revisions(session.client, key, moment(since) if since else None)
    shown_until = 0
    for number, (each, before) in enumerate(_with_previous(found)):
        if number == limit != 0:
            click.echo("... older revisions omitted: raise --limit")
            return
        click.echo(_revision(each, before), nl=False)
        if not number and each.event.type == kv.Event.DELETE:
            revision = each.event.kv.mod_revision - 1
            click.echo(
                f"  (`rusd ctl restore --at {revision} --deleted {name(key)}` restores it)\n",
                nl=False,
            )
        shown_until = each.event.kv.mod_revision
    if not shown_until:
        hint = "it never existed, or was deleted and compacted; --since also searches the archive"
        raise Exit(f"found no revision of the key {name(key)}\n{hint}")


def _revisions(client: Client, key: bytes, since: pb.Moment | None) -> Iterator[pb.Revision]:
    """Yields a key's revisions, newest first: from the cluster, then from the archive if `since` is
    set.
    """
    request = pb.HistoryRequest(key=key)
    while True:
        answer = ask(client, HISTORY, request)
        yield from answer.revisions
        if answer.revisions:
            request.before = answer.revisions[-1].event.kv.mod_revision
        if not answer.more:
            break
    archived = pb.ArchivedHistoryRequest(key=key, since=since, before=request.before)
    more = since is not None and answer.compact_revision > 0  # else nothing was compacted
    while more:
        answer = from_archive(client, ARCHIVED, archived)
        yield from answer.revisions
        more = answer.more
        if more:
            archived.before = answer.revisions[-1].event.kv.mod_revision


def _with_previous(
    revisions: Iterator[pb.Revision],
) -> Iterator[tuple[pb.Revision, pb.Revision | None]]:
    """Pairs each revision with the next older one, or with None for the oldest."""
    newer = next(revisions, None)
    while newer is not None:
        older = next(revisions, None)
        yield newer, older
        newer = older


def _revision(each: pb.Revision, before: pb.Revision | None) -> str:
    """Formats one revision of a key, with its difference from the revision `before` it."""
    pair, deleted = each.event.kv, each.event.type == kv.Event.DELETE
    was_there = before is not None and before.event.type == kv.Event.PUT
    done = "deleted" if deleted else f"version {pair.version}"
    head = click.style(f"revision {pair.mod_revision}", fg="cyan")
    by = f" by {each.user}" if each.user else ""
    text = f"{head}  {shown(each.time)}  {done}{by}\n"
    if deleted:
        return text
    older = before.event.kv if before is not None and was_there else None
    if older is None and pair.version > 1:
        text += "  (older revisions are compacted)\n"
    return text + "".join(f"{line}\n" for line in difference(older, pair))


def changes(
    client: Client, prefix: bytes, before: pb.Moment, after: pb.Moment
) -> Iterator[pb.DiffResponse]:
    """Yields the pages of differences between two points in history, using the archive if one is
    compacted.
    """
    request = pb.DiffRequest(prefix=prefix, before=before, after=after)
    while True:
        try:
            answer = ask(client, DIFF, request)
        except Failure as error:
            if not is_gone(error):
                raise
            yield from archived_changes(client, prefix, before, after)
            return
        yield answer
        if not answer.more:
            return
        request.before.revision = answer.before_revision
        request.after.revision = answer.after_revision
        request.after_key = key_of(answer.changes[-1])


def key_of(each: pb.Change) -> bytes:
    """Returns the key that a change applies to."""
    return each.before.key or each.after.key


def sides(each: pb.Change) -> tuple[kv.KeyValue | None, kv.KeyValue | None]:
    """Returns the key-value before and after a change. None means that the key did not exist."""
    return (
        each.before if each.HasField("before") else None,
        each.after if each.HasField("after") else None,
    )


@command(
    "diff",
    "[options] [prefix]",
    flag("from", TEXT, "", f"The first point to compare: {MOMENT}."),
    flag("to", TEXT, "", "The second point, in the same syntax; now by default."),
    switch("keys-only", "Print only the keys."),
)
def diff(session: Session, args: tuple[str, ...], to: str, keys_only: bool, **given: str) -> None:
    """Show the keys that differ between two points in history."""
    if not given["from"]:
        raise bad_arguments(f"diff command needs --from: {MOMENT}")
    first, second = moment(given["from"]), moment(to) if to else pb.Moment()

    def simple(answer: pb.DiffResponse) -> str:
        text = ""
        for each in answer.changes:
            before, after = sides(each)
            text += f"{change(before, after):8} {name(key_of(each))}\n"
            if not keys_only:
                text += "".join(f"{line}\n" for line in difference(before, after))
        return text

    for answer in changes(session.client, only_prefix(args), first, second):
        session.printer.show(answer, partial(simple, answer))
