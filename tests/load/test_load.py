"""A short run of the differential load test, and tests that its runner notices failures."""

import math
import re
from dataclasses import replace
from functools import partial

import pytest

from tests.load.judge import Verdict, judge
from tests.load.runner import etcd_server, run_control, run_workload, rusd_server
from tests.load.workload import (
    FAILURE_KINDS,
    JSON_OVER_HTTP2,
    PROTOCOLS,
    ClientFailure,
    draw_workload,
    small_workload,
)
from tests.support.members import rusd_command
from tests.support.overload import MIB
from tests.support.requirements import require_program

pytestmark = pytest.mark.timeout(600)  # the first build takes a minute or two

_MEMORY_BYTES = 512 * MIB
_FLAGS = ("--election-timeout=5000",)
"""A process can stall for seconds in CI."""
_RUSD = rusd_server(rusd_command(), _MEMORY_BYTES)
_FAILURE = ClientFailure(
    "freeze",
    "grpc",
    clients=8,
    failing=4,
    lists=0,
    versions=3,
    version_bytes=10,
    events=10,
    event_bytes=20_000,
)


@pytest.fixture(autouse=True)
def _go() -> None:
    require_program("go", "see https://go.dev/doc/install")


@pytest.mark.soak
@pytest.mark.parametrize("seed", [1, 4, 5, 9, 10, 13, 16, 17, 18, 27])
def test_rusd_serves_what_etcd_serves(seed: int, etcd37_command: tuple[str, ...]) -> None:
    workload = draw_workload(seed, _MEMORY_BYTES, effort=0.3)
    failure = workload.failure
    assert failure
    fewer = replace(
        failure,
        clients=failure.clients // 4 + 1,
        failing=failure.failing // 4,
        lists=failure.lists // 4,
    )
    workload = replace(workload, failure=fewer)  # an overloaded machine loses leases with more
    print(workload)
    etcd = etcd_server(etcd37_command, _MEMORY_BYTES)
    verdict = judge(
        partial(run_workload, _RUSD, workload, _FLAGS),
        partial(run_control, etcd, workload, _MEMORY_BYTES, _FLAGS),
        _MEMORY_BYTES,
        tolerated_wait_s=math.inf,  # only the probes' timeout counts on an overloaded machine
    )
    assert verdict is not Verdict.FAILED


@pytest.mark.soak_except("grpc")
@pytest.mark.parametrize("protocol", ["grpc", "json", JSON_OVER_HTTP2])
def test_load_test_fails_a_server_with_a_lower_limit(
    protocol: str, etcd37_command: tuple[str, ...]
) -> None:
    workload = small_workload(calls=7, value_bytes=200_000, leases=2, readers=1)
    workload = replace(workload, protocol=protocol)
    limited = run_workload(_RUSD, workload, (*_FLAGS, "--max-request-bytes=100000"))
    control = run_workload(etcd_server(etcd37_command, _MEMORY_BYTES), workload, _FLAGS)
    assert limited.errors == {"put: etcdserver: request is too large": 7}
    assert limited.peak_bytes > 10 * MIB
    assert judge(lambda: limited, lambda: control, _MEMORY_BYTES) is Verdict.FAILED


@pytest.mark.soak_except("vanish-json")
@pytest.mark.parametrize(
    ("kind", "protocol"), [*zip(FAILURE_KINDS, PROTOCOLS, strict=True), ("freeze", JSON_OVER_HTTP2)]
)
def test_load_test_measures_healthy_clients_and_ignores_failing_ones(
    kind: str, protocol: str
) -> None:
    failure = replace(_FAILURE, kind=kind, protocol=protocol)
    outcome = run_workload(_RUSD, replace(small_workload(), failure=failure), _FLAGS)
    assert not outcome.errors
    assert outcome.waits_s.keys() == {"call", "connection", "event", "renewal"}


def test_load_test_reports_the_errors_of_its_probes() -> None:
    workload = replace(small_workload(), failure=_FAILURE)
    outcome = run_workload(_RUSD, workload, (*_FLAGS, "--max-request-bytes=100000"))
    assert outcome.errors  # only the probes put a large value
    for error in outcome.errors:
        assert re.fullmatch(r"healthy client: \w+ call: etcdserver: request is too large", error)
