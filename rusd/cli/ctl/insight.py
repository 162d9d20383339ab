"""The `du`, `top`, `history` and `diff` commands. They use `rusd.Insight`, rusd's own gRPC service
for storage usage, traffic and key history.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice
from typing import Final

import click

from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.base import as_bytes, command
from rusd.cli.ctl.consistency import CONSISTENCY_FLAG, is_linearizable, require_current_member
from rusd.cli.ctl.diff_format import change_type, diff_lines, format_key
from rusd.cli.ctl.endpoint import call_each_endpoint, cluster_flag, target_endpoints
from rusd.cli.ctl.errors import CommandError, CtlRequestError, bad_arguments_error
from rusd.cli.ctl.flags import SECONDS, SOURCE, TEXT, TIME_SPEC_HELP, UINT, flag, switch
from rusd.cli.ctl.historical_get import (
    NoArchiveError,
    call_archive,
    diff_from_archive,
    is_history_unavailable,
    revision_at,
)
from rusd.cli.ctl.keys.comparison import KeyChange, compare
from rusd.cli.ctl.keys.locks import is_lock_key
from rusd.cli.ctl.keys.snapshot_flags import SNAPSHOT_FLAGS, snapshot_source
from rusd.cli.ctl.keys.sources import KeySet, cluster_keys
from rusd.cli.ctl.session import CommandSession
from rusd.cli.ctl.time_spec import parse_time_spec
from rusd.cli.table import format_size
from rusd.client.methods import Method
from rusd.config.go_literals import format_name
from rusd.pb import insight_pb2 as pb
from rusd.pb import kv_pb2 as kv
from rusd.pb.ranges import prefix_range
from rusd.runtime.shell import ShellValue
from rusd.runtime.time_format import format_local_time

_SERVICE: Final = "/rusd.Insight"
USAGE_METHOD: Final = Method(
    f"{_SERVICE}/Usage", pb.UsageRequest, pb.UsageResponse, repeatable=True
)
TOP_METHOD: Final = Method(f"{_SERVICE}/Top", pb.TopRequest, pb.TopResponse, repeatable=True)
HISTORY_METHOD: Final = Method(
    f"{_SERVICE}/History", pb.HistoryRequest, pb.HistoryResponse, repeatable=True
)
ARCHIVED_HISTORY_METHOD: Final = Method(
    f"{_SERVICE}/ArchivedHistory", pb.ArchivedHistoryRequest, pb.HistoryResponse, repeatable=True
)
DIFF_METHOD: Final = Method(f"{_SERVICE}/Diff", pb.DiffRequest, pb.DiffResponse, repeatable=True)
_MAX_REVISIONS: Final = 1000
_DIFF_PAGE_BYTES: Final = 1 << 20


def prefix_argument(args: tuple[str, ...]) -> bytes:
    """Returns the optional prefix argument. Raises `CommandError` if there is more than one."""
    if len(args) > 1:
        raise bad_arguments_error("only one prefix can be given")
    return as_bytes(args)[0] if args else b""


def format_columns(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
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


_GROUPING_FLAGS: Final = (
    flag("depth", UINT, 1, "Number of key levels below the prefix to group by."),
    flag("delimiter", TEXT, "/", "Separator between the levels of a key."),
)


@command(
    "du",
    "[options] [prefix]",
    *_GROUPING_FLAGS,
    CONSISTENCY_FLAG,
    flag("limit", UINT, 30, "Maximum number of prefixes."),
    *SNAPSHOT_FLAGS,
)
def usage(
    session: CommandSession,
    args: tuple[str, ...],
    consistency: str,
    depth: int,
    delimiter: str,
    limit: int,
    snapshot: str,
    skip_hash_check: bool,
) -> None:
    """Show storage usage by key prefix.

    Old revisions are previous values, which compaction frees. Sizes are estimates if there are many
    keys.
    """
    (separator,) = as_bytes((delimiter,))
    grouping = pb.Grouping(
        prefix=prefix_argument(args), depth=depth, delimiter=separator, limit=limit
    )
    if source := snapshot_source(snapshot, skip_hash_check):
        response = source.usage(grouping)
    else:
        if is_linearizable(consistency):
            require_current_member(session)
        response = session.client.call(USAGE_METHOD, pb.UsageRequest(grouping=grouping))

    def simple() -> str:
        rows = [(_usage_cells(each), format_key(each.prefix)) for each in response.groups]
        if response.count > len(rows):
            rows.append((("", "", "", ""), f"... and {response.count - len(rows)} more"))
        rows.append((_usage_cells(response.total), "total"))
        titles = ("SIZE", "KEYS", "OLD SIZE", "OLD REVISIONS", "PREFIX")
        return format_columns(titles, [(*numbers, prefix) for numbers, prefix in rows])

    session.printer.print_response(response, simple)


def _usage_cells(group: pb.Usage) -> tuple[str, str, str, str]:
    return (
        format_size(group.size),
        f"{group.keys:,}",
        format_size(group.old_size),
        f"{group.old_revisions:,}",
    )


@command(
    "top",
    "[options] [prefix]",
    *_GROUPING_FLAGS,
    flag("interval", SECONDS, 2.0, "Duration of the sample."),
    flag("limit", UINT, 10, "Maximum number of rows in each list."),
    switch("by-connection", "Show each connection of a client separately."),
    cluster_flag(),
)
def top(
    session: CommandSession,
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
        grouping=pb.Grouping(prefix=prefix_argument(args), depth=depth, delimiter=separator),
        milliseconds=max(1, round(interval * 1000)),
        by_connection=by_connection,
    )
    endpoints = target_endpoints(session, cluster)
    timeout_s = interval + session.settings.command_timeout
    responses = call_each_endpoint(
        session, endpoints, lambda client: client.call(TOP_METHOD, request, timeout_s)
    )
    succeeded = [each for each in responses if not isinstance(each, CtlRequestError)]
    for endpoint, each in zip(endpoints, responses, strict=True):
        if isinstance(each, CtlRequestError):
            if not succeeded:
                raise each
            click.echo(f"{endpoint} did not respond: {each.text}", err=True)
    response = _merge_top_responses(succeeded)
    session.printer.print_response(response, lambda: _format_top(response, limit))


def _merge_top_responses(responses: Sequence[pb.TopResponse]) -> pb.TopResponse:
    """Merges the `top` responses of several members by summing the traffic counters of each prefix,
    client and user.
    """
    if len(responses) == 1:
        return responses[0]
    merged = pb.TopResponse(milliseconds=max(each.milliseconds for each in responses))
    merged.header.CopyFrom(responses[0].header)
    merged.total.CopyFrom(_sum_loads([each.total for each in responses]))
    for field_name in ("prefixes", "clients", "users"):
        by_name: dict[bytes, list[pb.Load]] = {}
        for response in responses:
            for load in getattr(response, field_name):
                by_name.setdefault(load.name, []).append(load)
        sums = [_sum_loads(each) for each in by_name.values()]
        sums.sort(key=lambda each: each.reads + each.writes + each.events, reverse=True)
        getattr(merged, field_name).extend(sums)
    return merged


def _sum_loads(loads: Sequence[pb.Load]) -> pb.Load:
    numbers = [each for each in pb.Load.DESCRIPTOR.fields_by_name if each != "name"]
    return pb.Load(
        name=loads[0].name,
        **{each: sum(getattr(load, each) for load in loads) for each in numbers},
    )


def _format_top(response: pb.TopResponse, limit: int) -> str:
    """Formats a TopResponse as tables of rates by prefix, client and user."""
    seconds = response.milliseconds / 1000

    def row(load: pb.Load, label: str) -> tuple[str, ...]:
        pairs = (
            (load.reads, load.read_bytes),
            (load.writes, load.written_bytes),
            (load.events, load.event_bytes),
        )
        rates = [
            part
            for number, size in pairs
            for part in (f"{number / seconds:,.0f}", format_size(round(size / seconds)))
        ]
        return *rates, str(load.watchers), label

    titles = ("READS/S", "BYTES/S", "WRITES/S", "BYTES/S", "EVENTS/S", "BYTES/S", "WATCHERS")
    parts = [format_columns((*titles, "PREFIX"), [
        row(response.total, "total"),
        *(row(each, format_key(each.name)) for each in response.prefixes[:limit]),
    ])]  # fmt: skip
    if response.clients:
        rows = [
            row(each, format_name(each.name) or "(gateway)") for each in response.clients[:limit]
        ]
        parts.append(format_columns((*titles, "CLIENT"), rows))
    if any(each.name for each in response.users):
        rows = [
            row(each, format_name(each.name) or "(anonymous)") for each in response.users[:limit]
        ]
        parts.append(format_columns((*titles, "USER"), rows))
    return "\n".join(parts)


@command(
    "history",
    "[options] <key>",
    flag("limit", UINT, 20, "Maximum number of revisions; 0 for all."),
    flag("since", SOURCE, "", f"Also search the archive, back to this point: {TIME_SPEC_HELP}."),
    *SNAPSHOT_FLAGS,
)
def history(
    session: CommandSession,
    args: tuple[str, ...],
    limit: int,
    since: str,
    snapshot: str,
    skip_hash_check: bool,
) -> None:
    """Show the revisions of a key, newest first.

    Compacted revisions come from the member's local backups. With --since, they come from the
    archive, if the cluster has one.
    """
    if len(args) != 1:
        raise bad_arguments_error("history command needs one argument as key")
    (key,) = as_bytes(args)
    if source := snapshot_source(snapshot, skip_hash_check):
        if since:
            raise bad_arguments_error("--since searches the archive, so it excludes --snapshot")
        response = source.history(key)
        if session.printer.name != "simple":
            response.more = 0 < limit < len(response.revisions)
            del response.revisions[limit or len(response.revisions) :]
            session.printer.print_response(response, str)
            return
        revisions = iter(response.revisions)
    elif session.printer.name != "simple":
        request = pb.HistoryRequest(key=key, limit=limit or _MAX_REVISIONS)
        response = session.client.call(HISTORY_METHOD, request)
        if since:
            archived = pb.ArchivedHistoryRequest(
                key=key, since=parse_time_spec(since), limit=request.limit
            )
            response = call_archive(session.client, ARCHIVED_HISTORY_METHOD, archived)
        elif response.compact_revision and not response.more:
            oldest = response.revisions[-1].event.kv.mod_revision if response.revisions else 0
            older = _fetch_compacted(session.client, key, None, oldest)
            response.revisions.extend(islice(older, request.limit - len(response.revisions)))
            response.more = next(older, None) is not None
        session.printer.print_response(response, str)
        return
    else:
        revisions = _fetch_revisions(session.client, key, parse_time_spec(since) if since else None)
    oldest_printed = 0
    for number, (each, before) in enumerate(_with_previous(revisions)):
        if number == limit != 0:
            click.echo("... older revisions omitted: raise --limit")
            return
        click.echo(_format_revision(each, before), nl=False)
        last_value = before.event.kv if before is not None else kv.KeyValue()
        is_restorable = not is_lock_key(last_value) and (before is not None or not snapshot)
        if not number and each.event.type == kv.Event.DELETE and is_restorable:
            revision = each.event.kv.mod_revision - 1
            flags: dict[str, ShellValue] = {
                "snapshot": snapshot or False,
                "skip-hash-check": skip_hash_check,
                "at": revision,
                "deleted": True,
                "exact": True,
            }
            hint = session.suggest("rusd ctl restore", key, flags=flags)
            condition = ", unless its lease has ended" if last_value.lease else ""
            click.echo(f"  (`{hint}` restores it{condition})")
        oldest_printed = each.event.kv.mod_revision
    if not oldest_printed:
        hint = "it never existed, or was deleted and compacted"
        hint += "" if snapshot else "; --since also searches the archive"
        raise CommandError(f"found no revision of the key {format_key(key)}\n{hint}")


def _fetch_revisions(
    client: CtlClient, key: bytes, since: pb.HistoryPoint | None
) -> Iterator[pb.Revision]:
    """Yields a key's revisions, newest first, including those of `_fetch_compacted`."""
    request = pb.HistoryRequest(key=key)
    while True:
        response = client.call(HISTORY_METHOD, request)
        yield from response.revisions
        if response.revisions:
            request.before = response.revisions[-1].event.kv.mod_revision
        if not response.more:
            break
    # If the cluster was never compacted, it has the whole history, and backups add nothing.
    if response.compact_revision > 0:
        for number, each in enumerate(_fetch_compacted(client, key, since, request.before)):
            if not (number or request.before) and each.event.type == kv.Event.PUT:
                click.echo("The key was deleted later, at a revision that no backup has.", err=True)
            yield each


