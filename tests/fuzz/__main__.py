"""Runs the API fuzzer for a long time: `python -m tests.fuzz --calls 1000000`.

Each run uses a new member and the next seed. The first failing run is shrunk and printed, and the
program exits with status 1.
"""

import argparse
import random
import sys
import time
from collections import Counter

from tests.compat.side_by_side import RunFailedError
from tests.fuzz.runs import run_seed, shrunk

_OF_RUN = 5_000
"""Number of calls that each member receives."""


def main() -> int:
    options = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    options.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**9))
    options.add_argument("--calls", type=int, default=100_000)
    options.add_argument("--shrink", action=argparse.BooleanOptionalAction, default=True)
    options.add_argument("--answers", action="store_true", help="print counts by method and status")
    chosen = options.parse_args()
    began, left, seed = time.monotonic(), chosen.calls, chosen.seed
    print(f"--seed {seed} --calls {left}", flush=True)
    answers: Counter[str] = Counter()
    while left > 0:
        try:
            answers += run_seed(seed, min(left, _OF_RUN))
        except RunFailedError as error:
            print(error, flush=True)
            if chosen.shrink:
                steps, reason = shrunk(error.steps)
                print("shrunk to:", *steps, sep="\n  ")
                print("which gives:", reason or "no failure this time")
            return 1
        left, seed = left - _OF_RUN, seed + 1
        if seed % 20 == 0:
            print(f"up to seed {seed - 1}, {time.monotonic() - began:.0f} s", flush=True)
    if chosen.answers:
        for answer, count in sorted(answers.items()):
            print(f"{count:9} {answer}")
    seconds = time.monotonic() - began
    print(f"{chosen.calls} calls without a failure, {chosen.calls / seconds:.0f} per second")
    return 0


sys.exit(main())
