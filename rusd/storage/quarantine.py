"""The file DIVERGED in a data directory: the member takes no part in the cluster, also after a
restart. It may have acknowledged writes that the cluster has lost, or lack promises that it made.
Such data is never deleted: `rusd.membership.startup` moves it to quarantine, `aside-<time>`.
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
"""Identifies the data beside it, for when that is unreadable (`rusd.membership.local`)."""
_FILE: Final = "DIVERGED"
_ASIDE: Final = "aside-"
_NAME: Final = f"{_ASIDE}%Y%m%dT%H%M%SZ"
_DAY: Final = 24 * 3600
_MOST: Final = 3


def kept_divergence(data: Path) -> Divergence | None:
    """The divergence that the member's data directory tells of, if any. Raises OSError."""
    try:
        text = (data / _FILE).read_text(encoding="utf-8")
    except FileNotFoundError:
        return None
    try:
        return Divergence(**json.loads(text))
    except (ValueError, TypeError):
        raise OSError(f"{data / _FILE} does not say how the member has diverged") from None


def keep_divergence(data: Path, divergence: Divergence) -> None:
    """Returns when the divergence is on disk. Raises OSError."""
    replace_file(data / _FILE, json.dumps(asdict(divergence)) + "\n")


def put_aside(data: Path, wal: str, now: float) -> Path:
    """Moves a member's files into a new folder in its data directory, with those of --wal-dir, and
    returns that. No process may use them; `now` is in seconds since 1970. Raises OSError.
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
    # RocksDB knows its databases by their paths. An object of this process may still hold the old
    # one open: so the new one gets a path that none has had.
    keyspace = data / "member" / f"{KEYSPACE}-{aside.name}"
    keyspace.mkdir(0o700, parents=True, exist_ok=True)
    make_current(keyspace)
    return aside


def was_put_aside(data: Path) -> bool:
    """Whether there is data of the member's that was put aside."""
    return any(data.glob(f"{_ASIDE}*"))


def blocking_aside(data: Path, now: float) -> Path | None:
    """The folder that keeps damaged data from being put aside again, if any: it has damaged data of
    the last day, or is the oldest of three. So a disk that damages more is noticed, and not filled
    with copies. `now` is in seconds since 1970.
    """
    asides = sorted(data.glob(f"{_ASIDE}*"))
    yesterday = time.strftime(_NAME, time.gmtime(now - _DAY))
    for aside in asides:
        if aside.name > yesterday and not (aside / _FILE).exists():
            return aside
    return asides[0] if len(asides) >= _MOST else None


def has_log(wal: str) -> list[Path]:
    """The files of a log in --wal-dir, if that is set."""
    return sorted(Path(wal).glob("*.log")) if wal else []


def forget_divergence(data: Path) -> None:
    """The member's data becomes that of a new cluster."""
    with suppress(FileNotFoundError):
        (data / _FILE).unlink()
