"""Saves a database that no member uses as a snapshot file."""

import hashlib
from pathlib import Path

from rusd.backup.download import atomic_output_file, is_stream
from rusd.backup.reader import ProgressBarFactory
from rusd.backup.writer import export


def check_file_target(target: Path) -> None:
    """Raises OSError for `-`, a directory, a pipe or a device: `export_to_file` renames a file to
    its target.
    """
    if is_stream(target):
        raise OSError(f'"{target}" is not a regular file: name the snapshot file to create')


def export_to_file(database: Path, target: Path, progress: ProgressBarFactory) -> None:
    """Like `export`, but adds the SHA-256. `target` appears when it is complete and durable."""
    with atomic_output_file(target) as file:
        export(database, file, int)
        file.flush()
        digest = hashlib.sha256()
        with progress("Writing the checksum", file.tell()) as advance:
            with Path(file.name).open("rb") as written:
                while chunk := written.read(1 << 20):
                    digest.update(chunk)
                    advance(len(chunk))
            file.write(digest.digest())
