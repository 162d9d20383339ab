"""The state rows that store the log's epochs (`rusd.raft.history`). They are never deleted."""

import hashlib
from collections.abc import Iterable
from typing import Final

from rocksdict import Rdict

from rusd.mvcc.backend import scan_prefix
from rusd.mvcc.encoding import U64
from rusd.raft.history import EPOCH_ID_BYTES, Epoch, decode_epoch

EPOCH_PREFIX: Final = b"epoch/"
"""The prefix of an epoch's row name. The epoch's first log index follows it."""


def epoch_row(epoch: Epoch) -> tuple[bytes, bytes]:
    """Returns the name and value of an epoch's state row."""
    return EPOCH_PREFIX + U64.pack(epoch.index), epoch.encode()


def load_epochs(state: Rdict) -> tuple[Epoch, ...]:
    """Returns the applied epochs in ascending order of index. Raises CorruptBackendError."""
    return tuple(
        decode_epoch(U64.unpack_from(name, len(EPOCH_PREFIX))[0], value)
        for name, value in scan_prefix(state, EPOCH_PREFIX)
    )


def initial_epoch(rows: Iterable[tuple[bytes, bytes]]) -> Epoch:
    """Returns the epoch of log index 1, whose ID is a digest of the initial data.

    Members restored from different snapshots thus conflict before any leader is elected. `rows` are
    name and value of each initial row, in a fixed order; an empty cluster has none.
    """
    digest = hashlib.sha256()
    for name, value in rows:
        digest.update(U64.pack(len(name) << 32 | len(value)) + name + value)
    return Epoch(1, digest.digest()[:EPOCH_ID_BYTES])


EMPTY_EPOCH: Final = initial_epoch(())
"""The initial epoch of every cluster that is bootstrapped without data."""
