"""Measures three members with mutual TLS under clients that log in with passwords.

tests/support/etcd-3.7/passwords runs the clients, with etcd's Go client.
"""

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from benchmarks.everyday import load_command
from benchmarks.fleet import configure_members
from benchmarks.goals import LOGIN_FLEETS, LOGIN_LIMIT_S, RESTARTED_FLEETS, STARTED_FLEETS
from benchmarks.load import LoadError
from benchmarks.testbed import BenchmarkTestbed, Measure, Workload, WorkloadGroup, no_data
from rusd.runtime.fd_limit import raise_limit

_RESULT_TIMEOUT_S: Final = 300.0


def _run_clients(
    testbed: BenchmarkTestbed, *flags: str, meanwhile: Callable[[], None] | None = None
) -> dict[str, float]:
    """Returns the clients' figures. Calls `meanwhile` once they report that all are served."""
    raise_limit()
    command = load_command(testbed, *flags, f"-limit={LOGIN_LIMIT_S}s", program="passwords")
    log_file = testbed.generators.directory / "passwords.log"
    pipe = subprocess.PIPE
    with (
        log_file.open("w") as log,
        subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=log) as process,
    ):
        assert process.stdout is not None
        try:
            if meanwhile is not None and process.stdout.readline():
                meanwhile()
            output, _ = process.communicate(timeout=_RESULT_TIMEOUT_S)
        finally:
            process.kill()
    if process.returncode:
        raise LoadError(log_file.read_text())
    for error, count in Counter(log_file.read_text().splitlines()).most_common(5):
        print(f"{count} calls failed: {error}", file=sys.stderr)
    figures: dict[str, float] = json.loads(output)
    return figures


def _restart_each_member(testbed: BenchmarkTestbed) -> None:
    """Follows docs/operations/upgrades.md: the leader is last, and each restart has a pause."""
    # Unlike Status, the metrics need no login.
    is_leader = b"\netcd_server_is_leader 1"
    for member in sorted(testbed.members, key=lambda each: is_leader in each.get("/metrics")):
        with suppress(TimeoutError):  # then it is killed, as a service manager would do
            member.stop(LOGIN_LIMIT_S)
        member.close()
        member.start(2 * LOGIN_LIMIT_S)
        time.sleep(testbed.sizes.restart_pause_seconds)
    # A lease that the last restart has cost its client expires only after its TTL of 15 s.
    time.sleep(testbed.sizes.restart_pause_seconds / 2)


def _measure_fleet(name: str, load: str, testbed: BenchmarkTestbed) -> Mapping[str, float]:
    clients, users = (min(each, testbed.sizes.max_login_clients) for each in LOGIN_FLEETS[name])
    figures = _run_clients(
        testbed,
        *(f"-load={load}", f"-clients={clients}", f"-users={users}"),
        meanwhile=partial(_restart_each_member, testbed) if load == "restart" else None,
    )
    return {f"{name}-{figure}": value for figure, value in figures.items()}


def _measure_login_for_each_put(testbed: BenchmarkTestbed) -> Mapping[str, float]:
    duration = f"-duration={testbed.sizes.paced_seconds}s"
    figures = _run_clients(testbed, "-load=each", "-users=2", duration)
    return {f"logins-each-{figure}": value for figure, value in figures.items()}


def _group(name: str, figures: tuple[str, ...], measure: Measure) -> WorkloadGroup:
    """Each workload gets new members, which remember no password and have no hash left to run."""
    rows = tuple(f"{name}-{figure}" for figure in figures)
    return WorkloadGroup(
        rows[0],
        no_data,
        (Workload(rows, measure, meters_cpu=False),),
        members=3,
        configure=partial(configure_members, names_peers=True),
        rounds=lambda _: 1,
    )


GROUPS: tuple[WorkloadGroup, ...] = (
    *(
        _group(name, figures, partial(_measure_fleet, name, load))
        for name in LOGIN_FLEETS
        for load, figures in (("start", ("start",)), ("restart", ("wait", "failed", "lost")))
        if name in (STARTED_FLEETS if load == "start" else RESTARTED_FLEETS)
    ),
    _group("logins-each", ("rate", "p50", "p99"), _measure_login_for_each_put),
)
