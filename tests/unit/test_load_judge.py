"""The verdicts and the workloads of the differential load test."""

import pytest

from tests.load.judge import Outcome, Verdict, judge
from tests.load.workload import RANGES, CpuQuota, SlowFlushes, TlsFleet, draw_workload

_MEMORY_BYTES = 512 << 20
_SERVED = Outcome({}, _MEMORY_BYTES)
_TOO_LARGE = Outcome({}, _MEMORY_BYTES + 1)
_REJECTED = Outcome({"put: etcdserver: too many requests": 1}, 0)
_ELECTION = Outcome({"cluster: lost its leader": 1}, 0)
_BOTH = Outcome({**_REJECTED.errors, **_ELECTION.errors}, 0)
_STAYS_SLOW = Outcome({}, 0, frozenset({"latency"}))
_STAYS_LARGE = Outcome({}, 0, frozenset({"memory"}))


@pytest.mark.parametrize(
    ("rusd", "etcd", "verdict"),
    [
        ([_SERVED], [], Verdict.PASSED),
        ([_REJECTED], [_SERVED], Verdict.FAILED),
        ([_TOO_LARGE], [_SERVED], Verdict.FAILED),
        ([_BOTH], [_SERVED], Verdict.FAILED),
        ([_REJECTED], [_ELECTION], Verdict.EXCUSED),
        ([_REJECTED], [_TOO_LARGE], Verdict.EXCUSED),
        ([_ELECTION, _ELECTION], [_SERVED], Verdict.FAILED),
        ([_ELECTION, _SERVED], [_SERVED], Verdict.NOT_REPRODUCED),
        ([_STAYS_LARGE], [_SERVED], Verdict.FAILED),
        ([_STAYS_LARGE], [_STAYS_SLOW], Verdict.FAILED),
        ([_STAYS_LARGE], [_STAYS_LARGE], Verdict.EXCUSED),
        ([_REJECTED], [_STAYS_LARGE], Verdict.FAILED),
        ([_STAYS_SLOW, _STAYS_SLOW], [_SERVED], Verdict.FAILED),
        ([_STAYS_SLOW, _SERVED], [_SERVED], Verdict.NOT_REPRODUCED),
    ],
)
def test_judge_makes_exactly_the_runs_that_its_verdict_needs(
    rusd: list[Outcome], etcd: list[Outcome], verdict: Verdict
) -> None:
    rusd_runs = iter(rusd)
    etcd_runs = iter(etcd)
    assert judge(rusd_runs.__next__, etcd_runs.__next__, _MEMORY_BYTES) is verdict
    assert [*rusd_runs, *etcd_runs] == []


def test_seed_determines_the_workload() -> None:
    assert draw_workload(1, _MEMORY_BYTES) == draw_workload(1, _MEMORY_BYTES)
    assert draw_workload(1, _MEMORY_BYTES) != draw_workload(2, _MEMORY_BYTES)


def test_consecutive_seeds_have_each_scenario() -> None:
    kinds = {type(draw_workload(seed, _MEMORY_BYTES).scenario) for seed in range(1000, 1017)}
    assert kinds == {TlsFleet, CpuQuota, SlowFlushes, type(None)}


@pytest.mark.medium
def test_every_dimension_varies_by_two_orders_of_magnitude() -> None:
    workloads = [draw_workload(seed, _MEMORY_BYTES) for seed in range(100)]
    for name in RANGES:
        sizes = [workload.sizes[name] for workload in workloads]
        assert max(sizes) >= 100 * max(1, min(sizes)), name
