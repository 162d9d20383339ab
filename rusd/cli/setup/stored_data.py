"""Reads what `rusd recover` must know about a machine's data. The member may be running."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self, TypeVar

from rusd.cli.archive_end import ARCHIVE_ROWS
from rusd.cli.ctl.snapshot import progress_bar
from rusd.config import Config
from rusd.membership.local import DataDirState, RestartRequest, inspect_data_dir, read_log_end
from rusd.mvcc.store.backend import get, scan_prefix
from rusd.mvcc.store.consistency import scan_and_verify
from rusd.mvcc.store.metadata import SETTING_ROW_PREFIX, read_store_metadata
from rusd.pb.membership_pb2 import ProcessState
from rusd.peers.handshake import encode_position
from rusd.raft.history import History
from rusd.runtime.files import list_directory
from rusd.statemachine import lessor
from rusd.statemachine.epochs import load_epochs
from rusd.statemachine.membership import Membership
from rusd.storage.datadir import current_database, has_database_directory, wal_directory
from rusd.storage.engine import open_read_only, open_state_table
from rusd.storage.errors import CorruptWalError
from rusd.storage.quarantine import quarantine_dirs
from rusd.storage.restore_staging import StagedRestore
from rusd.storage.wal_dir import owns_wal

T = TypeVar("T")

_READ_ATTEMPTS: Final = 3
_NO_DATA: Final = "it has no data"


@dataclass(frozen=True, slots=True)
class StoredData:
    """A machine's data, as far as it is readable."""

    problem: str
    """Why a cluster cannot continue from it; empty if one can."""
    state: ProcessState = field(default_factory=ProcessState)
    """What its member would report. The revision lacks the writes that only the WAL has."""
    history: History = field(default_factory=History)
    """The epochs of the whole log."""
    membership: Membership = field(default_factory=lambda: Membership(0, 0))
    settings: Mapping[bytes, bytes] = field(default_factory=dict)
    """The state table's rows with the cluster's settings and its archive."""

    @classmethod
    def read(cls, config: Config, now: float) -> Self:
        """Reads the data directory. Without data, it takes the members and the settings from the
        newest quarantine directory, to which an interrupted recovery may have moved them.
        """
        data_dir = Path(config.data_dir)
        try:
            return _with_retries(lambda: cls._read_usable(config, now))
        except (OSError, CorruptWalError) as error:
            problem = str(error)
        for directory in (data_dir, *reversed(quarantine_dirs(data_dir))):
            with suppress(OSError):
                return cls._read_database(directory, problem)
        return cls(problem)

    @classmethod
    def _read_usable(cls, config: Config, now: float) -> Self:
        local = inspect_data_dir(config, RestartRequest(), now)
        if local.data_state is DataDirState.CORRUPT:
            raise OSError(local.error)
        stored = cls._read_database(Path(config.data_dir), "", config.wal_dir)
        if stored.membership.is_removed:
            raise OSError("the cluster has replaced its member")
        state = stored.state
        # A recovery that the member has yet to apply counts too.
        state.revision = max(state.revision, local.resolution.min_revision)
        state.recovery_time_us = max(state.recovery_time_us, local.resolution.recovery_time_us)
        return stored

    @classmethod
    def _read_database(cls, directory: Path, problem: str, wal: str = "") -> Self:
        if not has_database_directory(directory / "member"):
            raise OSError(_NO_DATA)
        with open_state_table(current_database(directory / "member")) as table:
            membership = Membership.load(table)
            metadata = read_store_metadata(table)
            epochs = load_epochs(table)
            settings = dict(scan_prefix(table, SETTING_ROW_PREFIX))
            settings |= {name: row for name in ARCHIVE_ROWS if (row := get(table, name))}
        applied = metadata.consistent_index.log_index
        if membership is None or not applied:
            raise OSError(_NO_DATA)
        state = ProcessState(recovery_time_us=membership.resolution.recovery_time_us)
        if problem:
            return cls(problem, state, History(), membership, settings)
        log = wal_directory(directory, wal)
        history, term, state.last_index = read_log_end(log, epochs, applied)
        state.last_term = max(term, metadata.consistent_index.term)
        state.position.CopyFrom(encode_position(history.position(applied)))
        state.revision = metadata.revision
        return cls("", state, history, membership, settings)


def is_unused_copy(config: Config, staged: StagedRestore) -> bool:
    """Returns whether the data directory has a restore of the same backup as `staged`, and no log
    entry since. The ID of a restore's first epoch is a digest of its data.
    """
    data_dir = Path(config.data_dir)
    wal_dir = wal_directory(data_dir, config.wal_dir)
    restored = StoredData._read_database(staged.directory, "", str(staged.wal_dir))
    try:
        # Only the data's own WAL can show that there is no entry.
        has_wal = bool(list_directory(wal_dir, "*.log")) and owns_wal(data_dir / "member", wal_dir)
        present = StoredData._read_database(data_dir, "", config.wal_dir)
    except (OSError, CorruptWalError):
        return False
    return has_wal and present.state == restored.state


def verify_data(data_dir: Path) -> None:
    """Checks every key against its checksum and the stored totals. Raises OSError."""

    def verify() -> None:
        database = current_database(data_dir / "member")
        size = sum(each.stat().st_size for each in list_directory(database, "*.sst"))
        with open_read_only(database) as tables, progress_bar("Verifying", size) as advance:
            leases = sum(1 for _ in scan_prefix(tables.state, lessor.ROW_PREFIX))
            for _, row in scan_and_verify(tables, leases):
                advance(len(row))

    _with_retries(verify)


def _with_retries(read: Callable[[], T]) -> T:
    """A running member may replace a file between its listing and its reading."""
    for _ in range(_READ_ATTEMPTS - 1):
        with suppress(OSError, CorruptWalError):
            return read()
    return read()
