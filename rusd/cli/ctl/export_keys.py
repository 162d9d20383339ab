"""The `export` and `apply` commands, which keep the keys of a prefix in a YAML file."""

import os
import sys
from base64 import b64encode
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path
from typing import Any, Final

import click

from rusd.cli.ctl.base import as_bytes, command
from rusd.cli.ctl.errors import (
    CommandError,
    ExitCode,
    bad_arguments_error,
    unsupported_format_error,
)
from rusd.cli.ctl.flags import SOURCE, TIME_SPEC_HELP, flag, switch
from rusd.cli.ctl.keys.changes_since_export import ChangesSinceExport
from rusd.cli.ctl.keys.comparison import KeyChange, compare
from rusd.cli.ctl.keys.export_format import as_text, write_export
from rusd.cli.ctl.keys.export_reader import read_export
from rusd.cli.ctl.keys.key_table import KeyTable
from rusd.cli.ctl.keys.locks import is_lock_key
from rusd.cli.ctl.keys.plan import Plan, format_key_count
from rusd.cli.ctl.keys.snapshot_flags import SNAPSHOT_FLAGS, snapshot_source
from rusd.cli.ctl.keys.sources import cluster_keys
from rusd.cli.ctl.keys.writer import PLAN_FLAGS, PlanOptions, carry_out
from rusd.cli.ctl.session import CommandSession
from rusd.cli.ctl.time_spec import parse_time_spec
from rusd.config.go_literals import format_name
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.ranges import prefix_range

_MAX_LISTED_KEYS: Final = 50


@command(
    "export",
    "[options] <prefix>",
    flag("at", SOURCE, "", f"Export the keys at a past point: {TIME_SPEC_HELP}."),
    *SNAPSHOT_FLAGS,
    switch("drop-leases", "Export keys with leases too; `apply` adds them as permanent keys."),
)
def export(
    session: CommandSession,
    args: tuple[str, ...],
    at: str,
    snapshot: str,
    skip_hash_check: bool,
    drop_leases: bool,
) -> None:
    """Write the keys under a prefix to standard output, as YAML for `apply`.

    All keys are read at one revision. Keys with leases are left out, and listed on standard error.
    """
    if len(args) != 1:
        raise bad_arguments_error("export command needs one argument as prefix; '' for all keys")
    if session.printer.name not in ("simple", "yaml"):
        raise unsupported_format_error(session.printer.name)
    (prefix,) = as_bytes(args)
    keys = prefix_range(prefix)
    point = parse_time_spec(at) if at else None
    exported = skipped = 0

    def permanent(kvs: Iterable[KeyValue]) -> Iterator[KeyValue]:
        nonlocal exported, skipped
        for each in kvs:
            # Safety: a file has no leases, so `apply` would add a key that never expires.
            if not each.lease or (drop_leases and not is_lock_key(each)):
                exported += 1
                yield each
                continue
            skipped += 1
            if skipped <= _MAX_LISTED_KEYS:
                click.echo(f"skip     {format_name(each.key)} (it has a lease)", err=True)

    with ExitStack() as stack:
        if source := snapshot_source(snapshot, skip_hash_check):
            found = stack.enter_context(source.keys(keys, point))
        else:
            # The prompt for a password must not end up in the file.
            with redirect_stdout(sys.stderr):
                client = session.client
            found = cluster_keys(client, keys, point)
        write_export(prefix, permanent(found.kvs), sys.stdout.buffer, found.cluster_id)
        sys.stdout.buffer.flush()
    summary = f"exported {format_key_count(exported)} at revision {found.revision}"
    if skipped:
        summary += f"; skipped {format_key_count(skipped)} with a lease (see --drop-leases)"
    click.echo(summary, err=True)


