"""Finds the name under which rusd was invoked, for use in example commands."""

import os
import shutil
import sys


def program_name() -> str:
    """Returns `rusd` if that name finds this program on PATH, and otherwise how it was run."""
    program = sys.argv[0]
    if os.path.basename(program) == "__main__.py":
        return f"{sys.executable} -m rusd"
    return "rusd" if shutil.which("rusd") == os.path.abspath(program) else program
