"""Exports an idle database, such as the result of a salvage, to a snapshot file."""

import hashlib
from pathlib import Path

from rusd.backup.reader import ProgressBarFactory
from rusd.backup.writer import export
from rusd.runtime.files import atomic_output_file, is_stream


def check_file_target(target: Path) -> None:
    """Raises OSError if `target` is `-`, a directory, a pipe or a device. `export_to_file` cannot
    write to those, because it renames a temporary file to `target`.
    """
    if is_stream(target):
        raise OSError(f'"{target}" is not a regular file: name the snapshot file to create')


def export_to_file(database: Path, target: Path, progress: ProgressBarFactory) -> None:
    """Writes `database` to the snapshot file `target`, followed by the file's SHA-256.

    `target` appears only when it is complete and durable. Raises the errors of `export`.
    """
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
