"""The `rusd archive` commands, which inspect and restore the archive: the cluster's continuous
backup in an object store.
"""

import json
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from rusd.cli.ctl.archive_status import fetch_archive_status, finite_or_none
from rusd.cli.ctl.base import command
from rusd.cli.ctl.errors import CommandError, bad_arguments_error, unsupported_format_error
from rusd.cli.ctl.flags import TEXT, TIME_SPEC_HELP, flag
from rusd.cli.ctl.session import CommandSession
from rusd.cli.ctl.snapshot import (
    NEW_MEMBER_FLAGS,
    announce_bump,
    new_member_directories,
    new_member_identity,
    print_next_steps,
    progress_bar,
)
from rusd.cli.ctl.time_spec import parse_time_spec
from rusd.cli.table import format_size
from rusd.diagnosis.archive_status import describe_recovery_point
from rusd.runtime.files import exists
from rusd.runtime.redaction import redact_urls

if TYPE_CHECKING:
    from rusd.backup.restore import RevisionBump
    from rusd.extensions.archive.catalog import Catalog
    from rusd.extensions.archive.inspection import TimelineReport
    from rusd.extensions.archive.restore import RecoveryTarget
    from rusd.pb.archive_pb2 import Header
    from rusd.storage.restore_staging import StagedRestore

_STATUS_RETRY_S: Final = 10.0
_RESTORE_RETRY_S: Final = 120.0
_KEY_FILE_VARIABLE: Final = "ETCD_ARCHIVE_KEY_FILE"
_KEY_HELP: Final = "Key file of an encrypted archive."
_TIMELINE_HELP: Final = "One of the timelines that `status URL` lists."

_URL_ARGUMENT: Final = click.argument("url", envvar="ETCD_ARCHIVE_URL")
_KEY_FILE_OPTION: Final = click.option(
    "--archive-key-file", "key_file", default="", envvar=_KEY_FILE_VARIABLE, help=_KEY_HELP
)
_TIMELINE_OPTION: Final = click.option("--timeline", default="", help=_TIMELINE_HELP)


