"""Removes large files without keeping the disk from the log's syncs. A file system that is mounted
with `discard` tells the disk of all freed blocks, and a sync waits behind that (decision 0058).
"""

import os
from collections.abc import Callable
from pathlib import Path
from time import monotonic, sleep
from typing import Final

from rusd.storage.datadir import sync_directory

_STEP: Final = 2 << 20
"""Bytes that are freed at a time: a millisecond, where 64 MiB take 35."""
_MOST_REST: Final = 0.01
"""Seconds: after a step in which the disk stood still, the removal may have become urgent."""


def remove_in_steps(path: Path, is_urgent: Callable[[], bool]) -> None:
    """Removes a file's name, on disk, and then frees its space. After each step the disk rests for
    as long as the step took; once `is_urgent` is true, the rest is freed at once. Raises OSError.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW)
    except OSError:  # a file that cannot be shortened can still be removed
        descriptor = None
    try:
        path.unlink()
        # A crash must not leave a shortened file with its name.
        sync_directory(path.parent)
        if descriptor is not None:
            _free(descriptor, is_urgent)
    finally:
        if descriptor is not None:
            os.close(descriptor)


def _free(descriptor: int, is_urgent: Callable[[], bool]) -> None:
    status = os.fstat(descriptor)
    if status.st_nlink:  # the file has another name: in a copy made with `cp -l`, for example
        return
    for size in range(status.st_size - _STEP, 0, -_STEP):
        if is_urgent():
            return
        began = monotonic()
        try:
            os.ftruncate(descriptor, size)
        except OSError:  # a full disk may refuse that; to close the file frees it, too
            return
        sleep(min(monotonic() - began, _MOST_REST))
