"""Runs long differential tests against etcd: `python -m tests.compat --runs 100 --steps 5000`.

Each run uses two new servers and the next seed. The first difference is shrunk and printed, and the
program exits with status 1.
"""

import argparse
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import grpc

from tests.support.compat.side_by_side import (
    REFERENCE_FLAGS,
    RUN_KINDS,
    RunFailedError,
    find_difference,
    run_seed,
    shrink,
)
from tests.support.members import running_member, rusd_command


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.compat", description=__doc__)
    parser.add_argument("--subject", choices=("rusd", "etcd"), default="rusd")
    parser.add_argument("--kind", choices=tuple(RUN_KINDS), default="kv")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**9))
    parser.add_argument("--steps", type=int, default=5000)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--shrink", action=argparse.BooleanOptionalAction, default=True)
    args = parser.parse_args()
    kind = RUN_KINDS[args.kind]
    fetch = [str(Path(__file__).parent.with_name("fetch-etcd")), kind.etcd_version]
    programs = subprocess.run(fetch, check=True, capture_output=True, text=True).stdout.strip()
    etcd = (f"{programs}/etcd",)
    subject = etcd if args.subject == "etcd" else rusd_command()

    def start_servers(stack: ExitStack) -> tuple[grpc.Channel, grpc.Channel]:
        """Starts two servers that stop when `stack` closes, and returns their channels."""
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        flags = kind.flags(directory)
        return (
            stack.enter_context(
                running_member(etcd, directory / "reference", REFERENCE_FLAGS + flags)
            ).channel(),
            stack.enter_context(running_member(subject, directory / "subject", flags)).channel(),
        )

    def replay(steps: Sequence[object]) -> str:
        with ExitStack() as stack:
            return find_difference(*start_servers(stack), steps, kind)

    for seed in range(args.seed, args.seed + args.runs):
        started = time.monotonic()
        try:
            with ExitStack() as stack:
                compared = run_seed(*start_servers(stack), seed, args.steps, kind)
        except RunFailedError as error:
            print(error, flush=True)
            if args.shrink:
                steps = shrink(error.steps, lambda steps: bool(replay(steps)))
                print("shrunk to:", *steps, sep="\n  ")
                print("which gives:", replay(steps))
            return 1
        seconds = time.monotonic() - started
        print(f"seed {seed}: {compared} steps equal, {seconds:.1f} s", flush=True)
    return 0 if args.runs > 0 else 1


sys.exit(main())
