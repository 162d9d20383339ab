"""Checks that the decision records that code and documentation cite exist."""

import re
from pathlib import Path
from typing import Final

import pytest

_ROOT: Final = Path(__file__).parents[2]
_DIRECTORIES: Final = ("benchmarks", "cluster", "docs", "protos", "requirements", "rusd", "tests")
_CITATION: Final = re.compile(r"[Dd]ecisions?[\s#/\[]+(\d{4})\b")
"""Matches a number after the word, also on the next line of a comment."""


@pytest.mark.medium
def test_every_cited_decision_exists() -> None:
    numbers = re.findall(r"^## (\d{4}):", (_ROOT / "docs/decisions.md").read_text(), re.MULTILINE)
    files = [*_ROOT.glob("*.md"), _ROOT / "pyproject.toml"]
    for directory in _DIRECTORIES:
        files += (_ROOT / directory).rglob("*")
    citations = [
        (file, number)
        for file in files
        if "__pycache__" not in file.parts and file.suffix != ".so" and file.is_file()
        for number in _CITATION.findall(file.read_text(errors="replace"))
    ]
    assert citations
    assert [f"{file}: {number}" for file, number in citations if number not in numbers] == []
