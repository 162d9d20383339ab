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

_CONTROLS: Final = {
    "bootstrap": "bootstrap",
    "restart": "restart",
    "member_add": "member_add",
    "client": "client",
    "standby": "client",
    "join": "client",
}
"""For each of rusd's operations, the one of etcd whose success requires it to succeed."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The seconds that each successful operation took."""

    combination: Combination
    etcd: dict[str, int]
    rusd: dict[str, int]

    def differences(self) -> list[str]:
        """Returns the differences that docs/migration/etcd-differences.md does not list."""
        if self.rusd and not self.etcd and not self.combination.has_valid_certificates:
            return ["rusd admits certificates that etcd rejects"]
        return [
            f"{operation} fails only on rusd"
            for operation, control in _CONTROLS.items()
            if control in self.etcd and operation not in self.rusd
            if not _is_listed(self.combination, operation)
        ]


def _is_listed(combination: Combination, operation: str) -> bool:
    has_short_wildcard = (combination.names, combination.certificate) == ("two-labels", "wildcard")
    return operation == "standby" and has_short_wildcard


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
