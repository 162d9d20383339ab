"""Runs external programs to completion."""

import subprocess
from pathlib import Path
from typing import Any

SECONDS = 110.0


def run(*command: str | Path, code: int = 0, **options: Any) -> subprocess.CompletedProcess[str]:
    """Runs a command, and asserts that it exits with `code`. `options` go to subprocess.run."""
    words = [str(part) for part in command]
    done = subprocess.run(
        words, capture_output=True, text=True, timeout=SECONDS, check=False, **options
    )
    assert done.returncode == code, f"{words}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done
