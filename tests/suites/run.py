"""Lists the tests in etcd's suites, and runs them one at a time."""

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.suites.exceptions import KNOWN, LEFT_OUT
from tests.suites.programs import run

_SECONDS: Final = 300
"""Timeout for one test."""
_TRIES: Final = 2
"""Failed tests are retried, because some have timeouts that a busy machine can miss."""
_SKIPPED: Final = "|".join(f"^{name.replace('/', '$/^')}$" for name in LEFT_OUT)
"""The excluded tests as a pattern for Go's `-test.skip`. A slash precedes a subtest."""


@dataclass(frozen=True, slots=True)
class Test:
    """A test in etcd's `common` or `e2e` suite."""

    suite: str
    name: str


def all_tests(suites: Path) -> list[Test]:
    """Returns the tests of both suites, in source order."""
    return [
        Test(suite, name)
        for suite in ("common", "e2e")
        for name in subprocess.check_output(
            [suites / f"{suite}.test", "-test.list=."], text=True
        ).split()
    ]


def passes(test: Test, suites: Path, programs: Path, log: Path) -> bool:
    """Runs a test against the executables in `programs`, and returns True if it passes.

    A skipped test counts as not passed. The output of the test and its subprocesses goes to `log`.
    """
    for _ in range(1 if test.name in KNOWN else _TRIES):
        run(
            suites / f"{test.suite}.test",
            programs,
            log,
            f"-test.timeout={_SECONDS}s",
            f"-test.run=^{test.name}$",
            f"-test.skip={_SKIPPED}",
        )
        said = re.search(rf"^--- (\w+): {test.name} ", log.read_text(errors="replace"), re.M)
        if said and said[1] != "FAIL":
            return said[1] == "PASS"
    return False
