"""Shows that an archive can be restored: it is done, and the keys are compared.

Members run this as a program: `python -m rusd.archive.verifying URL KEY-FILE TIMELINE`
(--archive-verify).
"""

import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Final, NamedTuple

from rusd.archive.codec import Codec, KeyFileError, UnreadableError
from rusd.archive.contents import Archived, fetch, listed
from rusd.archive.names import GapError, Moment, chosen
from rusd.backup.reading import Advance
from rusd.backup.restore import Bump, restore
from rusd.backup.schema import SchemaError
from rusd.bbolt import BboltError
from rusd.config import load
from rusd.lease.lessor import ROW_PREFIX, Lessor
from rusd.mvcc.hashing import hash_keys
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.ranges import run
from rusd.mvcc.tables import rows_under
from rusd.node.identity import founder
from rusd.storage.engine import tables_of
from rusd.storage.folders import current
from rusd.storage.objects import Store, StoreError, opened

_NICE: Final = 15
Begin = Callable[[str, int], AbstractContextManager[Advance]]
"""Begins to show progress: gets a label and the number of bytes that will be done."""


class DifferentError(Exception):
    """The archive is not what the cluster had, or does not say what that was."""


class Verified(NamedTuple):
    """What was compared."""

    revision: int
    keys: int
    last: int
    """The archive's last revision."""

    def __str__(self) -> str:
        text = f"revision {self.revision} with {self.keys:,} keys is as the cluster had it"
        if self.last > self.revision:
            text += f"; later ones, up to {self.last}, have no hash to compare with yet"
        return text


def verify(store: Store, codec: Codec, name: str, begin: Begin) -> Verified:
    """Restores the newest revision whose hash a timeline has, into a temporary folder. Without the
    timeline's name, there may be one cluster alone.

    Raises DifferentError, GapError, StoreError, UnreadableError, BboltError, SchemaError, OSError.
    """
    timeline = chosen(listed(store), Moment(), name)
    with TemporaryDirectory(prefix="rusd-archive-") as scratch:
        for base in reversed(timeline.bases):
            plan, folder = timeline.since(base), Path(mkdtemp(dir=scratch))
            with begin("Fetching", plan.size) as advance:
                content = fetch(store, codec, plan, folder, advance)
            if content.hashes:
                revision, keys = _compared(content, folder / "restored", begin)
                return Verified(revision, keys, timeline.end() or revision)
    raise DifferentError("the archive has no hash to compare with yet: it comes after the base")


def _compared(content: Archived, data: Path, begin: Begin) -> tuple[int, int]:
    """The revision that was compared, and the number of its keys."""
    revision, wanted = content.hashes[-1]
    with (
        content.up_to(Moment(revision)) as wanted_content,
        begin("Restoring", content.size) as advance,
    ):
        restore(wanted_content, founder(load((), {})), data, "", Bump(), advance)
    with tables_of(current(data / "member")) as tables:
        lessor = Lessor(lambda: 0.0)
        lessor.load(rows_under(tables.state, ROW_PREFIX))
        keyspace = Keyspace(tables, lessor)
        if run(hash_keys(keyspace, revision)).hash != wanted:
            raise DifferentError(f"revision {revision} of the archive is not what the cluster had")
        return revision, len(keyspace.content)


def main(url: str, key_file: str, timeline: str) -> int:
    """Runs the program: the last line of stdout says what was found."""
    os.nice(_NICE)
    try:
        store, codec = opened(url), Codec.with_key(key_file)
        found = verify(store, codec, timeline, lambda *_: nullcontext(_ignored))
    except FAILURES as error:
        print(error)
        return 1
    print(found)
    return 0


def _ignored(_: int) -> None:
    """Nobody looks at the progress."""


FAILURES: Final = (
    BboltError,
    DifferentError,
    GapError,
    KeyFileError,
    OSError,
    SchemaError,
    StoreError,
    UnreadableError,
)
"""What can be wrong with an archive."""

if __name__ == "__main__":
    raise SystemExit(main(*sys.argv[1:]))
