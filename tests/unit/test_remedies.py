"""Messages advise only commands that the installed package has."""

import ast
import re
from collections.abc import Iterator

import click
import pytest

from rusd.cli.server import serve
from tests.support.cli_runner import invoke_cli
from tests.unit.test_imports import modules

DESCRIBES_ETCD = ("rusd.backup.etcd_wal",)
"""The modules whose messages name etcd's tools as the origin of a file, and not as advice."""


def messages() -> Iterator[tuple[str, str]]:
    """Yields each string of the package that is not a docstring, with its module's name."""
    for name, tree in modules().items():
        nodes = list(ast.walk(tree))
        docstrings = {each.value for each in nodes if isinstance(each, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Constant) and node not in docstrings:
                yield name, str(node.value)


@pytest.mark.medium
def test_findings_come_only_from_the_table_of_problems() -> None:
    for name, tree in modules().items():
        calls = (each.func for each in ast.walk(tree) if isinstance(each, ast.Call))
        if any(isinstance(each, ast.Name) and each.id == "Finding" for each in calls):
            assert name == "rusd.diagnosis.problems", "add a row there, and call its `found`"


def is_command(words: list[str]) -> bool:
    command = serve
    for word in words:
        if not isinstance(command, click.Group):
            break
        command = command.get_command(click.Context(command), word)
    return command is not None


@pytest.mark.medium
def test_remedies_name_only_installed_commands() -> None:
    for module, text in messages():
        if module not in DESCRIBES_ETCD:
            assert not re.search(r"(`|^)etcd(ctl|utl) (?!version)", text), module
        for words in re.findall(r"`rusd((?: [a-z][a-z-]*)+)", text):
            assert is_command(words.split()), f"{module}: rusd{words}"


@pytest.mark.parametrize(
    ("name", "text"), [("unit", "[Service]"), ("alerts", "groups:"), ("dashboard", '"panels"')]
)
def test_deployment_files_come_with_the_package(name: str, text: str) -> None:
    assert text in invoke_cli(serve, ["show", name]).stdout
