"""Creates the extensions of a member that runs in a test's process, and finds their components."""

from collections.abc import Sequence
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from rusd.config import Config, load
from rusd.config.extensions import select_extensions
from rusd.extensions import EXTENSIONS
from rusd.runtime.log import Logger
from rusd.server.extension import Extension
from rusd.server.member import Member

if TYPE_CHECKING:
    from rusd.extensions.archive.archiver import Archiver
    from rusd.extensions.standby.controller import StandbyController


def load_config(flags: Sequence[str]) -> Config:
    """Parses a member's flags, and resolves `--extensions`."""
    return select_extensions(load(flags, {}), EXTENSIONS)


def create_extensions(config: Config, log: Logger, **parts: Sequence[object]) -> list[Extension]:
    """Creates the extensions that are on. `parts` has further arguments for some, by name."""
    return [
        resolve_name(EXTENSIONS[name])(config, log, *parts.get(name, ()))
        for name in config.extensions
    ]


def extension_of(member: Member, name: str) -> Any:
    """Returns a member's extension by its name."""
    (found,) = [x for x in member.extensions if isinstance(x, resolve_name(EXTENSIONS[name]))]
    return found


def archiver_of(member: Member) -> "Archiver":
    archiver: Archiver = extension_of(member, "archive").archiver
    return archiver


def standby_of(member: Member) -> "StandbyController":
    controller: StandbyController = extension_of(member, "standby").controller
    return controller
