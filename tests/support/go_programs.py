"""Builds the programs in tests/support/etcd-3.7, which use etcd's Go client."""

import os
import subprocess
from pathlib import Path


def build_go_program(name: str) -> Path:
    """Returns the path of a program, which Go rebuilds if it has changed."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    program = cache / "rusd-tests" / name
    subprocess.run(
        ["go", "build", "-mod=readonly", "-buildvcs=false", "-o", program, f"./{name}"],
        cwd=Path(__file__).with_name("etcd-3.7"),
        env={**os.environ, "CGO_ENABLED": "0"},  # reuses the build cache of tests/fetch-etcd
        check=True,
    )
    return program
