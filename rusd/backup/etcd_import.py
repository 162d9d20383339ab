"""Turns a data directory that `etcdutl snapshot restore` has made into one of rusd's. Everything
new is made beside etcd's files; then one rename (`member/snap` to `member/snap.etcd`) ends the
conversion, so that a crash leaves the one or the other.
"""

import fcntl
import os
import shlex
from pathlib import Path
from typing import Final

from rusd.backup import schema
from rusd.backup.bbolt import BboltError
from rusd.backup.etcd_wal import UsedLogError, founding
from rusd.backup.reader import Backup
from rusd.backup.restore import Bump, fill
from rusd.backup.schema import SchemaError
from rusd.runtime.log import Logger
from rusd.storage.datadir import lock_directory, sync_directory, wal_directory
from rusd.storage.format_version import EtcdDataError, claim

_KEPT: Final = "snap.etcd"


def convert(data: Path, wal: str, log: Logger) -> None:
    """Converts `data`, whose log is in `wal` or, if that is empty, in `data`. Raises OSError; it is
    an EtcdDataError if an etcd has run on `data`: its log can have writes that `snap/db` lacks.
    """
    lock = lock_directory(data)
    try:
        _convert(data, wal_directory(data, wal), log)
    except UsedLogError as error:
        raise EtcdDataError(data, str(error)) from None
    except (BboltError, SchemaError) as error:
        raise OSError(f"{data / 'member' / 'snap' / 'db'} is damaged: {error}") from None
    finally:
        os.close(lock)


def _convert(data: Path, wal: Path, log: Logger) -> None:
    snap = data / "member" / "snap"
    db, kept = snap / "db", snap.with_name(_KEPT)
    if kept.exists():
        raise OSError(f"{kept} is in the way: it has the files of an earlier conversion")
    with db.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # as etcd does
        except OSError:
            raise UsedLogError("it is running") from None
        identity, last = founding(wal)
        with Backup(db) as backup:
            applied = backup.meta().get(schema.CONSISTENT_INDEX, b"")
            if int.from_bytes(applied, "big") > last:
                raise UsedLogError("member/snap/db has writes that its log lacks")
            log.info("converting the data directory of an etcd", path=str(data), size=backup.size)
            for path in wal.glob("*.log"):
                path.unlink()  # of a conversion that a crash has ended
            marks = fill(data / "member", wal, backup, identity, Bump(), lambda _: None)
        snap.rename(kept)
        sync_directory(kept.parent)
    claim(data)
    undo = ("rm", str(data / "FORMAT")), ("mv", str(kept), str(snap))
    log.info(
        "converted the data directory of an etcd; `undo` goes back to etcd, without later writes",
        revision=marks.revision,
        kept=[str(kept), *map(str, wal.glob("*.wal"))],
        undo=" && ".join(map(shlex.join, undo)),
    )
