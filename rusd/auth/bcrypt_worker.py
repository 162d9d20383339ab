"""The worker process that runs bcrypt for a member: `python -m rusd.auth.bcrypt_worker`.

Each line on stdin is a job: `[job ID, password in hexadecimal, hash or cost]`. The reply on stdout
is `[job ID, whether the password matches]` for a hash, `[job ID, new hash]` for a cost, and `[job
ID, null, message]` for an error. A line `[]` means that a thread is ready for another job. The
process exits when stdin closes, that is, when the member exits.

Only failed password checks are throttled. Successful checks must be fast when many different users
log in. They cannot become a flood, because the member caches a password that has matched. The
exception is a standby cluster whose passwords may be outdated, which skips that cache.

bcrypt runs in its own process, because threads inside the member would stall its event loop on a
busy machine. When such a thread requests the GIL, the event loop releases it and waits until the
thread has run, but the thread must first wait for a CPU behind all other work.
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

CORE_COUNT: Final = syscalls.cpu_count()
THREAD_COUNT: Final = min(4, CORE_COUNT)

_BURST_CPU_S: Final = 0.5
"""The capacity of a bcrypt thread's token bucket, in CPU seconds: enough for seven or eight hashes
without throttling.
"""
_REFILL_RATE: Final = 0.125
"""The CPU seconds per second with which a bcrypt thread's token bucket refills."""
_BURST_ONLY_REFILL_RATE: Final = 0.03
"""The lower token bucket refill rate, in CPU seconds per second, for the bcrypt thread that would
occupy the last free core.

It leaves that core to the member's event loop, except for short bursts.
"""
_CONTENTION_RATIO: Final = 1.2
"""A bcrypt hash is considered to have competed with other work for the CPU if its wall time exceeds
its CPU time by this factor.
"""


class HashCpuBudget:
    """A token bucket that limits the CPU time of one thread's failed password checks, so that
    password guessing cannot starve other work.
    """

    def __init__(self, now: float, only_bursts: bool) -> None:
        """Starts with a full budget. Normally a hash is charged only if it competed with other work
        for the CPU.

        With `only_bursts`, every hash is charged and the budget refills more slowly.
        """
        self._only_bursts = only_bursts
        self._refill_rate = _BURST_ONLY_REFILL_RATE if only_bursts else _REFILL_RATE
        self._remaining_s = _BURST_CPU_S
        self._updated_at = now

    def charge(self, now: float, wall_time_s: float, cpu_time_s: float) -> float:
        """Charges one hash to the budget, and returns the seconds that the thread must sleep."""
        self._remaining_s = min(
            _BURST_CPU_S, self._remaining_s + (now - self._updated_at) * self._refill_rate
        )
        self._updated_at = now
        if not self._only_bursts and wall_time_s <= _CONTENTION_RATIO * cpu_time_s:
            return 0.0
        self._remaining_s -= cpu_time_s
        return max(0.0, -self._remaining_s / self._refill_rate)


def main() -> None:
    """Serves jobs from stdin until the member closes it."""
    jobs: SimpleQueue[bytes] = SimpleQueue()
    for number in range(THREAD_COUNT):
        only_bursts = 0 < number == CORE_COUNT - 1
        threading.Thread(target=_worker_loop, args=(jobs, only_bursts), daemon=True).start()
    for line in sys.stdin.buffer:
        jobs.put(line)
    # The member has closed stdin. Exit without waiting for running hashes, because one at the
    # highest bcrypt cost takes hours.
    os._exit(0)


def _worker_loop(jobs: "SimpleQueue[bytes]", only_bursts: bool) -> None:
    budget = HashCpuBudget(time.monotonic(), only_bursts)
    while True:
        _write_reply([])
        line = jobs.get()
        started_at = time.monotonic()
        cpu_time_before = time.thread_time()
        reply = _run_job(*json.loads(line))
        _write_reply(reply)
        now = time.monotonic()
        cpu_time_s = time.thread_time() - cpu_time_before
        has_failed = not reply[1]
        time.sleep(budget.charge(now, now - started_at, cpu_time_s) if has_failed else 0)


def _run_job(job_id: int, password: str, hash_or_cost: str | int) -> list[object]:
    encoded = bytes.fromhex(password)
    try:
        if isinstance(hash_or_cost, str):
            return [job_id, bcrypt.checkpw(encoded, hash_or_cost.encode())]
        return [job_id, bcrypt.hashpw(encoded, bcrypt.gensalt(hash_or_cost)).decode()]
    except Exception as error:
        return [job_id, None, str(error)]


def _write_reply(values: list[object]) -> None:
    # Several threads write replies without a lock. Each reply is one short write, which is atomic,
    # so the lines cannot interleave.
    os.write(1, json.dumps(values).encode() + b"\n")


if __name__ == "__main__":
    main()
