"""Keeps a running member from executing the code of another rusd version.

An upgrade in place (`pip install --upgrade`, `git pull`) replaces the files of running members. A
member imports its modules at startup, but it reads the installed files again when it starts a
worker process or loads an optional package. Both go through this module, and fail if the installed
version differs.

Workers run as `python -P -m rusd.runtime.version_guard VERSION MODULE [ARGUMENT]...`. One version
writes this command line and another may read it, so it must never change.
"""

import os
import re
import runpy
import signal
import sys
import time
from importlib import import_module
from pathlib import Path
from threading import Thread
from typing import Final

import rusd

VERSION_MISMATCH_EXIT_CODE: Final = 78
"""Exit code of a worker whose version differs from its member's (EX_CONFIG in sysexits.h)."""
_PARENT_POLL_INTERVAL_S: Final = 1.0


class VersionMismatchError(Exception):
    """The installed files belong to another rusd version than the running member."""

    def __init__(self, running: str, installed: str) -> None:
        super().__init__(
            f"this member runs rusd {running}, but {installed} has been installed over its "
            "files. Restart the member, and use one virtual environment per release"
        )


def worker_command(module: str, *arguments: str) -> list[str]:
    """Returns the command line that runs `module` as a worker process of this rusd version."""
    # -P keeps the working directory off `sys.path`, so that no file there can replace a module.
    return [sys.executable, "-P", "-m", __name__, rusd.__version__, module, *arguments]


def import_same_version(module: str) -> None:
    """Imports a rusd module after startup, unless it is loaded already.

    Raises VersionMismatchError if another version is installed now, and ImportError.
    """
    if module not in sys.modules and (installed := _installed_version()) != rusd.__version__:
        raise VersionMismatchError(rusd.__version__, installed)
    import_module(module)


def _installed_version() -> str:
    """Reads the version from the files that an import would load now."""
    try:
        source = Path(rusd.__file__).read_text()
    except OSError:
        source = ""
    match = re.search(r'^__version__ = "(.+)"$', source, re.MULTILINE)
    return match[1] if match else "an unknown version"


def _run_worker(member_version: str, module: str, *arguments: str) -> None:
    """Runs `module` as `python -m` does, or exits if the member has another version."""
    if member_version != rusd.__version__:
        error = VersionMismatchError(member_version, rusd.__version__)
        print(f"cannot start {module}: {error}", file=sys.stderr)
        raise SystemExit(VERSION_MISMATCH_EXIT_CODE)
    sys.argv[1:] = arguments
    Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def _exit_with_parent(parent: int) -> None:
    """Terminates this process once its parent, the member, has exited."""
    while os.getppid() == parent:
        time.sleep(_PARENT_POLL_INTERVAL_S)
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    _run_worker(*sys.argv[1:])
