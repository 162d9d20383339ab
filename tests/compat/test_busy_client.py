"""Load test with etcd's Go client: no call fails, and the connection stays open."""

import subprocess
from pathlib import Path

import pytest

from tests.conftest import StartMember
from tests.support.go_programs import build_go_program
from tests.support.requirements import require_program

pytestmark = pytest.mark.timeout(600)  # the first build takes a minute or two

ETCD_RUN_DURATION_S = 2.0
"""Duration of the run against etcd, which validates the load generator itself."""


@pytest.fixture(scope="module")
def busy_client() -> Path:
    """The load generator, which Go rebuilds when it changes. Go is required in CI."""
    require_program("go", "see https://go.dev/doc/install")
    return build_go_program("busy")


@pytest.mark.soak_except("subject")
@pytest.mark.parametrize("server", ["etcd", "subject"])
def test_go_client_under_load_loses_nothing(
    server: str, busy_client: Path, start_member: StartMember, request: pytest.FixtureRequest
) -> None:
    """No call fails, and no connection, event or shared counter increment is lost."""
    seconds = request.config.getoption("--busy") if server == "subject" else ETCD_RUN_DURATION_S
    member = start_member(request.getfixturevalue(f"{server}_command"))
    result = subprocess.run(
        [busy_client, "-seconds", str(seconds), member.endpoint],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=seconds + 120,  # the Go client waits for a dead server forever
    )
    print(result.stdout)
    assert result.returncode == 0, result.stdout
