"""Runs etcd's robustness tests against rusd: `python -m tests.robustness --minutes N`.

Clients write, read, watch and compact while a member is killed, replaced or partitioned. etcd's
model then checks that all responses and events are consistent with one order of the requests in the
WALs.
"""

import os
import re
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Final

import click

from tests.suites.programs import printed, run, rusd_as_etcd

_TESTS: Final = (
    "TestRobustnessExploratory",
    # The regression tests for etcd's known bugs that need no failpoint.
    "TestRobustnessRegression/^Issue(13766|15220|15271|20221)$",
)
_PASSED: Final = re.compile(r"--- PASS: Test\w+/(Issue\d+|\w+/\w+/\w+) ")
_FAILED: Final = re.compile(r"--- FAIL: (\S+) ")


@click.command()
@click.option("--minutes", default=10.0, show_default=True)
def main(minutes: float) -> None:
    """Run the tests repeatedly, stop at the first failure, and print the pass counts."""
    program, etcd = printed("robustness/build"), printed("fetch-etcd", "3.7")
    folder = Path(tempfile.mkdtemp(prefix="rusd-robustness-"))
    print(f"logs: {folder}", flush=True)
    programs = rusd_as_etcd(folder / "programs", etcd)
    root = str(Path(__file__).parents[2])
    variables = {
        "PYTHONPATH": os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), root))),
        "PERSISTED": f"{sys.executable} -m tests.robustness.persisted",
        "RESULTS_DIR": str(folder / "results"),
    }
    passed, end = Counter[str](), time.monotonic() + 60 * minutes
    while not passed or time.monotonic() < end:
        for test in _TESTS:
            log = folder / f"{passed.total()}.log"
            run(program, programs, log, f"-test.run={test}", **variables)
            said = log.read_text(errors="replace")
            found = _PASSED.findall(said)
            if (failed := _FAILED.findall(said)) or not found:
                sys.exit(f"failed: {', '.join(failed) or test}; see {log} and {folder}/results")
            passed.update(found)
            print(f"{passed.total()} passed", flush=True)
    for name, count in sorted(passed.items()):
        print(f"{count:4} {name}")


if __name__ == "__main__":
    main()
