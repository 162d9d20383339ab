"""Runs etcd's test suites against both rusd and etcd: `python -m tests.e2e.suites --help`.

The `common` and `e2e` suites start and kill members, and check etcdctl's output and the logs.
"""

import os
import re
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click

from tests.e2e.suites.exceptions import (
    EXCLUDED_TESTS,
    KNOWN_FAILURES,
    REQUIRED_VARIABLES,
    SERIAL_TESTS,
)
from tests.e2e.suites.programs import path_from_script, rusd_as_etcd
from tests.e2e.suites.run import SuiteTest, all_tests, run_suite_test

_PASSED_BY_ETCD_ONLY = (True, False)
_OUTCOME_LABELS = {
    (True, True): "both",
    _PASSED_BY_ETCD_ONLY: "etcd only",
    (False, True): "rusd only",
    (False, False): "neither (most skip themselves: they need failpoints, or an older etcd)",
}


@click.command()
@click.option("--only", default="", help="Run only tests that match this regular expression.")
@click.option("--jobs", default=os.cpu_count(), show_default=True, help="Parallel tests.")
@click.option("--quick", is_flag=True, help="Assume that etcd passes the tests that rusd passes.")
def main(only: str, jobs: int, quick: bool) -> None:
    """Print the pass counts. Fail if rusd has a failure that is not listed as known."""
    suites = path_from_script("e2e/suites/build")
    etcd = path_from_script("fetch-etcd", "3.7")
    directory = Path(tempfile.mkdtemp(prefix="rusd-suites-"))
    print(f"logs: {directory}", flush=True)
    results = defaultdict[tuple[bool, bool], list[str]](list)

    def compare(test: SuiteTest) -> None:
        programs = directory / f"{test.suite}.{test.name}.programs"
        rusd = rusd_as_etcd(programs, etcd, *REQUIRED_VARIABLES.get(test.name, ()))
        by_rusd = run_suite_test(test, suites, rusd, directory / f"{test.name}.rusd")
        by_etcd = (quick and by_rusd) or run_suite_test(
            test, suites, etcd, directory / f"{test.name}.etcd"
        )
        passed = by_etcd, by_rusd
        results[passed].append(test.name)
        print(f"{test.name}: passed by {_OUTCOME_LABELS[passed]}", flush=True)

    tests = [test for test in all_tests(suites) if re.search(only, test.name)]
    tests = [test for test in tests if test.name not in EXCLUDED_TESTS]
    for test in tests:
        if test.name in SERIAL_TESTS:
            compare(test)
    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(compare, (test for test in tests if test.name not in SERIAL_TESTS)))
    print(f"\n{len(EXCLUDED_TESTS)} excluded:\n{_format_reasons(EXCLUDED_TESTS)}\n")
    for passed, label in _OUTCOME_LABELS.items():
        print(f"{len(results[passed])} passed by {label}")
    rusd_failures = {
        name: KNOWN_FAILURES.get(name, "UNEXPECTED") for name in results[_PASSED_BY_ETCD_ONLY]
    }
    print(f"\nPassed by etcd only:\n{_format_reasons(rusd_failures)}" if rusd_failures else "")
    if not results[True, True]:
        sys.exit("no test passed on both servers, so nothing was compared")
    sys.exit(bool(rusd_failures.keys() - KNOWN_FAILURES))


def _format_reasons(reasons: Mapping[str, str]) -> str:
    return "\n".join(f"  {name}: {reason}" for name, reason in reasons.items())


if __name__ == "__main__":
    main()
