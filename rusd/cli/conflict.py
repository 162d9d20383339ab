"""The `rusd conflict` commands, for members whose data has diverged: they show each member's
version of the data, and let the operator choose which to keep.
"""

import time
from dataclasses import astuple
from pathlib import Path
from typing import Final

import click

from rusd.cli.ctl.errors import CommandError
from rusd.cli.table import TextTable
from rusd.config.go_literals import format_name
from rusd.membership import control
from rusd.runtime.shell import format_command
from rusd.runtime.terminal import escape_unprintable

_RESPONSE_TIMEOUT_S: Final = 8.0
_POLL_INTERVAL_S: Final = 0.05
_COLUMN_TITLES: Final = (
    "MEMBER",
    "HISTORY",
    "RELATION",
    "REVISION",
    "KEYS",
    "LAST WRITE",
    "STATUS",
)

_DATA_DIR_OPTION: Final = click.option(
    "--data-dir",
    required=True,
    envvar="ETCD_DATA_DIR",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Data directory of a member that is running on this machine.",
)


@click.group()
def conflict() -> None:
    """Show conflicting histories, and choose the one that survives."""


@conflict.command()
@_DATA_DIR_OPTION
def show(data_dir: Path) -> None:
    """Show each member's history, as the member with this data directory sees it."""
    _print_histories(_send_request(data_dir, None))
    hint = format_command("rusd conflict resolve", flags={"data-dir": data_dir})
    click.echo(f"To keep this member's history, run `{hint}`.")
    click.echo("To keep another, run that command on a member that has it.")


@conflict.command()
@_DATA_DIR_OPTION
@click.option("--yes", is_flag=True, help="Do not prompt for confirmation.")
@click.option(
    "--bump-revision",
    type=click.IntRange(0, 2**60),
    help="Amount to add to the highest known revision.  [default: from the clock]",
)
@click.option(
    "--accept-data-loss", is_flag=True, help="Continue even if the archive has newer writes."
)
def resolve(data_dir: Path, yes: bool, bump_revision: int | None, accept_data_loss: bool) -> None:
    """Keep the history in this data directory.

    The members with other histories move their data to quarantine and rejoin. Nothing is deleted.
    """
    # The archive is read first. Otherwise it could be ahead of members that are serving.
    archived_revision, restore = _inspect_archive(data_dir)
    plan = _send_request(data_dir, None, bump_revision)
    if plan.is_verifying:
        click.echo("Verifying the checksums of this member's data...", err=True)
    while plan.is_verifying:
        plan = _send_request(data_dir, None, bump_revision)
    _print_histories(plan)
    if plan.obstacle:
        raise click.ClickException(escape_unprintable(plan.obstacle))
    # Safety: the members that have lost their data may have acknowledged and archived more.
    if archived_revision > max(int(each.revision or 0) for each in plan.histories):
        loss = (
            f"the archive has newer writes than these members, up to revision {archived_revision}"
        )
        if not accept_data_loss:
            raise click.ClickException(
                f"{loss}, and nothing was changed. To keep them, restore all members with "
                f"`{escape_unprintable(restore)}`. To give them up, add --accept-data-loss"
            )
        click.echo(f"Caution: {loss}. The cluster continues without them.")
    click.echo(f"\nKeeping the history of {format_name(plan.histories[0].member)}:")
    for number, step in enumerate(plan.steps, 1):
        click.echo(f"  {number}. {escape_unprintable(step)}")
    if not yes:
        click.confirm("Proceed?", abort=True)
    if not _send_request(data_dir, plan.steps, bump_revision).is_applied:
        raise click.ClickException("the situation has changed and nothing was done; run this again")
    click.echo("Started. Follow the progress with `rusd doctor`.")


def _inspect_archive(data_dir: Path) -> tuple[int, str]:
    """Returns the last revision in the cluster's archive, and the command that restores it. That
    revision is 0 without an archive or, with a warning, if it cannot be read.
    """
    # Imported here because it loads RocksDB, which `rusd conflict show` does not need.
    from rusd.cli.archive_end import ClusterArchive

    try:
        if not (archive := ClusterArchive.of_data_dir(data_dir)).url:
            return 0, ""
        timeline, end = archive.find_end()
    except CommandError as error:
        reason = escape_unprintable(error.message)
        click.echo(f"Caution: cannot check whether an archive has newer writes: {reason}", err=True)
        return 0, ""
    flags = {"timeline": timeline}
    return end.revision, format_command("rusd archive restore", archive.url, flags=flags)


def _print_histories(response: control.ConflictResponse) -> None:
    """Prints a table that compares the members' diverged data: revision, key count, last write and
    status.
    """
    click.echo(
        TextTable(_COLUMN_TITLES, [astuple(row) for row in response.histories]).render_boxed(),
        nl=False,
    )


def _send_request(
    data_dir: Path, confirmed_steps: tuple[str, ...] | None, bump_revision: int | None = None
) -> control.ConflictResponse:
    """Sends a conflict request to the running member through files in its `data_dir`, and waits for
    the response. Raises ClickException.

    With `confirmed_steps` None, it only fetches the resolution plan. Otherwise it asks the member
    to carry out those steps.
    """
    request = control.ConflictRequest(time.time(), confirmed_steps, bump_revision)
    deadline = time.monotonic() + _RESPONSE_TIMEOUT_S
    try:
        try:
            control.send_request(data_dir, request)
            while time.monotonic() < deadline:
                if (response := control.take_response(data_dir, request)) is not None:
                    return response
                time.sleep(_POLL_INTERVAL_S)
        finally:
            control.withdraw_request(data_dir)
    except OSError as error:
        raise click.ClickException(f"cannot use {data_dir}: {error}") from None
    raise click.ClickException(
        f"no member reports a conflict in {data_dir}. Either there is none, or the member is not "
        "running, or it is still waiting to start: then run this on a member that has usable "
        "data. If the other members' machines are gone, see --force-new-cluster in "
        "docs/operations/disaster-recovery.md"
    )
