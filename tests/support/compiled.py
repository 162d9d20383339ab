"""Pytest plugin for testing the mypyc build: `pytest -p tests.support.compiled`.

Compiled code inlines `Final` constants and calls compiled functions directly, so it ignores a patch
without an error. This plugin fails a test that makes one. Such a test should use `Environment` or a
limits object instead, or else needs the marker `interpreted`, which skips it in this build.
"""

import inspect
import pkgutil
import sys
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest

from rusd import is_compiled

_original_setattr: Final = pytest.MonkeyPatch.setattr
_original_enter: Final = mock._patch.__enter__


def pytest_configure() -> None:
    """Fails the run if rusd is not compiled, and checks the patches of pytest and of `mock`."""
    if not is_compiled():
        raise pytest.UsageError(
            "the imported rusd is not compiled; run `make soak ONLY=tests/compiled`"
        )
    pytest.MonkeyPatch.setattr = _checked_setattr
    mock._patch.__enter__ = _checked_enter


def _checked_setattr(self: pytest.MonkeyPatch, target: Any, *more: Any, **options: Any) -> None:
    if isinstance(target, str):
        owner, _, name = target.rpartition(".")
        _forbid_ignored_patch(pkgutil.resolve_name(owner), name)
    else:
        _forbid_ignored_patch(target, more[0])
    _original_setattr(self, target, *more, **options)


def _checked_enter(self: Any) -> Any:
    _forbid_ignored_patch(self.getter(), self.attribute)
    return _original_enter(self)


def _forbid_ignored_patch(owner: object, name: str) -> None:
    if _is_ignored(owner, name):
        pytest.fail(f"compiled code would ignore a patch of {name}: mark the test `interpreted`")


def _is_ignored(owner: object, name: str) -> bool:
    """Returns whether compiled code would keep using the original attribute."""
    if inspect.isclass(owner):
        return _is_compiled(owner.__module__)
    # The fields of a compiled object can be replaced, and replacing its methods raises an error.
    if not inspect.ismodule(owner) or not _is_compiled(owner.__name__):
        return False
    value = getattr(owner, name)
    if callable(value):
        return _is_compiled(value.__module__)
    source = Path(inspect.getfile(owner)).with_name(f"{owner.__name__.rpartition('.')[2]}.py")
    return f"\n{name} = " not in source.read_text()  # a variable that is not `Final` is looked up


def _is_compiled(module_name: str) -> bool:
    file = getattr(sys.modules[module_name], "__file__", "")
    return module_name.startswith("rusd.") and file.endswith(".so")