def _fetch_compacted(
    client: CtlClient, key: bytes, since: pb.HistoryPoint | None, before: int
) -> Iterator[pb.Revision]:
    """Yields a key's revisions below `before`, unless that is 0, newest first. They come from the
    archive back to the point `since`, or without that from the member's local backups.
    """
    request = pb.ArchivedHistoryRequest(key=key, since=since, before=before, is_local=since is None)
    while True:
        try:
            response = call_archive(client, ARCHIVED_HISTORY_METHOD, request)
        except NoArchiveError:
            # A member of an earlier release, or without the extension, has no backups to read.
            if since is None:
                return
            raise
        yield from response.revisions
        if not response.more:
            return
        request.before = response.revisions[-1].event.kv.mod_revision


def _with_previous(
    revisions: Iterator[pb.Revision],
) -> Iterator[tuple[pb.Revision, pb.Revision | None]]:
    """Pairs each revision with the next older one, or with None for the oldest."""
    newer = next(revisions, None)
    while newer is not None:
        older = next(revisions, None)
        yield newer, older
        newer = older


def _format_revision(revision: pb.Revision, before: pb.Revision | None) -> str:
    """Formats one revision of a key, with its difference from the revision `before` it."""
    pair = revision.event.kv
    deleted = revision.event.type == kv.Event.DELETE
    existed = before is not None and before.event.type == kv.Event.PUT
    action = "deleted" if deleted else f"version {pair.version}"
    head = click.style(f"revision {pair.mod_revision}", fg="cyan")
    by = f" by {format_name(revision.user)}" if revision.user else ""
    text = f"{head}  {format_local_time(revision.time)}  {action}{by}\n"
    if deleted:
        return text
    older = before.event.kv if before is not None and existed else None
    if older is None and pair.version > 1:
        text += "  (older revisions are compacted)\n"
    elif older is not None and (older.create_revision, older.version + 1) != (
        pair.create_revision,
        pair.version,
    ):
        text += "  (revisions between this one and the next are compacted)\n"
    return text + "".join(f"{line}\n" for line in diff_lines(older, pair))


