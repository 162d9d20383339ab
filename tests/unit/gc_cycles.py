"""Finds reference cycles. They matter because a member rarely runs the garbage collector."""

import gc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from types import CoroutineType, FrameType, GeneratorType


@contextmanager
def uncollected() -> Iterator[Counter[str]]:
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
        found.update(name for thing in gc.garbage if (name := _name(thing)))
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


def _name(thing: object) -> str | None:
    match thing:
        case CoroutineType():
            code = thing.cr_code
        case GeneratorType():
            code = thing.gi_code
        case FrameType():
            code = thing.f_code
        case _:
            kind = type(thing)
            return kind.__qualname__ if kind.__module__.startswith("rusd.") else None
    return code.co_qualname if "/rusd/" in code.co_filename else None
