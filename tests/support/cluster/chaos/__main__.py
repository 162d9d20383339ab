"""The command line of the chaos test."""

import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

import click

from tests.support.cluster.chaos.faults import FAULT_NAMES
from tests.support.cluster.chaos.run import run_chaos
from tests.support.cluster.machines import Machines
from tests.support.members import rusd_command


@click.command()
@click.option("--minutes", type=float, default=10.0, show_default=True)
@click.option("--seed", type=int, default=lambda: int(time.time()))
@click.option("--faults", default=",".join(FAULT_NAMES), help="faults to inject, comma-separated")
@click.option(
    "--command", default=" ".join(rusd_command()), help="the server command, with any leading flags"
)
def main(minutes: float, seed: int, faults: str, command: str) -> None:
    """Runs the chaos test and reports the cluster's availability."""
    directory = Path(tempfile.mkdtemp(prefix="rusd-chaos-"))
    print(f"--seed {seed}", flush=True)
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # gRPC logs each rejected certificate
    machines = Machines(command.split(), directory, seed, network=True, disks=True, tls=True)
    try:
        violations = run_chaos(
            machines, seed, minutes, faults.split(","), lambda text: print(text, flush=True)
        )
    finally:
        machines.close()
    if violations:
        sys.exit("\n".join([f"--seed {seed}: logs are in {directory}", *violations[:20]]))
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
