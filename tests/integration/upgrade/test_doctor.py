"""`rusd doctor` during a rolling upgrade."""

from pathlib import Path

from tests.integration.cluster.test_doctor import doctor_when_responsive, wait_for_verdicts
from tests.integration.upgrade.test_finalization import restart_with
from tests.support.members import running_cluster, rusd_command
from tests.support.upgrade.next_release import Command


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
