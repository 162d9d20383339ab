"""The backups to which `rusd recover` can go back. Each is verified before anything changes."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from rusd.backup.local_backups import export_local_backup, list_local_backups
from rusd.backup.reader import BackupReader, DigestError
from rusd.backup.writer import ExportError
from rusd.cli.archive import recovery_target
from rusd.cli.archive_end import ClusterArchive
from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.snapshot import exported_directory, open_snapshot, progress_bar
from rusd.cli.ctl.time_spec import parse_time_spec
from rusd.config import Config
from rusd.runtime.files import is_directory
from rusd.runtime.time_format import format_local_time
from rusd.storage.quarantine import quarantine_dirs

_EXACT_ADVICE: Final = (
    "While the cluster has a quorum, `rusd ctl restore --at` puts the keys back to the exact point"
)
_NO_DIGEST_ADVICE: Final = (
    "If it is etcd's member/snap/db, which never has one, run `rusd snapshot restore FILE "
    "--skip-hash-check --data-dir DIR`, and give that directory instead"
)


@dataclass(frozen=True, slots=True)
class Backup:
    """An open backup."""

    reader: BackupReader
    name: str
    revision: int
    saved_at: int
    """Its Unix time; 0 if that is unknown."""
    losses: tuple[str, ...] = ()
    """What is missing from it, because its source is corrupt."""
    advice: str = ""
    """A way to lose less, for the plan."""
    find_mismatch: Callable[[Path], str] = lambda _: ""
    """Returns how a restored data directory differs from what the backup promises, if it does."""

    def __str__(self) -> str:
        when = f", from {format_local_time(self.saved_at)}" if self.saved_at else ""
        return f"{self.name} (revision {self.revision}{when})"


@contextmanager
def open_file(path: Path) -> Iterator[Backup]:
    """Opens a snapshot file, or a quarantine directory. Raises CommandError."""
    with ExitStack() as opened:
        file = path
        losses: list[str] = []
        if is_directory(path):
            file, losses = opened.enter_context(exported_directory(path))
        reader = opened.enter_context(open_snapshot(file))
        with progress_bar("Checking", 2 * reader.size) as advance:
            try:
                reader.check_digest(advance)
            except DigestError as error:
                advice = "" if reader.has_digest else f". {_NO_DIGEST_ADVICE}"
                raise CommandError(f"{path} is corrupt: {error}{advice}") from None
            revision = max(reader.status(advance).revision, reader.compacted_revision(), 1)
        yield Backup(reader, str(path), revision, reader.saved_at(), tuple(losses))


@contextmanager
def open_point(
    archive: ClusterArchive, config: Config, at: str | None, scratch: Path
) -> Iterator[Backup]:
    """Opens the point `at` of the archive, or its newest one. Without an archive, it opens the last
    local backup up to `at`. Raises CommandError and OSError.
    """
    if not archive.url:
        with _open_local_backup(Path(config.data_dir), at or "", scratch) as backup:
            yield backup
        return
    # Imported here because the archive's packages are optional.
    from rusd.extensions.archive.restore import prepare_recovery
    from rusd.extensions.archive.verify import count_mismatch

    target = recovery_target(at, None)
    with archive.open(config.archive_key_file, needs_key=True) as (catalog, timeline):
        # The point may precede an earlier recovery, which has started a new timeline.
        while (
            timeline.header is not None
            and (parent := catalog.timelines.get(timeline.header.parent.name)) is not None
            and parent.name < timeline.name
            and parent.header is not None
            and target.is_reached(parent.header)
        ):
            timeline = parent
        recovery = prepare_recovery(catalog, timeline, target, scratch, progress_bar)
        chain = recovery.chain
        point = recovery.point
        with chain.open(point, keeps_history=False) as reader:
            yield Backup(
                reader,
                f"the archive's timeline {chain.timeline.name}",
                point.revision,
                point.time_ms // 1000,
                find_mismatch=lambda restored: count_mismatch(chain, point, restored),
            )


@contextmanager
def _open_local_backup(data_dir: Path, at: str, scratch: Path) -> Iterator[Backup]:
    point = parse_time_spec(at)
    # An earlier recovery has moved the backups before it to quarantine.
    backups = [
        x for each in (data_dir, *quarantine_dirs(data_dir)) for x in list_local_backups(each)
    ]
    by_time = point.HasField("time")
    earlier = [
        x for x in backups if (x.time <= point.time if by_time else x.revision <= point.revision)
    ]
    if not earlier:
        raise CommandError(
            f"the cluster has no archive, and this machine has no local backup as early as {at}. "
            "Nothing was changed. Choose a later point or another machine, or give a snapshot. "
            f"{_EXACT_ADVICE}"
        )
    chosen = max(earlier, key=lambda each: (each.time, each.revision))
    file = scratch / "backup.db"
    try:
        export_local_backup(chosen, file, progress_bar)
    except ExportError as error:
        raise CommandError(f"{chosen.path}: {error}") from None
    with open_file(file) as backup:
        name = f"the last local backup up to {at}"
        yield replace(backup, name=name, saved_at=chosen.time, advice=_EXACT_ADVICE)
