"""`rusd archive`: what an archive has, and a cluster as it was at any moment."""

import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from rusd.cli.ctl.archived import archive_lines, span
from rusd.cli.ctl.clicked import Program, as_click, option
from rusd.cli.ctl.commands import command
from rusd.cli.ctl.errors import Exit
from rusd.cli.ctl.flags import MOMENT
from rusd.cli.ctl.moments import moment, shown
from rusd.cli.ctl.session import Session
from rusd.cli.ctl.snapshot import OF_NEW_MEMBER, founding, progress
from rusd.cli.table import human

if TYPE_CHECKING:
    from rusd.archive.codec import Codec
    from rusd.archive.contents import Archived
    from rusd.archive.names import Plan, Timeline
    from rusd.storage.objects import Store

_AHEAD: Final = 1_000_000
"""Revisions that clients may have seen after the last one that the archive has."""
_ROUND: Final = 10_000_000
"""A restored cluster goes on with a multiple of this revision: with the same one at all members,
though another cluster may write to the archive meanwhile.
"""
_GAP: Final = "has a gap: revisions {} to {} cannot be restored"


@click.group(cls=Program)
def archive() -> None:
    """Look at the archive that --archive-url keeps, and bring back any moment of it."""


_URL: Final = click.argument("url", envvar="ETCD_ARCHIVE_URL")
_KEY: Final = click.option(
    "--archive-key-file",
    "key",
    default="",
    envvar="ETCD_ARCHIVE_KEY_FILE",
    help="The key of an encrypted archive.",
)


_TIMELINE: Final = click.option(
    "--timeline", default="", help="One that `status` lists, if there are several clusters'."
)


@command("status", "[url]")
def status(session: Session, words: tuple[str, ...]) -> None:
    """Show until when an archive is complete, how far it reaches back, and its size.

    Without a URL, the members say it of theirs.
    """
    if not words:
        found = list(archive_lines(session))
        if not found:
            raise Exit("the members keep no archive: --archive-url names one")
        click.echo("\n".join(found))
        return
    with _opened(words[0], "") as (_, __, timelines):
        for timeline in timelines:
            end = timeline.end()
            click.echo(timeline.name)
            if end is None:
                click.echo("  has no base yet")
                continue
            first, base = timeline.bases[0], timeline.bases[-1]
            last = max(part.time for part in timeline.chain(base))
            click.echo(
                f"  has all changes until {shown(int(last))} ({span(time.time() - last)} ago), "
                f"revision {end}\n"
                f"  reaches back to {shown(int(first.time))}, revision {first.last}\n"
                f"  {len(timeline.bases)} bases, {human(timeline.size)}"
            )
            for gap in timeline.gaps():
                click.echo(f"  {_GAP.format(*gap)}")


archive.add_command(as_click(status))


