"""Marks a data directory as diverged, and moves diverged or corrupt data to quarantine.

The file DIVERGED keeps a member out of the cluster, also after a restart. Such a member may have
acknowledged writes that the cluster has lost, or may have lost entries or votes that it
acknowledged. Its data is never deleted: `rusd.membership.startup` moves it to a quarantine
directory, `aside-<time>`.
"""

import json
import shutil
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final

from rusd.raft.message import Divergence
from rusd.storage.datadir import KEYSPACE, make_current, replace_file, sync_directory
from rusd.storage.wal_dir import WAL_ID_FILE

IDENTITY_FILE: Final = "IDENTITY"
"""Records the member's identity in case its data becomes unreadable (`rusd.membership.local`)."""
_FILE: Final = "DIVERGED"
_ASIDE: Final = "aside-"
_NAME: Final = f"{_ASIDE}%Y%m%dT%H%M%SZ"
_DAY: Final = 24 * 3600
_MOST: Final = 3


def kept_divergence(data: Path) -> Divergence | None:
    """Returns the divergence recorded in the data directory, or None. Raises OSError."""
    try:
        text = (data / _FILE).read_text(encoding="utf-8")
    except FileNotFoundError:
        return None
    try:
        return Divergence(**json.loads(text))
    except (ValueError, TypeError):
        raise OSError(f"{data / _FILE} is corrupt: it has no valid divergence record") from None


def keep_divergence(data: Path, divergence: Divergence) -> None:
    """Durably records a divergence in the data directory. Raises OSError."""
    replace_file(data / _FILE, json.dumps(asdict(divergence)) + "\n")


def put_aside(data: Path, wal: str, now: float) -> Path:
    """Moves the member's files to a new quarantine directory in `data`, and returns its path.

    The WAL files in --wal-dir (`wal`) move to a subdirectory of the same name there. No process may
    be using the files. `now` is a Unix time in seconds. Raises OSError.
    """
    while (aside := data / time.strftime(_NAME, time.gmtime(now))).exists():
        now += 1
    aside.mkdir(0o700)
    if (data / "FORMAT").exists():
        shutil.copy2(data / "FORMAT", aside)
    if (data / "member").exists():
        (data / "member").rename(aside / "member")
    if logs := has_log(wal):
        (Path(wal) / aside.name).mkdir(0o700, exist_ok=True)
        for path in (*logs, *Path(wal).glob(IDENTITY_FILE), *Path(wal).glob(WAL_ID_FILE)):
            path.rename(path.parent / aside.name / path.name)
        sync_directory(Path(wal))
    with suppress(FileNotFoundError):
        (data / _FILE).rename(aside / _FILE)
    sync_directory(data)
    # RocksDB identifies open databases by path, and an object in this process may still hold the
    # old one open. So the new database gets a path that was never used.
    keyspace = data / "member" / f"{KEYSPACE}-{aside.name}"
    keyspace.mkdir(0o700, parents=True, exist_ok=True)
    make_current(keyspace)
    return aside


def was_put_aside(data: Path) -> bool:
    """Returns whether the data directory contains a quarantine directory."""
    return any(data.glob(f"{_ASIDE}*"))


def blocking_aside(data: Path, now: float) -> Path | None:
    """Returns the quarantine directory that forbids quarantining corrupt data again, or None.

    That is one with corrupt (not diverged) data from the last 24 hours, or the oldest one if there
    are three or more. This way, a disk that keeps corrupting data gets noticed and does not fill up
    with copies. `now` is a Unix time in seconds.
    """
    asides = sorted(data.glob(f"{_ASIDE}*"))
    yesterday = time.strftime(_NAME, time.gmtime(now - _DAY))
    for aside in asides:
        if aside.name > yesterday and not (aside / _FILE).exists():
            return aside
    return asides[0] if len(asides) >= _MOST else None


def has_log(wal: str) -> list[Path]:
    """Returns the WAL segment files in --wal-dir (`wal`), or none if the flag is not set."""
    return sorted(Path(wal).glob("*.log")) if wal else []


def forget_divergence(data: Path) -> None:
    """Removes the divergence record, when the member's data starts a new cluster."""
    with suppress(FileNotFoundError):
        (data / _FILE).unlink()
