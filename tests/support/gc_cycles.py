"""Finds reference cycles. They matter because a member rarely runs the garbage collector."""

import gc
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CoroutineType, FrameType, GeneratorType


@contextmanager
def find_cyclic_garbage() -> Iterator[Counter[str]]:
    """Yields a counter that, after the block, has the names of rusd's objects and frames that only
    the garbage collector could free.
    """
    found: Counter[str] = Counter()
    gc.collect()
    gc.disable()
    try:
        yield found
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        found.update(name for obj in gc.garbage if (name := _rusd_name_of(obj)))
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


def open_files(directory: Path) -> set[str]:
    """Returns the files below `directory` that this process has open."""
    found = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        try:
            path = os.readlink(descriptor)
        except FileNotFoundError:
            continue
        if Path(path).is_relative_to(directory):
            found.add(path)
    return found


def _rusd_name_of(obj: object) -> str | None:
    match obj:
        case CoroutineType():
            code = obj.cr_code
        case GeneratorType():
            code = obj.gi_code
        case FrameType():
            code = obj.f_code
        case _:
            kind = type(obj)
            return kind.__qualname__ if kind.__module__.startswith("rusd.") else None
    return code.co_qualname if "/rusd/" in code.co_filename else None
