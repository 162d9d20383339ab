"""Decides which user owns a member's data in the container image, and transfers files to it."""

import errno
import os
from contextvars import ContextVar
from pathlib import Path
from typing import Final, NoReturn

from rusd.runtime.files import exists

RESTORES_FOR_OWNER: Final = ContextVar("restores_for_owner", default=False)
"""Whether a restore gives its files to the `owner_of` the data directory. Only the image sets it:
elsewhere, the owner of a parent directory may be a user who must not read the data.
"""


def closest_status(data_dir: Path) -> os.stat_result:
    """Returns the status of the data, or of the directory in which it is created."""
    paths = (data_dir / "member", data_dir, *data_dir.parents)
    return next(each for each in paths if exists(each)).stat()


def owner_of(data_dir: Path) -> tuple[int, int]:
    """Returns the user and group IDs of the data, or of the directory in which it is created."""
    status = closest_status(data_dir)
    return status.st_uid, status.st_gid


def transfer_tree(directory: Path, owner: tuple[int, int]) -> None:
    """Gives a directory and its contents to a user and group, without following symbolic links.

    Without the capability CHOWN they stay root's, and the member runs as root. Raises OSError.
    """
    try:
        for _, _, files, descriptor in os.fwalk(directory, topdown=False, onerror=_raise):
            for name in files:
                os.chown(name, *owner, dir_fd=descriptor, follow_symlinks=False)
            os.chown(descriptor, *owner)
    except PermissionError as error:
        if error.errno != errno.EPERM:
            raise


def _raise(error: OSError) -> NoReturn:
    raise error
