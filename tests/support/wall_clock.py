"""Sets the wall clock of a member's process, without affecting the machine."""

import os
from pathlib import Path
from typing import Final

_SITECUSTOMIZE: Final = """
import pathlib, time
_time, _error = time.time, pathlib.Path(__file__).with_name("error")
time.time = lambda: _time() + float(_error.read_text())
"""


class WallClock:
    """The wall clock of the members that run with `environment`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        (directory / "sitecustomize.py").write_text(_SITECUSTOMIZE)
        self._directory = directory
        paths = filter(None, (str(directory), os.environ.get("PYTHONPATH")))
        self.environment = {"PYTHONPATH": os.pathsep.join(paths)}
        self.set_error(0)

    def set_error(self, seconds: float) -> None:
        """Steps the clock, so that it is `seconds` ahead of the true time."""
        (self._directory / "next").write_text(str(seconds))
        (self._directory / "next").replace(self._directory / "error")
