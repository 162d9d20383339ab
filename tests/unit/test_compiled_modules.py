"""Checks that the modules that hatch_build.py compiles avoid constructs that mypyc handles
differently.

mypyc turns each generator expression into a list. That is equivalent if it is consumed immediately,
but a bug if it is kept for lazy consumption: the list may be huge or infinite.
"""

import ast
import importlib
import inspect
import pkgutil
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

import rusd
from rusd.auth.permissions import IntervalSet

ROOT = Path(__file__).parents[2]
LAZY_CONSUMERS = {
    "chain",
    "enumerate",
    "filter",
    "from_iterable",
    "islice",
    "iter",
    "map",
    "next",
    "takewhile",
    "zip",
}
"""Functions that consume an iterable lazily."""


def compiled_modules() -> list[Path]:
    build = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]
    settings = build["targets"]["wheel"]["hooks"]["custom"]
    files = {file for each in settings["modules"] for file in ROOT.glob(each)}
    return sorted(files - {ROOT / each for each in settings["interpreted"]})


def lazy_generator_expressions(source: str) -> Iterator[str]:
    """Yields the generator expressions in `source` that are not consumed immediately."""
    for node in ast.walk(ast.parse(source)):
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.GeneratorExp):
                continue
            if isinstance(node, ast.Call):
                function = node.func
                name = (
                    function.attr if isinstance(function, ast.Attribute) else ast.unparse(function)
                )
                kept = name in LAZY_CONSUMERS
            else:
                unpacked = isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Tuple)
                kept = not (unpacked or isinstance(node, ast.Starred))
            if kept:
                yield f"line {child.lineno}: {ast.unparse(child)}"


def subclasses_of_compiled_classes() -> Iterator[str]:
    """Yields the interpreted classes with a compiled base class. Instantiating one raises
    TypeError.
    """
    for found in pkgutil.walk_packages(rusd.__path__, "rusd."):
        if not found.name.endswith("__main__"):
            importlib.import_module(found.name)
    compiled = {
        ".".join(file.relative_to(ROOT).with_suffix("").parts) for file in compiled_modules()
    }
    for name, module in [*sys.modules.items()]:
        if name.startswith("rusd.") and name not in compiled:
            for each in vars(module).values():
                bases = each.__mro__ if isinstance(each, type) and each.__module__ == name else ()
                if any(base.__module__ in compiled for base in bases):
                    yield f"{name}.{each.__name__}"


@pytest.mark.slow
def test_no_interpreted_class_has_a_compiled_base() -> None:
    assert not [*subclasses_of_compiled_classes()]


def test_no_compiled_object_has_a_weak_reference() -> None:
    """Compiled classes do not support weak references: creating one raises TypeError."""
    found = {
        file.name: re.findall(
            r"^from weakref import .*|\bweakref\..*", file.read_text(), re.MULTILINE
        )
        for file in compiled_modules()
    }
    assert {name: uses for name, uses in found.items() if uses} == {
        "steps.py": ["from weakref import WeakKeyDictionary"],  # its keys are event loops
        "lessor.py": ["from weakref import ref"],  # to an `IntervalSet`
    }
    assert Path(inspect.getfile(IntervalSet)).name not in found


@pytest.mark.medium
def test_compiled_modules_have_no_lazy_generator_expression() -> None:
    modules = compiled_modules()
    assert len(modules) > 40
    kept = {file.name: [*lazy_generator_expressions(file.read_text())] for file in modules}
    assert not {name: lines for name, lines in kept.items() if lines}


def test_lazy_generator_expression_is_detected() -> None:
    assert [*lazy_generator_expressions("def f(a):\n    return (b for b in a)")]
    assert [*lazy_generator_expressions("first = next(b for b in a)")]
    assert not [
        *lazy_generator_expressions("first, second = (b for b in a)\ntotal = sum(b for b in a)")
    ]
