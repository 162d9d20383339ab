"""Runs the tutorial on the wheel from `make dist`: `python -m tests.e2e.wheel PYTHON`.

The wheel is built from a clone of HEAD, and installed in a fresh virtual environment with the
newest dependencies that it allows. It needs git, the package index and namespaces, and unless
RUSD_COMPILE=0 also a C compiler and that Python's headers.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.cluster.documents import ROOT, extract_commands, run_isolated


def main(python: str) -> None:
    """Builds, installs and tests the wheel for the interpreter `python`."""
    for name in ("PYTHONPATH", "VENV", "MAKEFLAGS"):  # they could select the checkout's rusd
        os.environ.pop(name, None)
    compiled = "no" if os.environ.get("RUSD_COMPILE") == "0" else "yes"
    with tempfile.TemporaryDirectory(prefix="rusd-wheel-") as scratch:
        clone, venv, directory = (Path(scratch, name) for name in ("clone", "venv", "tutorial"))
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
        subprocess.run(["make", "dist", f"PYTHON={python}"], cwd=clone, check=True)
        (wheel,) = clone.glob("dist/*.whl")
        subprocess.run([python, "-m", "venv", venv], check=True)
        subprocess.run([venv / "bin/pip", "install", "--quiet", wheel], check=True)
        script = (
            extract_commands((clone / "docs/getting-started/tutorial.md").read_text()),
            "rusd ctl get shop/apple | grep -x 4",
            f"rusd --version | grep '^Compiled: {compiled}'",
            f"python -I {clone}/tests/e2e/installed_cluster.py",
        )
        directory.mkdir()
        run_isolated("\n".join(script), directory, venv)
        print(f"{wheel.name} passes the tutorial")


if __name__ == "__main__":
    main(*sys.argv[1:])
