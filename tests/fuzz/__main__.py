"""Runs the API fuzzer for a long time: `python -m tests.fuzz --calls 1000000`.

Each run uses a new member and the next seed. The first failing run is shrunk and printed, and the
program exits with status 1.
"""

import argparse
import random
import sys
import time
from collections import Counter

from tests.fuzz.runs import fuzz_seed, shrink_failure
from tests.support.compat.side_by_side import RunFailedError

_CALLS_PER_RUN = 5_000
"""Number of calls that each member receives."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**9))
    parser.add_argument("--calls", type=int, default=100_000)
    parser.add_argument("--shrink", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument(
        "--responses", action="store_true", help="print counts by method and status"
    )
    args = parser.parse_args()
    start_time = time.monotonic()
    remaining = args.calls
    seed = args.seed
    print(f"--seed {seed} --calls {remaining}", flush=True)
    response_counts: Counter[str] = Counter()
    while remaining > 0:
        try:
            response_counts += fuzz_seed(seed, min(remaining, _CALLS_PER_RUN))
        except RunFailedError as error:
            print(error, flush=True)
            if args.shrink:
                steps, reason = shrink_failure(error.steps)
                print("shrunk to:", *steps, sep="\n  ")
                print("which gives:", reason or "no failure this time")
            return 1
        remaining = remaining - _CALLS_PER_RUN
        seed = seed + 1
        if seed % 20 == 0:
            print(f"up to seed {seed - 1}, {time.monotonic() - start_time:.0f} s", flush=True)
    if args.responses:
        for outcome, count in sorted(response_counts.items()):
            print(f"{count:9} {outcome}")
    seconds = time.monotonic() - start_time
    served = sum(count for outcome, count in response_counts.items() if outcome.endswith("OK"))
    print(f"{args.calls} calls without a failure in {seconds:.0f} s; {served} returned OK")
    return 0 if served else 1


sys.exit(main())
