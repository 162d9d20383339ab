"""Runs one combination on etcd and on rusd, and judges the difference."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.environments.combinations import Combination
from tests.support.members import UNSHARE_COMMAND, rusd_command

_OWN_OPERATIONS: Final = ("standby", "join")
"""etcd lacks these. They must succeed wherever rusd's client does."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The seconds that each successful operation took."""

    combination: Combination
    etcd: dict[str, int]
    rusd: dict[str, int]

    def differences(self) -> list[str]:
        """Returns in what rusd is worse than etcd."""
        if self.rusd and not self.etcd and not self.combination.has_valid_certificates:
            return ["rusd admits certificates that etcd rejects"]
        required = (*self.etcd, *(_OWN_OPERATIONS if "client" in self.rusd else ()))
        return [f"{each} fails on rusd" for each in required if each not in self.rusd]


def compare(combination: Combination, etcd: str, directory: Path) -> Comparison:
    """Runs both programs at once. Their logs stay in `directory`."""

    def run(program: str) -> dict[str, int]:
        home = directory / Path(program).name
        home.mkdir(parents=True)
        trial = (sys.executable, "-m", "tests.environments.trial", str(combination), home, program)
        output = subprocess.check_output(
            [*UNSHARE_COMMAND, "--map-root-user", *trial], cwd=Path(__file__).parents[2]
        )
        return dict(json.loads(output))

    with ThreadPoolExecutor() as threads:
        return Comparison(combination, *threads.map(run, (etcd, *rusd_command())))
