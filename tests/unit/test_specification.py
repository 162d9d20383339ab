"""The TLA+ specification names existing functions, and `make spec` reports what TLC found."""

import os
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.spec.models import MODELS, PROPERTIES, REMOVED_GUARDS, SPECIFICATION

TEXT = SPECIFICATION.read_text()
ROOT = SPECIFICATION.parents[2]


def test_each_action_names_its_code() -> None:
    actions = re.findall(r"^    \\/ (\w+)\(s, n\)$", TEXT, re.MULTILINE)
    assert actions
    assert actions == re.findall(r"^\\\* Code: .*\n(\w+)\(s, n\) ==", TEXT, re.MULTILINE)


def test_named_functions_exist() -> None:
    for name in ", ".join(re.findall(r"^\\\* Code: (.*)", TEXT, re.MULTILINE)).split(", "):
        pkgutil.resolve_name(f"rusd.{name}")


def test_removed_guards_match_the_specification_and_cover_each_property() -> None:
    for guard in REMOVED_GUARDS.values():
        assert guard.specification() != TEXT
        assert guard.model in MODELS
    assert {guard.violates for guard in REMOVED_GUARDS.values()} == set(PROPERTIES)


@pytest.mark.parametrize(
    ("check", "tlc_output", "error"),
    [
        ("elections", None, "default-jre-headless"),
        ("elections", "Error: Invariant Durability is violated.", "failed: elections"),
        ("commit-an-earlier-term", "Error: Parsing or semantic analysis failed.", "failed: commit"),
    ],
)
def test_check_fails_without_java_or_the_expected_result(
    tmp_path: Path, check: str, tlc_output: str | None, error: str
) -> None:
    if tlc_output is not None:
        (tmp_path / "java").write_text(f"#!/bin/sh\necho {tlc_output}\n")
        (tmp_path / "java").chmod(0o700)
    result = subprocess.run(
        [sys.executable, "-m", "tests.spec", check],
        cwd=ROOT,
        env={**os.environ, "PATH": str(tmp_path), "TLA2TOOLS": __file__},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 1
    assert error in result.stderr
