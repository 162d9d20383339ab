"""The TLA+ specification names existing functions, and `make spec` reports what TLC found."""

import os
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.spec.models import ACTIONS, MODELS, PROPERTIES, REMOVED_GUARDS, SPECIFICATION
from tests.spec.recorder import Step, Trace
from tests.spec.validation import TRACE_SPECIFICATION, CheckFailedError, find_rejections

TEXT = SPECIFICATION.read_text()
ROOT = SPECIFICATION.parents[2]


def test_each_action_names_its_code() -> None:
    assert ACTIONS
    assert re.findall(r"^\\\* Code: .*\n(\w+)\(s, n\) ==", TEXT, re.MULTILINE) == ACTIONS


def test_named_functions_exist() -> None:
    for name in ", ".join(re.findall(r"^\\\* Code: (.*)", TEXT, re.MULTILINE)).split(", "):
        pkgutil.resolve_name(f"rusd.{name}")


def test_removed_guards_match_the_specification_and_cover_each_property() -> None:
    for guard in REMOVED_GUARDS.values():
        assert guard.specification() != TEXT
        assert guard.model in MODELS
    assert {guard.violates for guard in REMOVED_GUARDS.values()} == set(PROPERTIES)


def test_trace_validation_has_each_action_and_property() -> None:
    text = TRACE_SPECIFICATION.read_text()
    assert all(f'action = "{name}" ->' in text for name in ACTIONS)
    assert all(f"{name} |-> {name}" in text for name in PROPERTIES)


@pytest.mark.parametrize("traces", [[], [Trace(0, 3)]])
def test_trace_validation_fails_without_steps(traces: list[Trace]) -> None:
    with pytest.raises(CheckFailedError, match="nothing was recorded"):
        find_rejections(Path(), traces)


def test_trace_is_rejected_if_tlc_reports_no_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    java = tmp_path / "java"
    java.write_text("#!/bin/sh\necho Model checking completed. No error has been found\n")
    java.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    (rejection,) = find_rejections(Path(), [Trace(7, 3, [Step("Apply", 1, {"applied": 1})])])
    assert rejection.startswith("seed 7, step 1: Apply of member 1")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("check", "tlc_output", "error"),
    [
        ("elections", None, "default-jre-headless"),
        ("elections", "Error: Invariant Durability is violated.", "failed: elections"),
        ("commit-an-earlier-term", "Error: Parsing or semantic analysis failed.", "failed: commit"),
    ],
)
@pytest.mark.extensions  # the simulator imports them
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
