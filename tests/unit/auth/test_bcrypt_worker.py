"""The CPU budget limits how much CPU time a login flood gets."""

import pytest

from rusd.auth.bcrypt_worker import HashCpuBudget

HASH = 0.06
"""CPU time of one hash."""


def hashes_in(seconds: float, wait: float, only_bursts: bool = False) -> int:
    """Returns how many hashes a saturated thread completes, if each waits `wait` seconds
    for a CPU.
    """
    now, done = 0.0, 0
    allowance = HashCpuBudget(now, only_bursts)
    while now < seconds:
        now += HASH + wait
        now += allowance.charge(now, HASH + wait, HASH)
        done += 1
    return done


def test_a_few_logins_do_not_rest() -> None:
    for only_bursts in (False, True):
        assert hashes_in(7 * 2 * HASH, HASH, only_bursts) == 7


def test_a_flood_gets_a_share_where_others_want_the_processor() -> None:
    used = hashes_in(100, HASH) * HASH
    assert used == pytest.approx(0.5 + 100 / 8, rel=0.05)


def test_a_flood_gets_what_no_one_wants() -> None:
    assert hashes_in(100, 0) * HASH == pytest.approx(100, rel=0.01)


def test_the_event_loops_core_is_for_bursts() -> None:
    assert hashes_in(100, 0, only_bursts=True) * HASH == pytest.approx(3.5, rel=0.05)
