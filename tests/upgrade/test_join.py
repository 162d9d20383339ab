"""`rusd --join` recognizes the members of earlier releases as rusd."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.conftest import StartMember
from tests.members import Member, rusd_command
from tests.upgrade.releases import Release


@pytest.mark.parametrize("url", ["client_url", "peer_url"])
def test_join_accepts_a_cluster_of_an_earlier_release(
    release: Release, start_member: StartMember, tmp_path: Path, url: str
) -> None:
    flags = (f"--join={getattr(start_member(release.command()), url)}",)
    with closing(Member(rusd_command(), tmp_path / "new", flags, name="new")) as joining:
        joining.launch()
        joining.wait_ready(healthy=False)
