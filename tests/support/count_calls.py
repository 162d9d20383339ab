"""Runs a member, and counts its interpreted calls: `python count_calls.py FLAGS...`.

SIGUSR1 starts counting, and SIGUSR2 writes the counts by function to `calls.json`.
"""

import json
import signal
import sys
import threading
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType

from rusd.cli import main

_counts = Counter[tuple[str, CodeType]]()


def _count(frame: FrameType, event: str, _argument: object) -> None:
    if event == "call":
        _counts[frame.f_globals.get("__name__", ""), frame.f_code] += 1


def _start(*_: object) -> None:
    _counts.clear()
    sys.setprofile(_count)


def _write(*_: object) -> None:
    sys.setprofile(None)
    named = Counter[str]()
    for (module, code), count in _counts.copy().items():
        named[f"{module}:{code.co_qualname}"] += count
    Path("calls.tmp").write_text(json.dumps(named))
    Path("calls.tmp").rename("calls.json")


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, _start)
    signal.signal(signal.SIGUSR2, _write)
    threading.setprofile(_count)
    main()
