"""Receives a snapshot into a folder beside the keyspace, and then replaces the keyspace with it. A
crash leaves either. Files that have arrived are kept when the connection is lost.
"""

import os
import shutil
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from rusd.mvcc.backend import new_batch, rows_under
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.metadata import LOGGED_ROW, LogExtent
from rusd.node.environment import REAL, Environment
from rusd.node.snapshot.protocol import FileInfo, SnapshotError
from rusd.peers.errors import PeerProtocolError
from rusd.raft.message import Snapshot
from rusd.runtime import syscalls
from rusd.runtime.feature_levels import release_for
from rusd.statemachine.epochs import load_epochs
from rusd.statemachine.feature_level import Level
from rusd.statemachine.lessor import ROW_PREFIX, Lessor
from rusd.storage.datadir import KEYSPACE, make_current, sync_directory
from rusd.storage.engine import Engine, destroy
from rusd.storage.format_version import raise_format
from rusd.storage.verification import verify_database
from rusd.storage.wal import Wal

_SYNC_BYTES: Final = 4 << 20
"""Bytes between two syncs: a sync of the Raft log, on the same disk, waits for no more."""
_SYNCS_AHEAD: Final = 4
"""Most syncs that may wait while more pieces are written."""
_SPARE_BYTES: Final = 64 << 20
"""Free space that must be left on the disk beside a snapshot."""


class Staging:
    """The folder for a snapshot. All methods block, and are called on `thread`, in order."""

    def __init__(self, member: Path, index: int, environment: Environment = REAL) -> None:
        """`member` is the directory of this member's data."""
        self.thread = environment.executor(1, "snapshot")
        self._known = environment.level
        self.folder = member / f"{KEYSPACE}-{index:x}-{environment.random.getrandbits(32):08x}"
        self._disk_space = environment.disk_space
        self._files: list[FileInfo] = []
        self._complete: dict[FileInfo, int] = {}
        """Files that have arrived whole, with their crc32."""
        self._syncing = environment.executor(1, "snapshot-sync")
        self._synced: list[Future[None]] = []
        self._open: tuple[int, int, int, int] | None = None
        """The file that is being received: its number, descriptor, size so far, crc32 so far."""

    def begin(self, files: list[FileInfo]) -> list[tuple[int, int]]:
        """Prepares for these files. Returns number and crc32 of those that are there already.

        Raises SnapshotError when there is no space for them.
        """
        self._close()
        self.folder.mkdir(mode=0o700, exist_ok=True)
        self._files = files
        wanted = set(files)
        self._complete = {file: crc for file, crc in self._complete.items() if file in wanted}
        kept = {file.name for file in self._complete}
        for path in self.folder.iterdir():
            if path.name not in kept:
                path.unlink()
        needed = sum(file.size for file in files if file not in self._complete)
        free, _ = self._disk_space(self.folder)
        if needed + _SPARE_BYTES > free:
            raise SnapshotError(f"it needs {needed} bytes, and {free} are free")
        return [
            (number, self._complete[file])
            for number, file in enumerate(files)
            if file in self._complete
        ]

    def write(self, number: int, offset: int, data: memoryview) -> None:
        """Adds a piece of a file. Pieces come in order; one at offset 0 begins the file anew.

        Raises PeerProtocolError and OSError.
        """
        if number >= len(self._files):
            raise PeerProtocolError("a piece of a file that was not offered")
        file = self._files[number]
        if offset == 0:
            self._close()
            self._complete.pop(file, None)
            flags = os.O_CREAT | os.O_TRUNC | os.O_WRONLY | os.O_CLOEXEC
            self._open = number, os.open(self.folder / file.name, flags, 0o600), 0, 0
        if self._open is None or self._open[0] != number or self._open[2] != offset:
            raise PeerProtocolError("a piece of a snapshot out of order")
        _, descriptor, size, crc = self._open
        if size + len(data) > file.size:
            raise PeerProtocolError("a file of a snapshot is larger than was offered")
        written = 0
        while written < len(data):
            written += os.write(descriptor, data[written:])
        size, crc = size + len(data), crc32(data, crc)
        self._open = number, descriptor, size, crc
        if size == file.size:
            self._open = None
            self._complete[file] = crc
            self._synced.append(self._syncing.submit(_sync_and_close, descriptor))
        elif size // _SYNC_BYTES > offset // _SYNC_BYTES:
            self._synced.append(self._syncing.submit(syscalls.sync_data, descriptor))
        if len(self._synced) > _SYNCS_AHEAD:
            self._synced.pop(0).result()

    def finish(self, checksums: dict[int, int]) -> None:
        """Makes sure that all files are whole and synced. Raises SnapshotError and OSError."""
        self._close()
        while self._synced:
            self._synced.pop(0).result()
        for number, file in enumerate(self._files):
            if self._complete.get(file) != checksums.get(number, -1):
                self._complete.pop(file, None)
                raise SnapshotError(f"{file.name} has not arrived as it is")
        sync_directory(self.folder)

    def prepare(
        self, snapshot: Snapshot, cluster_row: tuple[bytes, bytes], is_small: bool
    ) -> "Prepared":
        """Verifies and opens the received database. `cluster_row` has this member's identity, and
        replaces the sender's; `is_small` is as in `Engine`.

        Raises SnapshotError when the content has another index or term than the snapshot, or a
        feature level that this program does not know, DamagedTableError when it is corrupt, and
        OSError when the database cannot be opened.
        """
        # The transfer's checksums were computed from the sender's files, corrupt or not.
        verify_database(self.folder)
        engine = Engine(self.folder.parent, self.folder, is_small=is_small)
        try:
            self._check_level(engine)
            batch = new_batch()
            batch.put(*cluster_row)
            batch.delete(LOGGED_ROW)  # it is about the sender's log
            engine.tables.write(batch)
            engine.flush()
            prepared = Prepared(engine)
        except BaseException:
            engine.close()
            raise
        applied = prepared.keyspace.log_extent
        if applied != LogExtent(snapshot.term, snapshot.index):
            prepared.close()
            raise SnapshotError(f"it is of {applied}, not of {snapshot}")
        return prepared

    def _check_level(self, engine: Engine) -> None:
        """Gives the member's data directory the format of the content, before it is taken."""
        level = Level(engine.tables.state.get(Level.ROW)).number
        if level > self._known:
            raise SnapshotError(f"its feature level {level} needs {release_for(level)}")
        raise_format(self.folder.parent.parent, level)

    def _close(self) -> None:
        if self._open is not None:
            self._syncing.submit(os.close, self._open[1])
            self._open = None


