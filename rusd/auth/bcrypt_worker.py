"""The process that hashes a member's passwords: `python -m rusd.auth.bcrypt_worker`.

Each line on stdin is a job, `[number, password in hexadecimal, hash or cost]`. The answer on stdout
is `[number, whether the password matches]` for a hash, `[number, new hash]` for a cost, and
`[number, null, text]` for an error. A line `[]` means that a thread is ready for one more job. The
process ends when stdin ends, which is when the member ends.

Threads of the member itself would hold up its event loop on a busy machine. When such a thread asks
for the interpreter lock, the event loop gives it up and waits until the thread has run. The thread
first waits for a processor, behind all other work.
"""

import json
import os
import sys
import threading
import time
from queue import SimpleQueue
from typing import Final

import bcrypt

from rusd.runtime import syscalls

CORES: Final = syscalls.cores()
THREADS: Final = min(4, CORES)

_BURST: Final = 0.5
"""Seconds of processor time that a thread may use at once: seven or eight hashes."""
_SHARE: Final = 0.125
"""Part of a core by which a thread's allowance grows."""
_BURSTS_SHARE: Final = 0.03
"""The same for the thread that would take the event loop's core."""
_CONTENDED: Final = 1.2
"""A hash that took longer than this many times its processor time has competed with other work."""


class Allowance:
    """The processor time that a thread may use, so that a flood of logins leaves the rest free."""

    def __init__(self, now: float, only_bursts: bool) -> None:
        """With `only_bursts`, processor time counts even if no other work wanted it."""
        self._only_bursts = only_bursts
        self._share = _BURSTS_SHARE if only_bursts else _SHARE
        self._left, self._since = _BURST, now

    def spend(self, now: float, took: float, used: float) -> float:
        """Counts a hash and its processor time. Returns the seconds for the thread to rest."""
        self._left = min(_BURST, self._left + (now - self._since) * self._share)
        self._since = now
        if not self._only_bursts and took <= _CONTENDED * used:
            return 0.0
        self._left -= used
        return max(0.0, -self._left / self._share)


def main() -> None:
    """Serves until the member is gone."""
    jobs: SimpleQueue[bytes] = SimpleQueue()
    for number in range(THREADS):
        only_bursts = 0 < number == CORES - 1
        threading.Thread(target=_work, args=(jobs, only_bursts), daemon=True).start()
    for line in sys.stdin.buffer:
        jobs.put(line)
    os._exit(0)  # without waiting for hashes: one of the highest cost takes hours


def _work(jobs: "SimpleQueue[bytes]", only_bursts: bool) -> None:
    allowance = Allowance(time.monotonic(), only_bursts)
    while True:
        _say([])
        line = jobs.get()
        began, before = time.monotonic(), time.thread_time()
        _say(_answer(*json.loads(line)))
        now, used = time.monotonic(), time.thread_time() - before
        time.sleep(allowance.spend(now, now - began, used))


def _answer(number: int, password: str, against: str | int) -> list[object]:
    encoded = bytes.fromhex(password)
    try:
        if isinstance(against, str):
            return [number, bcrypt.checkpw(encoded, against.encode())]
        return [number, bcrypt.hashpw(encoded, bcrypt.gensalt(against)).decode()]
    except Exception as error:
        return [number, None, str(error)]


def _say(values: list[object]) -> None:
    os.write(1, json.dumps(values).encode() + b"\n")  # short enough to be written in one piece


if __name__ == "__main__":
    main()
