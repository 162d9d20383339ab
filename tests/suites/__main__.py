"""Run etcd's own suites on rusd and on real etcd: `python -m tests.suites --help`.

`common` and `e2e` start members, kill them, and read the answers of etcdctl and the logs.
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
    _BY_ETCD_ALONE: "etcd alone",
    (False, True): "rusd alone",
    (False, False): "neither (most skip themselves: they need failpoints, or an older etcd)",
}


@click.command()
@click.option("--only", default="", help="A regular expression for names of tests.")
@click.option("--jobs", default=os.cpu_count(), show_default=True, help="Tests at a time.")
@click.option("--quick", is_flag=True, help="Assume that etcd passes the tests that rusd passes.")
def main(only: str, jobs: int, quick: bool) -> None:
    """Print who passes how many tests; fail where etcd alone does, and the reason is not known."""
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
    print(f"\n{len(LEFT_OUT)} left out:\n{_listed(LEFT_OUT)}\n")
    for passed, who in _PASSED_BY.items():
        print(f"{len(found[passed])} passed by {who}")
    missed = {name: KNOWN.get(name, "why?") for name in found[_BY_ETCD_ALONE]}
    print(f"\nPassed by etcd alone:\n{_listed(missed)}" if missed else "")
    sys.exit(bool(missed.keys() - KNOWN))


def _listed(reasons: Mapping[str, str]) -> str:
    return "\n".join(f"  {name}: {reason}" for name, reason in reasons.items())


if __name__ == "__main__":
    main()