def fetch_diff(
    client: CtlClient, prefix: bytes, before: pb.HistoryPoint, after: pb.HistoryPoint
) -> Iterator[pb.DiffResponse]:
    """Yields, page by page, the keys under `prefix` that differ between the revisions or times
    `before` and `after`. Falls back to the backup archive if either is compacted.
    """
    request = pb.DiffRequest(prefix=prefix, before=before, after=after)
    for point in request.before, request.after:
        if point.HasField("time"):
            try:
                point.revision = revision_at(client, point)
            except CtlRequestError as error:
                if not is_history_unavailable(error):
                    raise
                # The member cannot map this time to a revision. If the time is the start of the
                # diff, still try the Diff RPC, which takes a start before the first write to mean
                # revision 1. The RPC has no such rule for the end of the diff, so in that case
                # compute the diff from the backup archive.
                if point is request.after:
                    yield from diff_from_archive(client, prefix, before, after)
                    return
    while True:
        try:
            response = client.call(DIFF_METHOD, request)
        except CtlRequestError as error:
            if not is_history_unavailable(error):
                raise
            # If this is not the first page, a compaction happened between two pages. Continue from
            # the archive with the same two revisions as the earlier pages.
            if request.after_key:
                before = request.before
                after = request.after
            yield from diff_from_archive(client, prefix, before, after, request.after_key)
            return
        yield response
        if not response.more:
            return
        request.before.revision = response.before_revision
        request.after.revision = response.after_revision
        request.after_key = changed_key(response.changes[-1])


