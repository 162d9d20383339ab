"""Change data capture: the interface through which a keyspace reports its puts and deletes."""

from abc import ABC, abstractmethod
from collections.abc import Iterator

from rusd.mvcc.store.events import Record


class ChangeCapture(ABC):
    """Receives every event of a keyspace, in order, while its transaction is being applied.

    It is a base class, because compiled code calls that faster than a protocol.
    """

    @abstractmethod
    def add_put(self, revision: int, packed_revision: bytes, encoded_kv: bytes) -> None:
        """Captures a put. `revision` is the main revision in `packed_revision`."""

    @abstractmethod
    def add_delete(self, revision: int, packed_revision: bytes, key: bytes) -> None:
        """Captures a delete. `revision` is the main revision in `packed_revision`."""

    @abstractmethod
    def add_bulk_delete(self, tombstones: Iterator[Record]) -> None:
        """Captures a bulk delete. `tombstones` reads from a snapshot of the backend, so it may be
        consumed later, even after a compaction.
        """

    @abstractmethod
    def commit(self) -> None:
        """Marks the captured events as written to the backend, so that `rollback` keeps them."""

    @abstractmethod
    def rollback(self) -> None:
        """Discards the events captured since the last `commit`."""
