"""A process that ends between any two of its steps on disk."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest


class CrashError(Exception):
    """The process ends here."""


def crashes(work: Callable[[], object], survived: int, steps: Iterable[tuple[Any, str]]) -> bool:
    """Works until so many of the steps are done, which are functions of a module or a class; the
    next one crashes. Returns whether there was one.
    """
    left = survived

    def counted(call: Callable[..., Any]) -> Callable[..., Any]:
        def step(*arguments: object, **named: object) -> object:
            nonlocal left
            if left == 0:
                raise CrashError
            left -= 1
            return call(*arguments, **named)

        return step

    with pytest.MonkeyPatch.context() as patched:
        for where, name in steps:
            patched.setattr(where, name, counted(getattr(where, name)))
        try:
            work()
        except CrashError:
            return True
        return False
