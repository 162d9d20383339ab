"""Stores the Raft log's epochs in the state table, from which they are never deleted.

An epoch is a stretch of the log with a unique ID. Members compare epochs to detect that their logs
have diverged (`rusd.raft.history`).
"""

import hashlib
from collections.abc import Iterable
from typing import Final

from rocksdict import Rdict

from rusd.mvcc.store.backend import scan_prefix
from rusd.mvcc.store.encoding import U64
from rusd.raft.history import EPOCH_ID_BYTES, Epoch, decode_epoch

EPOCH_PREFIX: Final = b"epoch/"
"""The name prefix of the state table rows that store epochs, the uniquely identified stretches of
the Raft log.

The epoch's first log index follows it.
"""


def epoch_row(epoch: Epoch) -> tuple[bytes, bytes]:
    """Returns the name and value of the state table row that stores `epoch`, a uniquely identified
    stretch of the Raft log.
    """
    return EPOCH_PREFIX + U64.pack(epoch.index), epoch.encode()


def load_epochs(state: Rdict) -> tuple[Epoch, ...]:
    """Reads the applied epochs (uniquely identified stretches of the Raft log) from the state
    table, in log order.

    Raises `CorruptBackendError`.
    """
    return tuple(
        decode_epoch(U64.unpack_from(name, len(EPOCH_PREFIX))[0], value)
        for name, value in scan_prefix(state, EPOCH_PREFIX)
    )


def initial_epoch(rows: Iterable[tuple[bytes, bytes]]) -> Epoch:
    """Returns the first epoch of a new cluster's Raft log: log index 1, with an ID that is a digest
    of the initial data.

    Members restored from different snapshots thus get different IDs, and detect that before any
    leader is elected. `rows` are the name and value of each initial row, in a fixed order; an empty
    cluster has none.
    """
    digest = hashlib.sha256()
    for name, value in rows:
        digest.update(U64.pack(len(name) << 32 | len(value)) + name + value)
    return Epoch(1, digest.digest()[:EPOCH_ID_BYTES])


EMPTY_CLUSTER_EPOCH: Final = initial_epoch(())
"""The first epoch (start index and ID of a stretch of the Raft log) of every cluster that is
bootstrapped without data.
"""
