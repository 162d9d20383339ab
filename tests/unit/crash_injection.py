"""Simulates a process crash between any two disk operations."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest


class CrashError(Exception):
    """Raised in place of a disk operation, to simulate a crash."""


def crashes(work: Callable[[], object], survived: int, steps: Iterable[tuple[Any, str]]) -> bool:
    """Runs `work`, and injects a crash after `completed_steps` calls of the functions in `steps`.

    Each step is a module or class with an attribute name. Returns whether the crash was reached.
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
