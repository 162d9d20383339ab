"""The worker process that runs bcrypt for a member: `python -m rusd.auth.bcrypt_worker`.

Each line on stdin is a job: `[job ID, password in hexadecimal, hash or cost]`. The reply on stdout
is `[job ID, whether the password matches]` for a hash, `[job ID, new hash]` for a cost, and `[job
ID, null, message]` for an error. A line `[]` means that a thread is ready for another job. The
process exits when stdin closes, that is, when the member exits.

Threads inside the member would stall its event loop on a busy machine. When such a thread requests
the GIL, the event loop releases it and waits until the thread has run, but the thread must first
wait for a CPU behind all other work.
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
"""CPU time that a thread may use in a burst: seven or eight hashes."""
_SHARE: Final = 0.125
"""The rate at which a thread's budget refills, as a fraction of one core."""
_BURSTS_SHARE: Final = 0.03
"""The refill rate for the thread that would take the event loop's core."""
_CONTENDED: Final = 1.2
"""A hash competed for the CPU if its wall time exceeds its CPU time by this factor."""


class Allowance:
    """A token bucket of CPU time for one thread, so that a login flood cannot starve other work."""

    def __init__(self, now: float, only_bursts: bool) -> None:
        """With `only_bursts`, CPU time is charged even if no other work competed for it."""
        self._only_bursts = only_bursts
        self._share = _BURSTS_SHARE if only_bursts else _SHARE
        self._left, self._since = _BURST, now

    def spend(self, now: float, took: float, used: float) -> float:
        """Charges one hash to the budget, and returns the seconds that the thread must sleep."""
        self._left = min(_BURST, self._left + (now - self._since) * self._share)
        self._since = now
        if not self._only_bursts and took <= _CONTENDED * used:
            return 0.0
        self._left -= used
        return max(0.0, -self._left / self._share)


def main() -> None:
    """Serves jobs from stdin until the member closes it."""
    jobs: SimpleQueue[bytes] = SimpleQueue()
    for number in range(THREADS):
        only_bursts = 0 < number == CORES - 1
        threading.Thread(target=_work, args=(jobs, only_bursts), daemon=True).start()
    for line in sys.stdin.buffer:
        jobs.put(line)
    os._exit(0)  # do not wait for running hashes: at the highest cost, one takes hours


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
    os.write(1, json.dumps(values).encode() + b"\n")  # short enough to be atomic


if __name__ == "__main__":
    main()
