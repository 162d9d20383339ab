"""rusd passes `etcdctl check`, which leaves no keys behind."""

from pathlib import Path

import pytest

from tests.conftest import StartMember
from tests.support.members import Member, rusd_command
from tests.support.programs import run_command


def etcdctl(programs: Path, member: Member, *arguments: str) -> str:
    """Runs etcdctl against the member, asserts that it succeeds, and returns its output."""
    return run_command(programs / "etcdctl", "--endpoints", member.endpoint, *arguments).stdout


@pytest.mark.soak
def test_etcdctl_check_datascale_passes(etcd_programs: Path, start_member: StartMember) -> None:
    member = start_member(rusd_command())
    output = etcdctl(etcd_programs, member, "check", "datascale", "--load", "s")
    assert "PASS: Approximate system memory used" in output
    assert '"Count" : 0' in etcdctl(
        etcd_programs, member, "get", "/etcdctl-check-datascale/", "--prefix", "-w", "fields"
    )


@pytest.mark.soak
@pytest.mark.parametrize("load", ["s", "m"])
def test_etcdctl_check_perf_passes(
    load: str, etcd_programs: Path, start_member: StartMember
) -> None:
    """Each load runs for a minute: 150 writes/s from 50 clients, or 1,000 writes/s from 200."""
    member = start_member(rusd_command())
    output = etcdctl(etcd_programs, member, "check", "perf", "--load", load)
    assert output.rstrip().endswith("PASS"), output[-2000:]
    assert '"Count" : 0' in etcdctl(
        etcd_programs, member, "get", "/etcdctl-check-perf/", "--prefix", "-w", "fields"
    )
