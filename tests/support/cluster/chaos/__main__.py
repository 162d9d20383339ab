"""The command line of the chaos test."""

import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

import click

from tests.support.cluster.chaos.all_features import STORE_OUTAGE, AllFeaturesRun
from tests.support.cluster.chaos.faults import FAULT_NAMES, GRAY_FAULTS
from tests.support.cluster.chaos.load import ChaosLoad
from tests.support.cluster.chaos.run import ChaosRun
from tests.support.cluster.machines import Machines
from tests.support.members import rusd_command


@click.command()
@click.option("--minutes", type=float, default=10.0, show_default=True)
@click.option("--seed", type=int, default=lambda: int(time.time()))
@click.option("--faults", help="faults to inject, comma-separated  [default: all]")
@click.option(
    "--command", default=" ".join(rusd_command()), help="the server command, with any leading flags"
)
@click.option("--all-features", is_flag=True, help="enable every feature, and add gray failures")
@click.option(
    "--data-mb",
    default=1000,
    show_default=True,
    type=click.IntRange(1),
    help="with --all-features: the data size",
)
@click.option(
    "--build",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="with --all-features: the directory from which members import rusd, such as "
    ".venv/native, or . for the interpreted code  [default: compile this checkout]",
)
def main(
    *,
    minutes: float,
    seed: int,
    faults: str | None,
    command: str,
    all_features: bool,
    data_mb: int,
    build: Path | None,
) -> None:
    """Runs the chaos test and reports the cluster's availability."""
    known = [name for name in FAULT_NAMES if name not in GRAY_FAULTS]
    known += [*GRAY_FAULTS, STORE_OUTAGE] if all_features else []
    names = faults.split(",") if faults else known
    if not {*names} <= {*known}:
        raise click.UsageError(f"choose --faults from {','.join(known)}")
    directory = Path(tempfile.mkdtemp(prefix="rusd-chaos-"))
    print(f"--seed {seed}: logs are in {directory}, and stay there after a failure", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped
    machines = Machines(
        command.split(), directory, seed, network=True, disks=True, tls=True, spare_hosts=2
    )
    with closing(machines):
        run: ChaosRun
        if all_features:
            build = build or _compile(directory / "build")
            run = AllFeaturesRun(machines, seed, minutes, names, build, data_mb * 10**6)
        else:
            run = ChaosRun(
                machines, seed, minutes, names, ChaosLoad(machines.cluster.members, seed)
            )
        violations = run.run()
    if violations:
        sys.exit("\n".join([f"--seed {seed}: logs are in {directory}", *violations]))
    shutil.rmtree(directory)


def _compile(directory: Path) -> Path:
    subprocess.run([sys.executable, "-m", "tests.support.native", directory], check=True)
    return directory


if __name__ == "__main__":
    main()
