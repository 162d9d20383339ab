"""A sample of the comparison with etcd in private networks, with the faults of past bugs."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.environments.combinations import Combination
from tests.environments.runner import Comparison, compare
from tests.support.members import UNSHARE_COMMAND
from tests.support.requirements import require_program

SAMPLE = (
    Combination(resolver="reverse-dead"),
    Combination(resolver="hosts-file", names="final-dot"),
    Combination(resolver="stopped-dead", certificate="all-names"),
    Combination("several-ptr", "ipv6-dropped", "two-labels", "wildcard"),
    Combination(certificate="dials-as-other-host"),
)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_rusd_serves_where_etcd_does_and_rejects_what_it_rejects(
    etcd37_command: tuple[str, ...], tmp_path: Path
) -> None:
    for program in ("ip", "unshare", "nsenter"):
        require_program(program)
    if subprocess.run([*UNSHARE_COMMAND, "--map-root-user", "true"], check=False).returncode:
        pytest.skip("cannot create namespaces")

    def run(combination: Combination) -> Comparison:
        return compare(combination, etcd37_command[0], tmp_path / str(SAMPLE.index(combination)))

    with ThreadPoolExecutor(len(SAMPLE)) as threads:  # they mostly wait
        for result in threads.map(run, SAMPLE):
            assert not result.differences(), result
            assert ("join" in result.rusd) == result.combination.has_valid_certificates, result
