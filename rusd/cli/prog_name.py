"""How the user has called rusd, for the commands that it shows."""

import os
import shutil
import sys


def called() -> str:
    """`rusd` if a shell finds this program under that name; else its path."""
    program = sys.argv[0]
    return "rusd" if shutil.which("rusd") == os.path.abspath(program) else program
