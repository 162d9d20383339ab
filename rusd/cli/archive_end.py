"""Finds out whether the archive has writes that a recovery from a member's data would lose."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from rusd.cli.archive import open_catalog
from rusd.cli.ctl.errors import CommandError
from rusd.mvcc.store.backend import get
from rusd.pb.archive_pb2 import Position, Settings, Timeline
from rusd.statemachine.archive import SETTINGS_ROW, TIMELINE_ROW
from rusd.storage.datadir import current_database
from rusd.storage.engine import open_state_table

if TYPE_CHECKING:
    from rusd.extensions.archive.catalog import Catalog, StoredTimeline

ARCHIVE_ROWS: Final = (SETTINGS_ROW, TIMELINE_ROW)
_RETRY_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class ClusterArchive:
    """The archive that a member's data names. The methods raise CommandError."""

    url: str
    """Empty if the cluster has no archive."""
    timeline: str = ""
    """The last timeline that the member knew; empty if it is unknown."""

    @classmethod
    def from_rows(cls, rows: Mapping[bytes, bytes]) -> Self:
        """Returns the archive that the `ARCHIVE_ROWS` of a state table name."""
        url = Settings.FromString(rows.get(SETTINGS_ROW, b"")).url
        timeline = Timeline.FromString(rows.get(TIMELINE_ROW, b""))
        return cls(url, timeline.name if timeline.url == url else timeline.parent.name)

    @classmethod
    def of_data_dir(cls, data_dir: Path) -> Self:
        """Returns the archive of a member, which may be running."""
        try:
            with open_state_table(current_database(data_dir / "member")) as state:
                return cls.from_rows({name: get(state, name) or b"" for name in ARCHIVE_ROWS})
        except OSError as error:
            raise CommandError(str(error)) from None

    @contextmanager
    def open(
        self, key_file: str = "", *, needs_key: bool = False
    ) -> "Iterator[tuple[Catalog, StoredTimeline]]":
        """Yields the catalog, and the timeline that the cluster has written last. Unless it
        `needs_key`, the headers of an encrypted archive are read without authentication.
        """
        with open_catalog(self.url, key_file, _RETRY_S, needs_key=needs_key) as catalog:
            name = self.timeline if self.timeline in catalog.timelines else ""
            # A member that was down has missed the later timelines, whose names sort after its own.
            for each in catalog.timelines.values():
                if (parent := catalog.superseded_parent(each)) and parent.name == name:
                    name = each.name
            yield catalog, catalog.choose_timeline(name)

    def find_end(self) -> tuple[str, Position]:
        """Returns the name of that timeline, and the last state that it has."""
        with self.open() as (catalog, timeline):
            if timeline.header is None:
                raise CommandError(f"{timeline.name}: {catalog.describe_timeline(timeline)}")
            return timeline.name, timeline.header.end
