"""The style rule that ruff lacks: one assignment per line."""

import ast
from pathlib import Path

import pytest

import rusd


def is_packed_assignment(node: ast.AST) -> bool:
    """Returns whether `node` is like `a, b = x, y`, and no value needs an earlier target's old
    value, as in a swap.
    """
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            if any(isinstance(each, ast.Starred) for each in (*targets, *values)):
                return False
            return not any(
                ast.unparse(part) == ast.unparse(target)
                for position, target in enumerate(targets)
                for value in values[position + 1 :]
                for part in ast.walk(value)
            )
    return False


@pytest.mark.medium
def test_rusd_has_one_assignment_per_line() -> None:
    found = [
        f"{file}:{node.lineno}"
        for file in Path(rusd.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Assign) and is_packed_assignment(node)
    ]
    assert found == []


@pytest.mark.parametrize(
    ("code", "is_packed"),
    [("a, b = x, y", True), ("a, b = b, []", True), ("a, b = b, a", False), ("a, b = f()", False)],
)
def test_only_swaps_and_unpacking_may_have_several_targets(code: str, is_packed: bool) -> None:
    assert is_packed_assignment(ast.parse(code).body[0]) == is_packed