class Prepared:
    """An open keyspace beside the one that the member uses."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        state = engine.tables.state
        # Its clock stands still: only the remaining time that the log promises is used.
        self.lessor = Lessor(lambda: 0.0)
        self.lessor.load(rows_under(state, ROW_PREFIX))
        self.keyspace = Keyspace(engine.tables, self.lessor)
        self.epochs = load_epochs(state)

    def close(self) -> None:
        """Closes the database and frees the memory. Blocks; for a worker thread."""
        self.keyspace.content.forget()
        with suppress(OSError):
            # Closing a database flushes its memory and holds the GIL meanwhile: flush it before.
            self.engine.flush()
        with suppress(Exception):  # a compaction may be under way: it closes after that
            self.engine.close()
        del self.engine, self.keyspace, self.lessor


class Staged:
    """A snapshot that has arrived and is ready to replace the keyspace."""

    def __init__(
        self,
        snapshot: Snapshot,
        folder: Path,
        swap: Callable[[], None],
        discard: Callable[[], None],
    ) -> None:
        """`folder` has the snapshot's content; for `swap` and `discard` see the attributes."""
        self.snapshot, self._folder = snapshot, folder
        self.swap = swap
        """Makes this process use the snapshot's content. Called after `install`."""
        self.discard = discard
        """Drops the snapshot: the core has no use for it."""

    def install(self, wal: Wal) -> None:
        """Puts the snapshot where a restart finds it. Blocks; for the log's thread."""
        index, term = self.snapshot.index, self.snapshot.term
        # In this order: after a crash in between, the keyspace is ahead of its log, and only the
        # noted snapshot tells `Wal.reconcile` that this is no damage.
        wal.note_snapshot(index, term)
        make_current(self._folder)
        wal.reset(index, term)


def _sync_and_close(descriptor: int) -> None:
    try:
        syscalls.sync(descriptor)
    finally:
        os.close(descriptor)


def remove_database(folder: Path) -> bool:
    """Removes a database and its folder. Returns False while a read still keeps it open."""
    if not destroy(folder):
        return False
    shutil.rmtree(folder, ignore_errors=True)
    return True