class _RedactingGroup(click.Group):
    """A group whose usage errors do not repeat the credentials in a misplaced URL."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            if (message := redact_urls(error.message)) != error.message:
                raise click.UsageError(message, error.ctx) from None
            raise


@click.group(cls=_RedactingGroup)
def archive() -> None:
    """Inspect continuous backups, and restore to a point in time."""


@command(
    "status",
    "[url]",
    flag("archive-key-file", TEXT, "", f"{_KEY_HELP} Without it, objects are not authenticated."),
    flag("timeline", TEXT, "", _TIMELINE_HELP),
)
def status(
    session: CommandSession, args: tuple[str, ...], archive_key_file: str, timeline: str
) -> None:
    """Show the age of the archive's newest restorable point. Exit with 1 if archiving is failing.

    With a URL, read the object store. Without one, show the status that the members report.
    """
    output_format = session.printer.name
    if output_format not in ("simple", "json"):
        raise unsupported_format_error(output_format)
    if len(args) > 1 or (not args and (archive_key_file or timeline)):
        raise bad_arguments_error("--archive-key-file and --timeline need exactly one URL")
    if args:
        key_file = archive_key_file or os.environ.get(_KEY_FILE_VARIABLE, "")
        lines, document = _read_archive_status(args[0], key_file, timeline)
    elif (cluster := fetch_archive_status(session)) is not None:
        lines = list(cluster.lines())
        document = cluster.to_json()
    else:
        raise CommandError(
            "the cluster has no archive. Run `rusd config set archive-url URL`. The members need"
            " archive among their --extensions"
        )
    click.echo(json.dumps(document) if output_format == "json" else "\n".join(lines))
    if not document["healthy"]:
        raise CommandError


archive.add_command(status)


def _read_archive_status(
    url: str, key_file: str, timeline_name: str
) -> tuple[list[str], dict[str, object]]:
    """Reads the backup archive at `url` directly from the object store, and returns its status as
    text lines and as a JSON document.

    `timeline_name` selects one timeline (one cluster lifetime's backups); "" reports all of them.
    """
    with open_catalog(url, key_file, _STATUS_RETRY_S, needs_key=False) as catalog:
        from rusd.extensions.archive.inspection import inspect_timeline

        timelines = (
            [catalog.choose_timeline(timeline_name)]
            if timeline_name
            else list(catalog.timelines.values())
        )
        reports = [inspect_timeline(catalog, each, time.time()) for each in timelines]
        details = [line for each in reports for line in _timeline_lines(catalog, each)]
    current = [each for each in reports if timeline_name or each.is_candidate]
    age_s = current[0].age_s if current else float("inf")
    failure = ""
    if len(current) == 1:
        failure = current[0].failure
        summary = f"{f'FAILING: {failure}' if failure else 'OK'}; {describe_recovery_point(age_s)}"
    else:
        failure = f"there are {len(current)} candidate timelines. Choose one with --timeline NAME"
        summary = f"AMBIGUOUS: {failure}"
        age_s = float("inf")
    document: dict[str, object] = {
        "url": url,
        "healthy": not failure,
        "failure": failure or None,
        "recovery_point_age_seconds": finite_or_none(age_s),
        "timelines": [_timeline_to_json(each, bool(key_file)) for each in reports],
    }
    return [f"{url}: {summary}", *details], document


def _timeline_lines(catalog: "Catalog", report: "TimelineReport") -> Iterator[str]:
    from rusd.extensions.archive.catalog import describe_end

    timeline = report.timeline
    header = report.timeline.header
    yield f"timeline {timeline.name}{'' if report.is_candidate else ' (superseded)'}"
    yield f"  {catalog.describe_timeline(timeline)}"
    if report.newest_header is not None:
        yield f"  newest restorable point: {describe_end(report.newest_header)}"
    if report.oldest_header is not None:
        yield f"  oldest restorable point: {describe_end(report.oldest_header)}"
    security = "not encrypted"
    if header is not None and header.key_id:
        has_key = catalog.keyring.find(header.key_id) is not None
        security = "encrypted" if has_key else "encrypted, not authenticated without the key"
    size = format_size(timeline.listing.size)
    yield f"  base backups: {report.base_backup_count}; {size}; {security}"
    if report.failure and report.is_candidate:
        yield f"  problem: {report.failure}"
    yield from (f"  gap: {gap}" for gap in report.gaps)


def _timeline_to_json(report: "TimelineReport", has_key: bool) -> dict[str, object]:
    def point(header: "Header | None") -> dict[str, int] | None:
        if header is None:
            return None
        end = header.end
        return {"index": end.index, "revision": end.revision, "time": header.time // 1000}

    header = report.timeline.header
    return {
        "name": report.timeline.name,
        "parent": (header.parent.name if header is not None else "") or None,
        "candidate": report.is_candidate,
        "failure": report.failure or None,
        "recovery_point_age_seconds": finite_or_none(report.age_s),
        "newest": point(report.newest_header),
        "oldest": point(report.oldest_header),
        "base_backups": report.base_backup_count,
        "size_bytes": report.timeline.listing.size,
        "encrypted": header is not None and bool(header.key_id),
        "authenticated": has_key and header is not None,
        "gaps": report.gaps,
    }


@archive.command(params=[*NEW_MEMBER_FLAGS])
@_URL_ARGUMENT
@_KEY_FILE_OPTION
@click.option("--at", help=f"The point to restore: {TIME_SPEC_HELP}.  [default: the newest]")
@click.option("--at-index", type=click.IntRange(1, 2**62), help="Restore this log index instead.")
@_TIMELINE_OPTION
@click.option(
    "--accept-data-loss",
    is_flag=True,
    help="Restore the last point before a gap, or a point that lacks keys or leases.",
)
@click.option(
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write a snapshot file instead.",
)
@click.option(
    "--bump-revision",
    type=click.IntRange(0, 2**62),
    help="Amount to add to the restored revision.  [default: above all that clients have seen]",
)
def restore(
    url: str,
    key_file: str,
    at: str | None,
    at_index: int | None,
    timeline: str,
    accept_data_loss: bool,
    output: Path | None,
    data_dir: str,
    wal_dir: str,
    bump_revision: int | None,
    **member_flags: Any,
) -> None:
    """Create the data directory of a member of a new cluster, with the state at a point in time.

    Run it for every member with the same point, then start them with the same names and URLs. It
    restores exactly the state at one log position, which it prints, or it fails.
    """
    from rusd.backup.restore import restore_staged
    from rusd.statemachine.ids import cluster_id
    from rusd.storage.restore_staging import RestoreError, staged_restore

    if output is not None and bump_revision is None:
        bump_revision = 0  # The restore of the snapshot file bumps the revision.
    identity = new_member_identity(**member_flags)
    path, wal_dir = (output, "") if output else new_member_directories(data_dir, wal_dir, identity)
    try:
        if output is not None and exists(output):
            raise RestoreError(f"{output} already exists")
        with open_catalog(url, key_file, _RESTORE_RETRY_S) as catalog:
            from rusd.extensions.archive.restore import prepare_recovery
            from rusd.extensions.archive.verify import count_mismatch

            chosen = catalog.choose_timeline(timeline)
            target = recovery_target(at, at_index)
            if not timeline:
                _warn_of_deleted_successor(catalog, chosen.name)
            with _staged_output(output) if output else staged_restore(path, wal_dir) as staged:
                recovery = prepare_recovery(
                    catalog, chosen, target, staged.directory, progress_bar, accept_data_loss
                )
                chain = recovery.chain
                point = recovery.point
                bump = _revision_bump(catalog, point.revision, bump_revision)
                bump = bump._replace(saved_at=point.time_ms // 1000)
                announce_bump(bump)
                # Derive the cluster ID from the restored point. Members that were restored to
                # different points then reject each other, instead of forming one cluster with
                # different data.
                state = f"{chain.timeline.name} {point.index} {point.revision} {bump.min_revision}"
                salt = int.from_bytes(sha256(state.encode()).digest()[:8], "big")
                identity = identity._replace(cluster_id=cluster_id([identity.cluster_id, salt]))
                with (
                    chain.open(point, keeps_history=not bump.mark_compacted) as backup,
                    progress_bar("Restoring", backup.size) as advance,
                ):
                    metadata = restore_staged(backup, identity, staged, bump, advance)
                mismatch = count_mismatch(chain, point, staged.directory)
                if mismatch and not accept_data_loss:
                    raise RestoreError(
                        f"{mismatch}. Choose an earlier point, or pass --accept-data-loss"
                    )
    except RestoreError as error:
        raise CommandError(str(error)) from None
    for warning in filter(None, (*recovery.warnings, mismatch)):
        click.echo(f"Warning: {warning}", err=True)
    click.echo(
        f"Restored timeline {chain.timeline.name} at {point} to {path}"
        + (f"; it continues at revision {metadata.revision}" if bump_revision else "")
    )
    if output is None:
        print_next_steps(identity, path)


def _warn_of_deleted_successor(catalog: "Catalog", timeline: str) -> None:
    """Warns if `timeline` may be the only candidate because a later one was deleted. This is no
    error, because operators also delete the timelines of their drills.
    """
    from rusd.extensions.archive.layout import find_deleted_successor

    later = find_deleted_successor(catalog.store, timeline)
    if later and later not in catalog.timelines:
        click.echo(
            f"Warning: the later timeline {later} was deleted. If it had newer data, remove its"
            " delete markers from the bucket, and restore again",
            err=True,
        )


def recovery_target(at: str | None, at_index: int | None) -> "RecoveryTarget":
    """Returns the recovery target that --at or --at-index selects; the newest point by default."""
    from rusd.extensions.archive.restore import RecoveryTarget

    if at is None:
        return RecoveryTarget(index=at_index)
    if at_index is not None:
        raise bad_arguments_error("--at and --at-index exclude each other")
    point = parse_time_spec(at)
    if point.WhichOneof("point") == "time":
        return RecoveryTarget(time_ms=1000 * point.time)
    return RecoveryTarget(revision=point.revision)


def _revision_bump(catalog: "Catalog", revision: int, amount: int | None) -> "RevisionBump":
    """Returns the bump for a restore of `revision`, with --bump-revision=`amount`."""
    from rusd.backup.restore import RevisionBump

    headers = [each.header for each in catalog.timelines.values() if each.header is not None]
    bump = RevisionBump.from_flag(amount, max((each.end.revision for each in headers), default=0))
    # The restored point may be later than its last record, so the amount is added to `revision`.
    return bump._replace(revisions=0, min_revision=revision + bump.revisions)


@archive.command()
@_URL_ARGUMENT
@_KEY_FILE_OPTION
@_TIMELINE_OPTION
def verify(url: str, key_file: str, timeline: str) -> None:
    """Restore the newest point into a temporary directory, and compare it with the cluster's state.

    It covers the newest base backup and all later changes: keys, leases, users and roles.
    """
    with (
        open_catalog(url, key_file, _RESTORE_RETRY_S) as catalog,
        tempfile.TemporaryDirectory(prefix="rusd-archive-") as scratch,
    ):
        from rusd.extensions.archive.verify import verify as verify_timeline

        click.echo(str(verify_timeline(catalog, timeline, Path(scratch), progress_bar)))


@archive.command()
@_URL_ARGUMENT
@_KEY_FILE_OPTION
@click.option("--timeline", required=True, help=_TIMELINE_HELP)
@click.option("--force", is_flag=True, help="Delete even a live or the last usable timeline.")
@click.option("--yes", is_flag=True, help="Do not prompt for confirmation.")
def delete(url: str, key_file: str, timeline: str, force: bool, yes: bool) -> None:
    """Delete a timeline that is no longer needed. Retention never does that."""
    # Safety: an empty name, as from an unset shell variable, must not select the current timeline
    # for deletion.
    if not timeline:
        raise bad_arguments_error("--timeline needs a name. `rusd archive status URL` lists them")
    with open_catalog(url, key_file, _RESTORE_RETRY_S, needs_key=False) as catalog:
        from rusd.extensions.archive.errors import ArchiveError
        from rusd.extensions.archive.inspection import check_deletable, delete_timeline

        chosen = catalog.choose_timeline(timeline)
        try:
            if not force:
                check_deletable(catalog, chosen, time.time())
        except ArchiveError as error:
            raise CommandError(f"{error}. To delete it anyway, pass --force") from None
        size = format_size(chosen.listing.size)
        if not yes:
            click.echo(
                f"Timeline {timeline} ({size}) {catalog.describe_timeline(chosen)}.", err=True
            )
            click.confirm("Delete it permanently?", abort=True, err=True)
        delete_timeline(catalog, chosen)
    click.echo(f"Deleted timeline {timeline} ({size})")


@archive.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def keygen(file: Path) -> None:
    """Write a new key for --archive-key-file, in the format of age-keygen."""
    from rusd.pki.recovery_key import SecretKey

    # Safety: the backups that an overwritten key has encrypted would be lost.
    if exists(file):
        raise CommandError(f"{file} already exists: choose another name")
    try:
        SecretKey.generate().write(file, "The key of a rusd archive.")
    except OSError as error:
        raise CommandError(str(error)) from None
    click.echo(f"Wrote {file}. Keep a copy elsewhere: without it, the archive cannot be restored.")


@contextmanager
def open_catalog(
    url: str, key_file: str, retry_s: float, needs_key: bool = True
) -> Iterator["Catalog"]:
    """Opens the backup archive at `url`, and yields the catalog of its contents. Read errors,
    including those inside the `with` block, are raised as `CommandError`.

    A caller of the command can pass an open `ObjectStore` as click's `obj`, which replaces `url`.
    """
    from rusd.extensions.archive.catalog import Catalog
    from rusd.extensions.archive.codec import Keyring
    from rusd.extensions.archive.objectstore.connect import open_store
    from rusd.extensions.archive.restore import READ_ERRORS

    try:
        keyring = replace(Keyring.load(key_file), skips_authentication=not (needs_key or key_file))
        with closing(click.get_current_context().obj or open_store(url, retry_s)) as store:
            catalog = Catalog(store, keyring)
            if not catalog.timelines:
                raise CommandError(f"there is no archive at {url}")
            yield catalog
    except READ_ERRORS as error:
        raise CommandError(str(error)) from None


@contextmanager
def _staged_output(output: Path) -> "Iterator[StagedRestore]":
    """Yields temporary paths to restore to, and then exports that data as the snapshot file
    `output`, which appears completely or not at all.
    """
    from rusd.backup.export_file import check_file_target, export_to_file
    from rusd.storage.datadir import current_database, lock_directory, wal_directory
    from rusd.storage.restore_staging import StagedRestore

    check_file_target(output)
    scratch = output.with_name(f".{output.name}.part")
    with ExitStack() as stack:
        stack.callback(os.close, lock_directory(scratch))
        stack.callback(shutil.rmtree, scratch)
        data = scratch / "data"
        # Remove any partial data that an earlier, killed run of this command left behind.
        shutil.rmtree(data, ignore_errors=True)
        data.mkdir()
        yield StagedRestore(data, wal_directory(data, ""))
        export_to_file(current_database(data / "member"), output, progress_bar)
