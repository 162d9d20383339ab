"""`rusd doctor` during a rolling upgrade."""

from pathlib import Path

import pytest

from tests.integration.cluster.test_doctor import doctor_when_responsive, wait_for_verdicts
from tests.integration.upgrade.test_finalization import restart_with
from tests.support.members import running_cluster, running_member, rusd_command
from tests.support.programs import run_command
from tests.support.upgrade.next_release import Command


@pytest.mark.soak
def test_doctor_does_not_pass_checks_that_an_older_member_lacks(
    next_release: Command, tmp_path: Path
) -> None:
    with running_cluster(rusd_command(), tmp_path) as cluster:
        upgraded, older, _ = cluster.members
        restart_with(upgraded, next_release)
        for endpoints in [older], [upgraded, older]:
            checks, _ = doctor_when_responsive(*endpoints, command=next_release)
            assert checks["endpoints"] == checks["hashes"] == "ok"
            assert checks["next"] == "unknown"
            assert checks["upgrade"] == "problem"
        restart_with(upgraded, rusd_command())
        wait_for_verdicts(*cluster.members, upgrade="ok")


def test_printed_command_finalizes_an_upgrade(next_release: Command, tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path) as member:
        restart_with(member, next_release)
        _, findings = doctor_when_responsive(member, command=next_release)
        (finding,) = (each for each in findings if each["id"] == "upgrade-unfinalized")
        for arguments in finding["commands"]:
            run_command(*next_release, *arguments)
        assert doctor_when_responsive(member, command=next_release)[0]["upgrade"] == "ok"
