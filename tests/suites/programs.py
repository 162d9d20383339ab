"""The programs that etcd's own tests are made of, and that they start."""

import os
import shlex
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from tests.members import ISOLATED, rusd_command

_START: Final = """
ip link set lo up
ip address add 8.8.8.8 dev lo  # a test finds the machine's address by the way to this one
exec "$@"
"""


def printed(script: str, *arguments: str) -> Path:
    """The path that a script in tests/ prints."""
    command = (str(Path(__file__).parents[1] / script), *arguments)
    return Path(subprocess.check_output(command, text=True).strip())


def rusd_as_etcd(folder: Path, etcd: Path, *variables: str) -> Path:
    """Makes a folder with the programs in the folder `etcd`, in which `etcd` is rusd.

    `variables` are `NAME=value` for its environment.
    """
    folder.mkdir()
    for name in ("etcdctl", "etcdutl"):
        (folder / name).symlink_to(etcd / name)
    # The tests keep all variables but etcd's from it.
    place = f"PYTHONPATH={os.environ.get('PYTHONPATH', '')}"
    program = folder / "etcd"
    program.write_text(
        f'#!/bin/sh\nexec {shlex.join(("env", place, *variables, *rusd_command()))} "$@"\n'
    )
    program.chmod(0o755)
    return folder


def run(program: Path, programs: Path, log: Path, *flags: str, **variables: str) -> None:
    """Runs one of etcd's test programs, with a network and processes of its own. `programs` has the
    etcd, etcdctl and etcdutl to test. `log` gets the output of all.
    """
    # The tests look for ../fixtures, and make sockets in their folder.
    with tempfile.TemporaryDirectory(prefix="suites-") as folder, log.open("wb") as output:
        place = Path(folder, "tests")
        place.mkdir()
        Path(folder, "fixtures").symlink_to(program.parent / "fixtures")
        subprocess.run(
            [
                *(*ISOLATED, "sh", "-c", _START, "sh", program),
                *("-test.v", f"-bin-dir={programs}", *flags),
            ],
            cwd=place,
            env={**os.environ, "TMPDIR": folder, "EXPECT_DEBUG": "true", **variables},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            check=False,
        )