@command(
    "apply",
    "[options] <file>",
    switch("delete", "Also delete the keys under the file's prefix that the file lacks."),
    switch("overwrite", "Also undo the changes that the cluster has had since the export."),
    *PLAN_FLAGS,
)
def apply(
    session: CommandSession, args: tuple[str, ...], delete: bool, overwrite: bool, **plan_flags: Any
) -> None:
    """Write the keys of a file from `export` that differ in the cluster; - is standard input.

    It lists the keys, and prompts for confirmation. It stops instead of overwriting a key that
    changes in the meantime. If it is interrupted, a second run writes the rest. If one of the keys
    has changed in the cluster since the export, it writes nothing without --overwrite. The file may
    also be JSON.
    """
    if len(args) != 1:
        raise bad_arguments_error("apply command needs one argument as file; - for standard input")
    options = PlanOptions(**plan_flags)
    kept = 0

    def without_deletions(changes: Iterable[KeyChange]) -> Iterator[KeyChange]:
        nonlocal kept
        for current, wanted in changes:
            if wanted is not None:
                yield current, wanted
            elif current is not None and not current.lease:
                kept += 1

    with ExitStack() as stack:
        table = stack.enter_context(KeyTable())
        is_stdin = args[0] == "-"
        stream = sys.stdin.buffer if is_stdin else stack.enter_context(Path(args[0]).open("rb"))
        name = "standard input" if is_stdin else args[0]
        prefix, wanted, stamp = read_export(stream, name, table)
        if is_stdin:
            stack.enter_context(
                _prompting_on_terminal(required=not (options.yes or options.dry_run))
            )
        keys = prefix_range(prefix)
        found = cluster_keys(session.client, keys)
        changes = compare(found.kvs, wanted)
        warning = None
        if stamp is None:
            changes = _rejecting_base64_text(changes)
        # A new cluster with the flags of the exported one has its ID, but not its revisions.
        elif stamp.cluster == found.cluster_id and stamp.revision <= found.revision:
            warning = ChangesSinceExport(session.client, keys, stamp).describe
        else:
            click.echo(
                "the file is from another cluster, so changes since the export are not marked"
            )
        # Safety: a key that the file lacks is deleted only on request.
        changes = changes if delete else without_deletions(changes)
        plan = Plan(stack.enter_context(KeyTable()), changes, _keep_leases, warning)
        if kept:
            click.echo(f"keeping {format_key_count(kept)} that the file lacks (see --delete)")
        # Safety: the file has the old values of the keys that were not edited too, and nobody reads
        # the plan of a job.
        if (conflicts := plan.warning_counts.total()) and not (overwrite or options.dry_run):
            plan.show(every_key=False, values=options.diff)
            raise CommandError(
                "nothing was written, because the file would undo what has happened to "
                f"{format_key_count(conflicts)} since the export. Export again and repeat your "
                "edit, or pass --overwrite"
            )
        count = format_key_count(plan.write_count)
        where = ",".join(session.settings.endpoints)
        carry_out(session, plan, options, f"Write {count} to {where}?")
    click.echo(f"wrote {count}" if plan.write_count else "nothing to write")


def _rejecting_base64_text(changes: Iterable[KeyChange]) -> Iterator[KeyChange]:
    """Raises `CommandError` for a binary value that would become its base64 text. Exports of
    rusd 0.3 mark such values with the tag `!!binary`, which a conversion to JSON drops.
    """
    for current, wanted in changes:
        if (
            current is not None
            and wanted is not None
            and b"".join(wanted.value.split()) == b64encode(current.value)
            and as_text(current.value) is None
        ):
            raise CommandError(
                f"the file would replace the binary value of {format_name(current.key)} with its "
                "base64 text, probably because a tool has dropped the tag !!binary; export the "
                "keys again, or write each binary value as {base64: TEXT}",
                ExitCode.INVALID_INPUT,
            )
        yield current, wanted


def _keep_leases(current: KeyValue | None, wanted: KeyValue | None) -> str | None:
    """The `PlanRule` of `apply`. A file says nothing about leases, so they stay as they are."""
    if current is None or not current.lease:
        return None
    # Safety: `export` leaves out keys with leases, so their absence does not ask for a deletion.
    if wanted is None:
        return "it has a lease"
    wanted.lease = current.lease
    return None


@contextmanager
def _prompting_on_terminal(*, required: bool) -> Iterator[None]:
    """Makes prompts read from the terminal, because standard input was the file."""
    try:
        terminal = open(os.ctermid())  # noqa: SIM115
    except OSError:
        if required:
            raise bad_arguments_error(
                "standard input is the file, and there is no terminal on which to confirm: pass "
                "--yes or --dry-run"
            ) from None
        terminal = None
    piped = sys.stdin
    with terminal or ExitStack():
        sys.stdin = terminal or piped
        try:
            yield
        finally:
            sys.stdin = piped
