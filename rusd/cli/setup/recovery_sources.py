"""The backups to which `rusd recover` can go back. Each is verified before anything changes."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from rusd.backup.reader import BackupReader, DigestError
from rusd.cli.archive import recovery_target
from rusd.cli.archive_end import ClusterArchive
from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.snapshot import exported_directory, open_snapshot, progress_bar
from rusd.config import Config
from rusd.runtime.files import is_directory
from rusd.runtime.time_format import format_local_time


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
                raise CommandError(f"{path} is corrupt: {error}") from None
            revision = max(reader.status(advance).revision, reader.compacted_revision(), 1)
        yield Backup(reader, str(path), revision, reader.saved_at(), tuple(losses))


@contextmanager
def open_point(
    archive: ClusterArchive, config: Config, at: str | None, scratch: Path
) -> Iterator[Backup]:
    """Downloads the point `at` of the archive, or its newest one. Raises CommandError."""
    if not archive.url:
        raise CommandError("the cluster has no archive, and nothing was changed: give a snapshot")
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
