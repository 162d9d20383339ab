"""The verdicts and the workloads of the differential load test."""

from dataclasses import replace
from itertools import product

import pytest

from tests.load import runner
from tests.load.judge import Outcome, Verdict, judge
from tests.load.workload import (
    FAILURE_KINDS,
    JSON_OVER_HTTP2,
    PROTOCOLS,
    RANGES,
    CpuQuota,
    HonestWorkload,
    SlowFlushes,
    TlsFleet,
    draw_workload,
)

_MEMORY_BYTES = 512 << 20
_SERVED = Outcome({}, _MEMORY_BYTES)
_TOO_LARGE = Outcome({}, _MEMORY_BYTES + 1)
_REJECTED = Outcome({"put: etcdserver: too many requests": 1}, 0)
_ELECTION = Outcome({"cluster: lost its leader": 1}, 0)
_BOTH = Outcome({**_REJECTED.errors, **_ELECTION.errors}, 0)
_STAYS_SLOW = Outcome({}, 0, frozenset({"latency"}))
_STAYS_LARGE = Outcome({}, 0, frozenset({"memory"}))


def _waits(*, event: float = 0, call: float = 0) -> Outcome:
    return Outcome({}, 0, waits_s={"event": event, "call": call})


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
        ([_waits(event=3)], [], Verdict.PASSED),
        ([_waits(event=5)], [_waits(event=1)], Verdict.PASSED),
        ([_waits(event=6), _waits(event=6)], [_waits(event=1)], Verdict.FAILED),
        ([_waits(event=6), _waits(event=6)], [_waits(call=6)], Verdict.FAILED),
        ([_waits(event=6), _waits(event=5)], [_waits(event=1)], Verdict.NOT_REPRODUCED),
    ],
)
def test_judge_makes_exactly_the_runs_that_its_verdict_needs(
    rusd: list[Outcome], etcd: list[Outcome], verdict: Verdict
) -> None:
    rusd_runs = iter(rusd)
    etcd_runs = iter(etcd)
    assert judge(rusd_runs.__next__, etcd_runs.__next__, _MEMORY_BYTES) is verdict
    assert [*rusd_runs, *etcd_runs] == []


@pytest.mark.parametrize(
    ("kind", "outcomes", "control"),
    [
        ("freeze", [_SERVED], _SERVED),
        ("freeze", [_ELECTION], _ELECTION),
        ("reconnect", [_TOO_LARGE], _TOO_LARGE),
        ("vanish", [_TOO_LARGE, _ELECTION], _ELECTION),
        (
            "freeze",
            [replace(_TOO_LARGE, waits_s={"call": 2, "event": 0}), _waits(event=1)],
            _waits(event=1, call=2),
        ),
    ],
)
def test_stalled_clients_that_exhaust_etcds_memory_excuse_nothing(
    kind: str, outcomes: list[Outcome], control: Outcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    workload = draw_workload(FAILURE_KINDS.index(kind), _MEMORY_BYTES)
    has_failing_clients: list[bool] = []

    def run_workload(_server: object, workload: HonestWorkload, _flags: object) -> Outcome:
        assert workload.failure
        has_failing_clients.append(workload.failure.failing > 0)
        return outcomes[len(has_failing_clients) - 1]

    monkeypatch.setattr(runner, "run_workload", run_workload)
    assert runner.run_control(runner.etcd_server((), 0), workload, _MEMORY_BYTES) == control
    assert has_failing_clients == [True, False][: len(outcomes)]


def test_seed_determines_the_workload() -> None:
    assert draw_workload(1, _MEMORY_BYTES) == draw_workload(1, _MEMORY_BYTES)
    assert draw_workload(1, _MEMORY_BYTES) != draw_workload(2, _MEMORY_BYTES)


def test_consecutive_seeds_have_each_scenario() -> None:
    kinds = {type(draw_workload(seed, _MEMORY_BYTES).scenario) for seed in range(1000, 1017)}
    assert kinds == {TlsFleet, CpuQuota, SlowFlushes, type(None)}


@pytest.mark.medium
def test_clients_of_each_protocol_fail_in_each_way() -> None:
    failures = [draw_workload(seed, _MEMORY_BYTES).failure for seed in range(100)]
    found = {
        (each.kind, each.protocol) for each in failures if each and each.failing < each.clients
    }
    assert found == set(product(FAILURE_KINDS, (*PROTOCOLS, JSON_OVER_HTTP2)))


@pytest.mark.medium
def test_every_dimension_varies_by_two_orders_of_magnitude() -> None:
    workloads = [draw_workload(seed, _MEMORY_BYTES) for seed in range(100)]
    for name in RANGES:
        sizes = [workload.sizes[name] for workload in workloads]
        assert max(sizes) >= 100 * max(1, min(sizes)), name
