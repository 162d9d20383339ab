"""Converts a data directory created by `etcdutl snapshot restore` to rusd's format.

The new files are created next to etcd's. A single rename (`member/snap` to `member/snap.etcd`) then
commits the conversion, so a crash leaves either etcd's directory or the converted one.
"""

import fcntl
import os
import shlex
from pathlib import Path
from typing import Final

from rusd.backup import schema
from rusd.backup.bbolt import BboltError
from rusd.backup.etcd_wal import NonEmptyWalError, read_initial_wal
from rusd.backup.reader import BackupReader
from rusd.backup.restore import RevisionBump, populate_member_dir
from rusd.backup.schema import SchemaError
from rusd.runtime.log import Logger
from rusd.storage.datadir import lock_directory, sync_directory, wal_directory
from rusd.storage.format_version import EtcdDataError, ensure_format

_RENAMED_SNAP_DIR: Final = "snap.etcd"


def convert_etcd_data_dir(data: Path, wal: str, log: Logger) -> None:
    """Converts the etcd data directory `data` in place. `wal` is --wal-dir, or "" if it is not set.

    Raises:
        EtcdDataError: etcd has run on the directory, so its WAL may have writes that `snap/db`
            lacks.
        OSError: `snap/db` is corrupt, or a file could not be read or written.
    """
    lock = lock_directory(data)
    try:
        _convert_locked(data, wal_directory(data, wal), log)
    except NonEmptyWalError as error:
        raise EtcdDataError(data, str(error)) from None
    except (BboltError, SchemaError) as error:
        raise OSError(f"{data / 'member' / 'snap' / 'db'} is corrupt: {error}") from None
    finally:
        os.close(lock)


def _convert_locked(data: Path, wal: Path, log: Logger) -> None:
    snap = data / "member" / "snap"
    db, renamed_snap = snap / "db", snap.with_name(_RENAMED_SNAP_DIR)
    if renamed_snap.exists():
        raise OSError(f"{renamed_snap} is left from an earlier conversion: move or delete it")
    with db.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # as etcd does
        except OSError:
            raise NonEmptyWalError("it is running") from None
        identity, last_index = read_initial_wal(wal)
        with BackupReader(db) as backup:
            applied = backup.meta().get(schema.CONSISTENT_INDEX, b"")
            if int.from_bytes(applied, "big") > last_index:
                raise NonEmptyWalError("member/snap/db has writes that its WAL lacks")
            log.info("converting an etcd data directory", path=str(data), size=backup.size)
            for path in wal.glob("*.log"):
                path.unlink()  # left by a conversion that crashed
            metadata = populate_member_dir(
                data / "member", wal, backup, identity, RevisionBump(), lambda _: None
            )
        snap.rename(renamed_snap)
        sync_directory(renamed_snap.parent)
    ensure_format(data)
    undo = ("rm", str(data / "FORMAT")), ("mv", str(renamed_snap), str(snap))
    log.info(
        "converted an etcd data directory; `undo` rolls back to etcd, discarding later writes",
        revision=metadata.revision,
        kept=[str(renamed_snap), *map(str, wal.glob("*.wal"))],
        undo=" && ".join(map(shlex.join, undo)),
    )
