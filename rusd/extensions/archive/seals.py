"""Keeps the sealed CAs and records (`rusd.pki.recovery_key`) beside an archive's timeline.

They are not in the Raft log, so no segment has their changes. And they are in no base backup, so
that a restore to an earlier point undoes no revocation, and a replaced recovery key opens nothing.
All functions do blocking I/O, and raise StoreError.
"""

import re
from typing import Final

from rusd.extensions.archive.objectstore.interface import ObjectStore

_NAME: Final = re.compile(r"[^/]+/seals/(\d{19})\.age", re.ASCII)
_MAX_SEAL_BYTES: Final = 64 << 20


def list_seals(store: ObjectStore, timeline: str) -> list[str]:
    """Returns the names of a timeline's seals, oldest first. There usually is one at most."""
    return sorted(x.name for x in store.scan(f"{timeline}/seals/") if _NAME.fullmatch(x.name))


def read_seal(store: ObjectStore, timeline: str) -> bytes:
    """Returns a timeline's newest seal; empty if it has none."""
    for name in list_seals(store, timeline)[-1:]:
        with store.reader(name) as source:
            return source.read(_MAX_SEAL_BYTES)
    return b""


def add_seal(timeline: str, earlier: list[str], sealed: bytes, store: ObjectStore) -> str:
    """Stores the seal that follows the `earlier` ones, and returns its name. Of two writers that
    have listed the same ones, the second fails.
    """
    number = int(earlier[-1].removesuffix(".age").rpartition("/")[2]) + 1 if earlier else 1
    name = f"{timeline}/seals/{number:019}.age"
    store.create(name, sealed)
    return name
