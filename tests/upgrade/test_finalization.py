"""Rollback to the previous version is possible until the upgrade is finalized, and not
afterwards.
"""

import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pytest

from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.testing import NotReadyError
from tests.cluster.calls import await_agreement
from tests.members import Cluster, Member, running, running_cluster, rusd_command, wait_for
from tests.upgrade.releases import Release
from tests.upgrade.test_next_release import lead

SECONDS: Final = 30.0


def upgrade(member: Member, *words: str) -> str:
    """Runs `rusd upgrade` against a member, and returns its stdout and stderr."""
    command = [*rusd_command(), "upgrade", *words, "--endpoints", member.endpoint]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def format_of(member: Member) -> str:
    """Returns the first line of the data directory's FORMAT file."""
    return (member.data_dir / "FORMAT").read_text().splitlines()[0]


def restart(member: Member, command: Sequence[str]) -> None:
    """Restarts a member with another version's command."""
    member.stop()
    member.command = command
    member.start()


def has_base(cluster: Cluster) -> bool:
    """Returns whether any member has logged a new base backup."""
    return any("the archive has a new base" in member.log for member in cluster.members)


def test_a_start_that_fails_leaves_the_way_back_open(release: Release, tmp_path: Path) -> None:
    with running(release.command(), tmp_path) as member, socket.socket() as taken:
        member.stop()
        before, port = format_of(member), member.port
        taken.bind((member.host, 0))
        taken.listen()
        member.command, member.port = rusd_command(), taken.getsockname()[1]
        with pytest.raises(NotReadyError, match="in use"):
            member.start()
        assert format_of(member) == before
        member.command, member.port = release.command(), port
        member.start()


def test_an_upgrade_is_finalized_when_all_members_are_upgraded(
    release: Release, tmp_path: Path
) -> None:
    """The archive starts only then, because the previous version cannot record its settings."""
    archive = tmp_path / "archive"
    with running_cluster(release.command(), tmp_path) as cluster:
        first, second, third = cluster.members
        before = format_of(first)
        for member in cluster.members:
            member.flags = (f"--archive-url=file://{archive}",)  # takes effect at the next start
        restart(first, rusd_command())
        restart(second, rusd_command())
        lead(cluster, first)
        wait_for(lambda: "starts when the upgrade is finalized" in first.log, SECONDS, "a reason")
        assert "m3 must be upgraded first" in upgrade(first, "finalize")
        restart(third, rusd_command())
        assert {format_of(member) for member in cluster.members} == {before}
        assert not archive.exists()

        wait_for(lambda: "is finalized" in upgrade(first, "finalize"), SECONDS, "the finalization")
        assert "is finalized" in upgrade(second, "status")
        wait_for(lambda: has_base(cluster), SECONDS, "the archive")
        assert {format_of(member) for member in cluster.members} == {
            f"format {MAX_FEATURE_LEVEL + 1}"
        }
        first.stop()
        first.command, first.flags = release.command(), ()
        with pytest.raises(NotReadyError, match="made by rusd"):
            first.start()
        first.command = rusd_command()
        first.start()
        await_agreement(cluster)


def test_an_upgrade_is_finalized_by_itself(release: Release, tmp_path: Path) -> None:
    """Finalization follows the last member's upgrade after the delay of --upgrade-finalize."""
    with running(release.command(), tmp_path) as member:
        before = format_of(member)
        member.flags = ("--upgrade-finalize=1s",)
        restart(member, rusd_command())
        wait_for(lambda: format_of(member) != before, SECONDS, "the finalization")
