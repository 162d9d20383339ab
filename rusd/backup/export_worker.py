"""The program that makes large backups, which would keep the member from the interpreter for
minutes. It writes the file's size and the file to stdout.
"""

import os
import sys
from pathlib import Path
from threading import Thread
from time import sleep
from typing import Final

from rusd.backup.writer import ExportError, export
from rusd.mvcc.backend import DamagedTableError
from rusd.mvcc.encoding import U64

SIZE: Final = U64
"""The file's size in bytes, which comes first."""
_NICE: Final = 10
_BUFFER_BYTES: Final = 1 << 20


def main(arguments: list[str]) -> int:
    """Runs the program; on failure, the last line of stderr says why."""
    os.nice(_NICE)
    try:
        with open(sys.stdout.fileno(), "wb", buffering=_BUFFER_BYTES, closefd=False) as target:

            def begin(size: int) -> None:
                target.write(SIZE.pack(size))
                target.flush()

            export(Path(*arguments), target, begin)
    except (OSError, ExportError, DamagedTableError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def _end_with(parent: int) -> None:
    """Ends this process when the member that started it has ended."""
    while os.getppid() == parent:
        sleep(1)
    os._exit(1)


if __name__ == "__main__":
    Thread(target=_end_with, args=(os.getppid(),), daemon=True).start()
    raise SystemExit(main(sys.argv[1:]))
