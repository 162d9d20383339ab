"""The CPU budget limits how much CPU time a login flood gets."""

import pytest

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