def changed_key(change: pb.Change) -> bytes:
    """Returns the key that a change applies to."""
    return change.before.key or change.after.key


def before_and_after(change: pb.Change) -> KeyChange:
    """Returns the key-value before and after a change. None means that the key did not exist."""
    return (
        change.before if change.HasField("before") else None,
        change.after if change.HasField("after") else None,
    )


@command(
    "diff",
    "[options] [prefix]",
    flag("from", SOURCE, "", f"The first point to compare: {TIME_SPEC_HELP}."),
    flag("to", SOURCE, "", "The second point, in the same syntax; now by default."),
    *SNAPSHOT_FLAGS,
    flag("to-snapshot", SOURCE, "", "Read the second point from this snapshot file."),
    switch("keys-only", "Print only the keys."),
)
def diff(
    session: CommandSession,
    args: tuple[str, ...],
    to: str,
    snapshot: str,
    to_snapshot: str,
    skip_hash_check: bool,
    keys_only: bool,
    **flags: str,
) -> None:
    """Show the keys that differ between two points in history.

    --snapshot compares a file with the cluster. With --from, both points are in that file instead.
    """
    if not (flags["from"] or snapshot):
        raise bad_arguments_error(f"diff command needs --snapshot, or --from: {TIME_SPEC_HELP}")
    first, second = (
        parse_time_spec(each) if each else pb.HistoryPoint() for each in (flags["from"], to)
    )
    prefix = prefix_argument(args)

    def simple(response: pb.DiffResponse) -> str:
        text = ""
        for each in response.changes:
            before, after = before_and_after(each)
            text += f"{change_type(before, after):8} {format_key(changed_key(each))}\n"
            if not keys_only:
                text += "".join(f"{line}\n" for line in diff_lines(before, after))
        return text

    with ExitStack() as stack:
        if snapshot or to_snapshot:
            paths = snapshot, to_snapshot or (snapshot if flags["from"] else "")
            sources = [snapshot_source(path, skip_hash_check) if path else None for path in paths]
            keys = prefix_range(prefix)
            before, after = (
                stack.enter_context(source.keys(keys, point))
                if source
                else cluster_keys(session.client, keys, point)
                for source, point in zip(sources, (first, second), strict=True)
            )
            click.echo(
                f"comparing revision {before.revision} of {paths[0] or 'the cluster'} with "
                f"revision {after.revision} of {paths[1] or 'the cluster'}",
                err=True,
            )
            pages = _diff_pages(before, after)
        elif skip_hash_check:
            raise bad_arguments_error("--skip-hash-check needs --snapshot")
        else:
            pages = fetch_diff(session.client, prefix, first, second)
        for response in pages:
            session.printer.print_response(response, partial(simple, response))


def _diff_pages(before: KeySet, after: KeySet) -> Iterator[pb.DiffResponse]:
    """Compares two sets of keys, and yields the pages with which a member would respond."""
    new_page = partial(
        pb.DiffResponse, before_revision=before.revision, after_revision=after.revision
    )
    page = new_page()
    size = 0
    for old, new in compare(before.kvs, after.kvs):
        if size > _DIFF_PAGE_BYTES:
            page.more = True
            yield page
            page = new_page()
            size = 0
        size += page.changes.add(before=old, after=new).ByteSize()
    yield page
