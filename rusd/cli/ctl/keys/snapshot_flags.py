"""The flags with which a command reads a snapshot file instead of a cluster."""

from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from rusd.cli.ctl.errors import CommandError, bad_arguments_error
from rusd.cli.ctl.flags import SOURCE, flag, switch
from rusd.runtime.files import is_directory
from rusd.runtime.shell import format_command

if TYPE_CHECKING:
    from rusd.cli.ctl.keys.snapshot_source import SnapshotSource

SNAPSHOT_FLAGS: Final = (
    flag("snapshot", SOURCE, "", "Read the keys from this snapshot file or quarantine directory."),
    switch(
        "skip-hash-check",
        "Skip the snapshot's checksum, which a file copied from a data directory lacks.",
    ),
)


def snapshot_source(path: str, skip_hash_check: bool) -> "SnapshotSource | None":
    """Returns the snapshot that `SNAPSHOT_FLAGS` name, if any. Raises `CommandError`."""
    if not path:
        if skip_hash_check:
            raise bad_arguments_error("--skip-hash-check needs --snapshot")
        return None
    # Imported here because a plain `get` must start quickly.
    from rusd.cli.ctl.keys.snapshot_source import SnapshotSource
    from rusd.cli.ctl.snapshot import exported_directory

    if is_directory(Path(path)):
        file, losses = click.get_current_context().with_resource(exported_directory(Path(path)))
        # Safety: a key that is unreadable must not look deleted, for example to `restore`.
        if losses:
            salvage = format_command("rusd snapshot salvage", "FILE", flags={"data-dir": path})
            raise CommandError(
                f"{path} is incomplete, because it has lost {losses[0]}. `{salvage}` saves the rest"
            )
        path = str(file)
    return SnapshotSource(path, skip_hash_check=skip_hash_check)
