"""The bcrypt worker's threads, and the CPU budget that limits what a login flood gets."""

import json
from collections.abc import Callable
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any, NamedTuple

import bcrypt
import pytest

from rusd.auth import bcrypt_worker
from rusd.auth.bcrypt_worker import HashCpuBudget

HASH_CPU_S = 0.06
"""CPU time of one hash."""


def hashes_completed_in(seconds: float, wait: float, only_bursts: bool = False) -> int:
    """Returns how many hashes a saturated thread completes, if each waits `wait` seconds
    for a CPU.
    """
    now = 0.0
    done = 0
    budget = HashCpuBudget(now, only_bursts)
    while now < seconds:
        now += HASH_CPU_S + wait
        now += budget.charge(now, HASH_CPU_S + wait, HASH_CPU_S)
        done += 1
    return done


def test_login_burst_is_not_throttled() -> None:
    for only_bursts in (False, True):
        assert hashes_completed_in(7 * 2 * HASH_CPU_S, HASH_CPU_S, only_bursts) == 7


def test_login_flood_gets_limited_share_of_contended_cpu() -> None:
    used = hashes_completed_in(100, HASH_CPU_S) * HASH_CPU_S
    assert used == pytest.approx(0.5 + 100 / 8, rel=0.05)


def test_login_flood_may_use_idle_cpu() -> None:
    assert hashes_completed_in(100, 0) * HASH_CPU_S == pytest.approx(100, rel=0.01)


def test_event_loop_core_is_used_only_for_bursts() -> None:
    assert hashes_completed_in(100, 0, only_bursts=True) * HASH_CPU_S == pytest.approx(
        3.5, rel=0.05
    )


def test_idle_time_refills_the_budget_only_up_to_one_burst() -> None:
    budget = HashCpuBudget(100, only_bursts=False)
    assert [budget.charge(now, 2, 1) for now in (100, 104, 10_000)] == [4, 8, 4]


class UnstartedThread(NamedTuple):
    target: Callable[[SimpleQueue[bytes], bool], None]
    args: tuple[SimpleQueue[bytes], bool]
    daemon: bool


def run_main(
    monkeypatch: pytest.MonkeyPatch, cores: int, jobs: list[list[object]]
) -> list[UnstartedThread]:
    """Runs the worker's main thread in this process. Returns the threads that it would start."""
    threads: list[UnstartedThread] = []
    statuses: list[int] = []
    lines = [json.dumps(job).encode() for job in jobs]

    def new_thread(**given: Any) -> SimpleNamespace:
        return SimpleNamespace(start=lambda: threads.append(UnstartedThread(**given)))

    with monkeypatch.context() as patch:
        patch.setattr(bcrypt_worker, "CORE_COUNT", cores)
        patch.setattr(bcrypt_worker, "THREAD_COUNT", min(4, cores))
        patch.setattr("sys.stdin", SimpleNamespace(buffer=lines))
        patch.setattr("os._exit", statuses.append)
        patch.setattr(bcrypt_worker, "threading", SimpleNamespace(Thread=new_thread))
        bcrypt_worker.main()
    assert statuses == [0]
    return threads


@pytest.mark.parametrize(
    ("cores", "only_bursts"),
    [(1, [False]), (2, [False, True]), (4, [False, False, False, True]), (5, [False] * 4)],
)
def test_only_a_thread_on_the_last_of_several_cores_is_limited_to_bursts(
    monkeypatch: pytest.MonkeyPatch, cores: int, only_bursts: list[bool]
) -> None:
    assert [thread.args[1] for thread in run_main(monkeypatch, cores, [])] == only_bursts


def test_thread_replies_to_each_job_and_sleeps_before_it_asks_for_the_next(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    hashed = bcrypt.hashpw(b"x", bcrypt.gensalt(4)).decode()
    jobs: list[list[object]] = [[1, "78", hashed], [2, "79", hashed], [3, "78", "?"], [4, "78", 4]]
    (thread,) = run_main(monkeypatch, 1, [*jobs, []])
    sleeps: list[float] = []
    # Each job takes 1 s of CPU time. Only the second one has to wait for a CPU.
    clocks = SimpleNamespace(
        monotonic=iter([50, 50, 51, 51, 53, 57, 58, 58, 59, 59]).__next__,
        thread_time=iter([10, 11, 11, 12, 12, 13, 13, 14, 14]).__next__,
        sleep=sleeps.append,
    )
    monkeypatch.setattr(bcrypt_worker, "time", clocks)
    assert thread.args[0].qsize() == 5
    with pytest.raises(TypeError):  # the malformed last job is the only way out of the loop
        thread.target(*thread.args)
    lines = [json.loads(line) for line in capfd.readouterr().out.splitlines()]
    assert lines[::2] == [[]] * 5
    *replies, (job_id, new_hash) = lines[1::2]
    assert replies == [[1, True], [2, False], [3, None, "Invalid salt"]]
    assert (job_id, bcrypt.checkpw(b"x", new_hash.encode())) == (4, True)
    assert sleeps == [0, 4, 0, 0]


@pytest.mark.parametrize(("password", "sleep_s"), [("78", 0), ("79", 4)])
def test_only_a_failed_check_is_throttled(
    monkeypatch: pytest.MonkeyPatch, password: str, sleep_s: float
) -> None:
    hashed = bcrypt.hashpw(b"x", bcrypt.gensalt(4)).decode()
    (thread,) = run_main(monkeypatch, 1, [[1, password, hashed], []])
    sleeps: list[float] = []
    # The job takes 1 s of CPU time, and waits as long for a CPU.
    clocks = SimpleNamespace(
        monotonic=iter([50, 50, 52, 56]).__next__,
        thread_time=iter([10, 11, 11]).__next__,
        sleep=sleeps.append,
    )
    monkeypatch.setattr(bcrypt_worker, "time", clocks)
    with pytest.raises(TypeError):  # the malformed last job is the only way out of the loop
        thread.target(*thread.args)
    assert sleeps == [sleep_s]
