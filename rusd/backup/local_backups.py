"""The files of a member's local backups. Nothing here needs a running member.

A local backup is a RocksDB checkpoint in `member/backups/<revision>`. Its table files are hard
links, so it takes space only for the files that the database has replaced since. It has the keys,
and the history that was not compacted yet. `local_backup_job` has the schedule.

Invariants:

1. A directory has a backup's name only while the backup is complete and durable. Before and
   afterwards it has a temporary name, so a crash leaves either a whole backup or garbage.
2. Backups are inside `member/`, so they go with their data to a quarantine, and a restore starts
   without any. A snapshot from the leader extends the member's history, so they stay valid.
3. A backup records its position in the Raft log. One that the log does not contain, as after
   an operator has copied it here, belongs to another history. It is neither used nor deleted.
"""

import json
import os
import shutil
from contextlib import nullcontext, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from rusd.backup.export_file import check_file_target, export_to_file
from rusd.backup.reader import ProgressBarFactory
from rusd.backup.writer import attach_seal
from rusd.mvcc.store.metadata import read_store_metadata
from rusd.raft.history import History
from rusd.runtime.files import list_directory, sync_directory
from rusd.statemachine.epochs import load_epochs
from rusd.storage.datadir import MemberFile, current_database, make_directory
from rusd.storage.engine import Engine, open_state_table, prune_checkpoint
from rusd.storage.paced_delete import release_table_files

_DESCRIPTION_FILE: Final = "backup.json"
_TEMPORARY_SUFFIX: Final = ".part"


@dataclass(frozen=True, slots=True)
class LocalBackup:
    """A backup that has the keys at each revision from `first_revision` to `revision`."""

    path: Path
    time: int
    """The Unix time at which it was taken, by the member's clock, which may have been wrong."""
    revision: int
    first_revision: int
    log_index: int
    epoch: str
    """The ID, in hex, of the epoch that contains `log_index` (`rusd.raft.history`)."""


def backups_directory(data_dir: Path) -> Path:
    """Returns the directory of the local backups in a data directory, or in a quarantine."""
    return data_dir / "member" / "backups"


def list_local_backups(data_dir: Path) -> list[LocalBackup]:
    """Returns the backups of the history in a data directory or a quarantine, oldest first.

    If the member's database is unreadable, which is when they are needed, it returns all of them.
    Raises OSError.
    """
    backups = read_descriptions(data_dir)
    if backups and (history := _read_history(data_dir)) is not None:
        return [each for each in backups if history.epoch_at(each.log_index).hex() == each.epoch]
    return backups


def _read_history(data_dir: Path) -> History | None:
    """Returns the epochs of a member's database; None if they are unreadable."""
    try:
        with open_state_table(current_database(data_dir / "member")) as state:
            return History(load_epochs(state))
    except OSError:
        return None


def read_descriptions(data_dir: Path) -> list[LocalBackup]:
    """Returns the backups of any history, oldest first. Raises OSError."""
    backups = []
    for path in list_directory(backups_directory(data_dir)):
        # A running member may be deleting this backup, and a corrupt one must not hide the others.
        with suppress(FileNotFoundError, NotADirectoryError, ValueError, TypeError):
            if path.name.isdecimal():
                fields = json.loads((path / _DESCRIPTION_FILE).read_bytes())
                backups.append(LocalBackup(path, **fields))
    return sorted(backups, key=lambda backup: backup.revision)


def export_local_backup(
    backup: LocalBackup, file: Path, progress: ProgressBarFactory | None = None
) -> None:
    """Verifies a backup, and writes it to the snapshot `file`. Raises OSError and ExportError."""
    check_file_target(file)
    export_to_file(backup.path, file, progress or (lambda *_: nullcontext(lambda _: None)))


def create_local_backup(
    engine: Engine, data_dir: Path, unix_time: int, sealed: bytes = b""
) -> LocalBackup:
    """Backs up an open database, with the `sealed` CAs. Blocks, and raises OSError."""
    directory = backups_directory(data_dir)
    make_directory(directory)
    remove_unfinished(data_dir)
    partial = directory / f"new{_TEMPORARY_SUFFIX}"
    try:
        engine.checkpoint(partial)
        with open_state_table(partial) as state:
            prune_checkpoint(partial, state)
            metadata = read_store_metadata(state)
            index = metadata.consistent_index.log_index
            epoch = History(load_epochs(state)).epoch_at(index).hex()
        revision = metadata.revision
        first = max(1, metadata.compacted_revision)
        backup = LocalBackup(directory / str(revision), unix_time, revision, first, index, epoch)
        fields = asdict(backup)
        del fields["path"]
        (partial / _DESCRIPTION_FILE).write_text(json.dumps(fields) + "\n")
        attach_seal(partial, sealed)
        # The member thins out its own record of when revisions were written, as they get older.
        times = MemberFile.REVISION_TIMES
        with suppress(FileNotFoundError):
            shutil.copy(times.path(data_dir), partial / times.file_name)
        for path in list_directory(partial):
            # RocksDB has synced the table files.
            if path.suffix != ".sst":
                with path.open("rb") as file:
                    os.fsync(file.fileno())
        sync_directory(partial)
        partial.rename(backup.path)
        sync_directory(directory)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    return backup


def delete_local_backup(backup: LocalBackup) -> None:
    """Deletes a backup, unless it is gone. It needs no free space. Blocks, and raises OSError."""
    partial = backup.path.with_suffix(_TEMPORARY_SUFFIX)
    with suppress(FileNotFoundError):
        backup.path.rename(partial)
        sync_directory(partial.parent)
        release_table_files(partial)
        shutil.rmtree(partial)


def remove_unfinished(data_dir: Path) -> None:
    """Deletes what an interrupted creation or deletion has left. Raises OSError."""
    for path in list_directory(backups_directory(data_dir), f"*{_TEMPORARY_SUFFIX}"):
        shutil.rmtree(path)
