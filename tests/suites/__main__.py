"""Runs etcd's test suites against both rusd and etcd: `python -m tests.suites --help`.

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

from tests.suites.exceptions import KNOWN, LEFT_OUT, NEED_BOOTSTRAP_BY_QUORUM
from tests.suites.programs import printed, rusd_as_etcd
from tests.suites.run import Test, all_tests, passes

_BY_ETCD_ALONE = (True, False)
_PASSED_BY = {
    (True, True): "both",
    _BY_ETCD_ALONE: "etcd only",
    (False, True): "rusd only",
    (False, False): "neither (most skip themselves: they need failpoints, or an older etcd)",
}


@click.command()
@click.option("--only", default="", help="Run only tests that match this regular expression.")
@click.option("--jobs", default=os.cpu_count(), show_default=True, help="Parallel tests.")
@click.option("--quick", is_flag=True, help="Assume that etcd passes the tests that rusd passes.")
def main(only: str, jobs: int, quick: bool) -> None:
    """Print the pass counts. Fail if rusd has a failure that is not listed as known."""
    suites, etcd = printed("suites/build"), printed("fetch-etcd", "3.7")
    folder = Path(tempfile.mkdtemp(prefix="rusd-suites-"))
    print(f"logs: {folder}", flush=True)
    default = rusd_as_etcd(folder / "programs", etcd)
    by_quorum = rusd_as_etcd(folder / "by-quorum", etcd, "ETCD_INITIAL_CLUSTER_BOOTSTRAP=quorum")
    found = defaultdict[tuple[bool, bool], list[str]](list)

    def compare(test: Test) -> None:
        rusd = by_quorum if test.name in NEED_BOOTSTRAP_BY_QUORUM else default
        by_rusd = passes(test, suites, rusd, folder / f"{test.name}.rusd")
        by_etcd = (quick and by_rusd) or passes(test, suites, etcd, folder / f"{test.name}.etcd")
        passed = by_etcd, by_rusd
        found[passed].append(test.name)
        print(f"{test.name}: passed by {_PASSED_BY[passed]}", flush=True)

    tests = [test for test in all_tests(suites) if re.search(only, test.name)]
    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(compare, (test for test in tests if test.name not in LEFT_OUT)))
    print(f"\n{len(LEFT_OUT)} excluded:\n{_listed(LEFT_OUT)}\n")
    for passed, who in _PASSED_BY.items():
        print(f"{len(found[passed])} passed by {who}")
    missed = {name: KNOWN.get(name, "UNEXPECTED") for name in found[_BY_ETCD_ALONE]}
    print(f"\nPassed by etcd only:\n{_listed(missed)}" if missed else "")
    sys.exit(bool(missed.keys() - KNOWN))


def _listed(reasons: Mapping[str, str]) -> str:
    return "\n".join(f"  {name}: {reason}" for name, reason in reasons.items())


if __name__ == "__main__":
    main()
