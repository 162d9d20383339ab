"""A sample of the fault injection, and the points at which it has found bugs."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults.scenarios import SCENARIOS
from tests.support.requirements import require_program, skip_or_fail

pytestmark = pytest.mark.timeout(400)

REGRESSIONS = {
    "scan": ("compaction", r"^EIO at read .*sst #[2-5]$"),
    "silent-watcher": ("watch", r"^EIO-lasting at read .*sst #[23]$"),
    "optional-calls": ("startup", r"^unsupported-lasting .* #0$"),
    "commit-before-snapshot": ("snapshot-install", r"^kill at create .*member/CURRENT.part"),
    "unsynced-snapshot": ("snapshot-install", r"^EIO at sync .*keyspace-.*sst #[12]$"),
    "empty-quarantine": ("quarantine", r"^kill at mkdir ./data/quarantine"),
    "split-quarantine": ("quarantine-wal-dir", r"^kill at rename ./(data/member|wal/.*log) "),
    "backup-name": ("backup", r"^short at write ./backup.* #0$"),
}


def explore(*arguments: str) -> None:
    """Runs the fault injection, and requires it to try a point and to find nothing."""
    if sys.platform != "linux":
        skip_or_fail("the fault injection needs Linux")
    require_program("cc")
    done = subprocess.run(
        [sys.executable, "-m", "tests.faults", "--max-violations=1", *arguments],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "tried 0 " not in done.stdout


@pytest.mark.soak_except("apply", "wal-rotation")
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_member_survives_a_sample_of_faults(scenario: str, pytestconfig: pytest.Config) -> None:
    for seed in pytestconfig.getoption("seed") or [1]:
        explore(scenario, f"--seed={seed}", "--sample=4")


@pytest.mark.soak
@pytest.mark.parametrize(("scenario", "points"), REGRESSIONS.values(), ids=REGRESSIONS)
def test_member_survives_the_faults_of_past_bugs(scenario: str, points: str) -> None:
    explore(scenario, f"--only={points}")
