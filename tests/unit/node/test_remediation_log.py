"""Automatic repair actions reach the log, the console's list and the counters."""

from pathlib import Path

from rusd.node.remediation_log import RemediationEvent, RemediationLog
from rusd.runtime.log import Logger
from tests.support.runtime.log.log_files import read_log_events


def test_all_actions_are_counted_and_logged_but_only_the_last_are_kept(tmp_path: Path) -> None:
    log = Logger(outputs=[str(tmp_path / "log")])
    remediations = RemediationLog(log, lambda: 77.5)
    for number in range(21):
        remediations.record("odd" if number % 2 else "even", f"action {number}", to=number)
    log.close()
    assert dict(remediations.counts) == {"even": 11, "odd": 10}
    assert list(remediations.recent) == [RemediationEvent(77, f"action {x}") for x in range(1, 21)]
    logged = [
        (each["level"], each["msg"], each["to"]) for each in read_log_events(tmp_path / "log")
    ]
    assert logged == [("warn", f"action {number}", number) for number in range(21)]
