"""Which programs can read a data directory: a number in its file FORMAT.

    format 3
    program rusd 0.2.0

The second line names the program that wrote the number. Each feature level
(`rusd.runtime.feature_levels`) has a format. A start never changes it: so an older program can be
started again on the directory, until the cluster's level is raised. The format is raised before
that, and from then on an older program refuses the directory. A directory without that file counts
as 0; 0 and 1 are from before 0.1.0.
"""

import re
from pathlib import Path
from typing import Final

import rusd
from rusd.runtime.feature_levels import LEVEL
from rusd.storage.datadir import replace_file

_FIRST: Final = 2
"""The format of feature level 1, of rusd 0.1.0."""
_FILE: Final = "FORMAT"


class EtcdDataError(OSError):
    """The data directory is one of etcd's, and stays as it is."""

    def __init__(self, data: Path, reason: str) -> None:
        super().__init__(
            f"{data} is the data directory of an etcd that has run ({reason}): save a backup of "
            "the running member with `etcdctl snapshot save`, and restore it into a new directory "
            "with `etcdutl snapshot restore` (see docs/migrate.md)"
        )


def claim(data: Path, level: int = LEVEL) -> int | None:
    """Checks that a program that knows this feature level can read `data`. A new directory gets the
    level's format, and one from before 0.1.0 that of 0.1.0; on disk when this returns. Returns the
    lower number that `data` had then; else None.

    Raises OSError, and leaves everything as it is, for the data of a newer program, or of etcd,
    which `rusd.backup.etcd_import` converts before.
    """
    found = _found(data)
    if found is None:
        set_format(data, level)
    elif found < _FIRST:
        set_format(data, 1)
        return found
    elif found > _format_of(level):
        made_by = _made_by(data) or "a newer rusd"
        raise OSError(
            f"the data directory {data} has format {found}, made by {made_by}; "
            f"this is rusd {rusd.__version__}, which reads up to format {_format_of(level)}"
        )
    return None


def set_format(data: Path, level: int) -> None:
    """Gives a directory the format of a feature level. Returns when that is on disk."""
    text = f"format {_format_of(level)}\nprogram rusd {rusd.__version__}\n"
    replace_file(data / _FILE, text)


def raise_format(data: Path, level: int) -> None:
    """As `set_format`, unless the directory has that format, or a higher one."""
    if (_found(data) or 0) < _format_of(level):
        set_format(data, level)


def is_etcds(data: Path) -> bool:
    """Whether `data` is the data directory of an etcd. For one of rusd's, it looks at one name."""
    return (data / "member" / "snap" / "db").exists() and not (data / _FILE).exists()


def _format_of(level: int) -> int:
    return _FIRST - 1 + level


def _found(data: Path) -> int | None:
    try:
        text = (data / _FILE).read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        if is_etcds(data):
            raise EtcdDataError(data, "it was not converted") from None
        return 0 if (data / "member").exists() else None
    matched = re.match(r"format ([0-9]{1,9})\n", text)
    if matched is None:
        raise OSError(f"{data / _FILE} does not say which format the data directory has")
    return int(matched[1])


def _made_by(data: Path) -> str:
    matched = re.search(r"^program (.{1,100})$", (data / _FILE).read_text(errors="replace"), re.M)
    return matched[1] if matched else ""
