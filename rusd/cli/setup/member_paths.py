"""The files and directories that a member's settings name, and what the member does with each."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rusd.cli.ctl.errors import CommandError

if TYPE_CHECKING:
    from rusd.extensions.archive.objectstore.location import StoreLocation

_LOG_STREAMS: Final = ("", "default", "stderr", "stdout", "systemd/journal")


class PathUse(Enum):
    """What a member does with a path."""

    DATA = auto()
    """It is the only user of this directory, and must not start without it."""
    ARCHIVE = auto()
    """It shares this directory with the other members, and also runs without it."""
    LOG = auto()
    """It appends to this file, and creates it again after a rotation."""
    INPUT = auto()
    """It reads this file."""


@dataclass(frozen=True, slots=True)
class MemberPath:
    """A path that a member uses."""

    setting: str
    """The flag or the environment variable that names the path, for messages."""
    path: Path
    use: PathUse

    @property
    def directory(self) -> Path:
        """The directory itself, or that of a file."""
        return self.path if self.use in (PathUse.DATA, PathUse.ARCHIVE) else self.path.parent


def member_paths(settings: Mapping[str, str]) -> Iterator[MemberPath]:
    """Yields the paths in `settings`, which are flags by name. Raises CommandError."""
    for name, value in settings.items():
        use = PathUse.INPUT
        if name.endswith("-dir"):
            use = PathUse.DATA
            paths = [value]
        elif name.endswith(("-file", "-cert", "-key", "-cacert")):
            paths = [value]
        elif name == "auth-token":
            options = (each.partition("=") for each in value.split(","))
            paths = [path for option, _, path in options if option in ("pub-key", "priv-key")]
        elif name in ("audit-log", "log-outputs"):
            use = PathUse.LOG
            outputs = value.split(",") if name == "log-outputs" else [value]
            paths = [x for x in outputs if x not in _LOG_STREAMS and not x.startswith("/dev/")]
        else:
            continue
        yield from (MemberPath(f"--{name}", Path(each), use) for each in paths if each)
    if (location := archive_location(settings)) and location.scheme == "file":
        yield MemberPath("--archive-url", Path(location.path), PathUse.ARCHIVE)


def archive_location(settings: Mapping[str, str]) -> "StoreLocation | None":
    """Returns the archive in `settings`, if there is one. Raises CommandError."""
    url = settings.get("archive-url", "")
    if url in ("", "none"):
        return None
    from rusd.extensions.archive.objectstore.interface import StoreError
    from rusd.extensions.archive.objectstore.location import parse_url

    try:
        return parse_url(url)
    except StoreError as error:
        raise CommandError(f"--archive-url: {error}") from None