@archive.command(params=[*map(option, OF_NEW_MEMBER)])
@_URL
@_KEY
@click.option("--at", help=f"The moment to bring back: {MOMENT}.  [default: the last one]")
@_TIMELINE
@click.option(
    "--output", type=click.Path(dir_okay=False, path_type=Path), help="Make a backup file instead."
)
@click.option(
    "--bump-revision",
    type=click.IntRange(0, 2**62),
    help="How much to raise the latest revision.  [default: over all that clients have seen]",
)
def restore(
    url: str,
    key: str,
    at: str | None,
    timeline: str,
    output: Path | None,
    wal_dir: str,
    bump_revision: int | None,
    **of_member: Any,
) -> None:
    """Make the data directory of a member of a new cluster, as the cluster was at a moment.

    Run it for every member, with the same moment; then start rusd with the same names and URLs.
    """
    from rusd.backup.restore import Bump, RestoreError, must_be_free
    from rusd.backup.restore import restore as make
    from rusd.statemachine.identity import cluster_id

    data, identity = founding(**of_member)
    try:
        if output is None:
            must_be_free(data, "data-dir")
        elif output.exists():
            raise RestoreError(f"{output} is there already")
    except RestoreError as error:
        raise Exit(str(error)) from None
    with ExitStack() as stack:
        store, codec, found = stack.enter_context(_opened(url, key))
        line, plan = _planned(found, at, timeline)
        end = line.end()
        assert end is not None
        for gap in line.gaps():
            if gap[0] > end and not at:
                click.echo(f"the archive {_GAP.format(*gap)}", err=True)
        scratch = stack.enter_context(_scratch(output.parent if output else data.parent))
        plan, content = _fetched(store, codec, line, plan, scratch)
        stack.enter_context(content)
        bump = Bump(bump_revision or 0, mark_compacted=bool(bump_revision))
        if output is None and bump_revision is None:
            seen = max(each.last for each in found) + _AHEAD
            bump = Bump(mark_compacted=True, least=-(-seen // _ROUND) * _ROUND)
        content.has_history = not bump.mark_compacted  # else nobody could read it
        revision, reached = max([(plan.base.last, plan.base.time), *content.times])
        # A member that was restored to another moment is not of this cluster: the others refuse it.
        state = revision, int(1000 * reached), bump.revisions, bump.least
        identity = identity._replace(cluster_id=cluster_id([identity.cluster_id, *state]))
        made = scratch / "restored" if output else data
        with progress("Restoring", content.size) as advance:
            try:
                marks = make(content, identity, made, "" if output else wal_dir, bump, advance)
            except RestoreError as error:
                raise Exit(str(error)) from None
        if output:
            _export(made, output)
    click.echo(
        f"Restored {shown(int(reached))}, revision {revision}, to {output or data}"
        + (f"; it goes on with revision {marks.revision}" if bump.mark_compacted else "")
    )


@archive.command()
@_URL
@_KEY
@_TIMELINE
def verify(url: str, key: str, timeline: str) -> None:
    """Restore the last backup with its changes into a temporary folder, and compare it.

    A member notes the hash of all its keys with each base: the restored ones must have the same.
    """
    from rusd.archive.codec import Codec
    from rusd.archive.verifying import FAILURES
    from rusd.archive.verifying import verify as check
    from rusd.storage.objects import opened

    try:
        found = check(opened(url, makes_folder=False), Codec.with_key(key), timeline, progress)
    except FAILURES as error:
        raise Exit(str(error)) from None
    click.echo(str(found))


def _planned(found: "list[Timeline]", at: str | None, name: str) -> "tuple[Timeline, Plan]":
    """What to read for a moment; raise Exit."""
    from rusd.archive.names import GapError, Moment, chosen

    if name and name not in [each.name for each in found]:
        raise Exit(f"there is no timeline {name}: `rusd archive status` lists them")
    until = Moment()
    if at is not None:
        wanted = moment(at)
        is_time = wanted.WhichOneof("moment") == "time"
        until = Moment(time=wanted.time) if is_time else Moment(wanted.revision)
    try:
        timeline = chosen(found, until, name)
        return timeline, timeline.plan(until)
    except GapError as error:
        raise Exit(str(error)) from None


@contextmanager
def _opened(url: str, key: str) -> "Iterator[tuple[Store, Codec, list[Timeline]]]":
    """Open an archive; an error of its store ends the command."""
    from rusd.archive.codec import Codec, KeyFileError, UnreadableError
    from rusd.archive.contents import listed
    from rusd.backup.schema import SchemaError
    from rusd.bbolt import BboltError
    from rusd.storage.objects import StoreError, opened

    try:
        store = opened(url, makes_folder=False)
        found = listed(store)
        if not found:
            raise Exit(f"there is no archive at {url}")
        yield store, Codec.with_key(key), found
    except (StoreError, KeyFileError, UnreadableError, BboltError, SchemaError, OSError) as error:
        raise Exit(str(error)) from None


@contextmanager
def _scratch(folder: Path) -> Iterator[Path]:
    """A folder on the disk that the result needs, too; it is removed at the end."""
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".archive-", dir=folder) as path:
        yield Path(path)


def _fetched(
    store: "Store", codec: "Codec", timeline: "Timeline", plan: "Plan", folder: Path
) -> "tuple[Plan, Archived]":
    """What a plan names. Other parts take the place of a damaged one, if they have the same."""
    from rusd.archive.contents import DamagedPartError, fetch
    from rusd.archive.names import GapError, Moment

    damaged = []
    while True:
        try:
            with progress("Fetching", plan.size) as advance:
                return plan, fetch(store, codec, plan, Path(tempfile.mkdtemp(dir=folder)), advance)
        except DamagedPartError as error:
            damaged.append(error.part)
            other = timeline.plan_without(damaged, plan)
            if other is None:
                with suppress(GapError):
                    timeline.plan(Moment(error.part.before))
                    raise Exit(
                        f"{error}; to do without this object: --at {error.part.before}"
                    ) from None
                raise
            plan = other
            click.echo(f"{error.part.name} is damaged: other objects take its place", err=True)


def _export(data: Path, output: Path) -> None:
    """Make a backup file, with its checksum, from a data directory."""
    from rusd.backup.content import export
    from rusd.storage.folders import current
    from rusd.system import private_files

    with private_files(), output.open("xb") as file:
        export(current(data / "member"), file, int)
    digest = sha256()
    with output.open("rb+") as file:
        while piece := file.read(1 << 20):
            digest.update(piece)
        file.write(digest.digest())
