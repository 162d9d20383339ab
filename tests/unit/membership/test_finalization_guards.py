"""The conditions that prevent the finalization of an upgrade, after which there is no rollback."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from math import inf
from pathlib import Path
from unittest.mock import patch

import pytest

from rusd.membership.upgrade_finalizer import FinalizationError
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.storage.format_version import ensure_format
from tests.support.inprocess_cluster import (
    MEMBER_IDS,
    InProcessCluster,
    inprocess_cluster,
    stop_member,
)
from tests.support.inprocess_member import RunningMember, running, until

NEXT_LEVEL = MAX_FEATURE_LEVEL + 1


def assert_can_roll_back(*members: RunningMember) -> None:
    """Asserts that the level is unchanged, and that the previous version accepts each directory."""
    for member in members:
        assert member.applier.feature_level.number == MAX_FEATURE_LEVEL
        ensure_format(member.directory, MAX_FEATURE_LEVEL)


@asynccontextmanager
async def upgraded_cluster(root: Path, *ids: int) -> AsyncIterator[InProcessCluster]:
    """Runs three members, of which `ids` were restarted with the next release. Member 1 leads."""
    async with inprocess_cluster(root) as cluster:
        for id_ in ids:
            await cluster.restart(id_, root / str(id_), NEXT_LEVEL)
        await until(
            lambda: all(
                member.peers.supported_level(other)
                == (NEXT_LEVEL if other in ids else MAX_FEATURE_LEVEL)
                for member in cluster
                for other in set(MEMBER_IDS) - {member.id}
            ),
            "all members are connected",
        )
        await cluster.reset()
        yield cluster


@pytest.mark.medium
async def test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay(
    tmp_path: Path,
) -> None:
    async with AsyncExitStack() as stack:
        members: list[RunningMember] = []
        for delay in ("0", "1h", "1500ms"):
            async with running(tmp_path / delay):
                pass
            flag = f"--upgrade-finalize={delay}"
            environment = replace(REAL_ENVIRONMENT, max_feature_level=NEXT_LEVEL)
            member = running(tmp_path / delay, flag, environment=environment)
            members.append(await stack.enter_async_context(member))
        *waiting, control = members
        await until(
            lambda: control.applier.feature_level.number == NEXT_LEVEL, "the control is finalized"
        )
        assert_can_roll_back(*waiting)


async def test_automatic_finalization_is_retried_but_never_runs_twice_at_once(
    tmp_path: Path,
) -> None:
    async with running(tmp_path):
        pass
    environment = replace(REAL_ENVIRONMENT, max_feature_level=NEXT_LEVEL)
    async with running(tmp_path, "--upgrade-finalize=1h", environment=environment) as member:
        finalizer = member.jobs.upgrade_finalizer
        finalizer._periodic.stop()
        finalizer._countdown_started_at = -inf
        with patch.object(finalizer, "finalize", side_effect=FinalizationError) as finalize:
            for attempts in 1, 2:
                finalizer._update_countdown()
                finalizer._update_countdown()
                assert finalizer._finalize_task is not None
                await finalizer._finalize_task
                assert finalize.await_count == attempts


@pytest.mark.medium
async def test_upgrade_is_not_finalized_while_a_member_runs_the_previous_version(
    tmp_path: Path,
) -> None:
    async with upgraded_cluster(tmp_path, 1, 2) as cluster:
        assert cluster[1].jobs.upgrade_finalizer.remaining_s is None
        with pytest.raises(FinalizationError):
            await cluster[1].jobs.upgrade_finalizer.finalize()
        with pytest.raises(PeerCallError):
            await cluster[1].peers.call(3, PeerMethod.PREPARE, bytes((NEXT_LEVEL,)), 10)
        assert_can_roll_back(*cluster)


@pytest.mark.medium
async def test_upgrade_is_not_finalized_while_a_member_is_down(tmp_path: Path) -> None:
    """It may be down for a rollback. The delay starts again when it is back."""
    async with upgraded_cluster(tmp_path, *MEMBER_IDS) as cluster:
        for member in cluster:
            member.jobs.upgrade_finalizer.start()
        counting = [
            member.id for member in cluster if member.jobs.upgrade_finalizer.remaining_s is not None
        ]
        assert counting == [1], "only the leader finalizes automatically"
        await stop_member(cluster.members.pop(3))
        await until(
            lambda: cluster[1].jobs.upgrade_finalizer.remaining_s is None,
            "the countdown is cancelled",
        )
        with pytest.raises(FinalizationError):
            await cluster[1].jobs.upgrade_finalizer.finalize()
        assert_can_roll_back(*cluster)


@pytest.mark.parametrize("failing", [1, 3], ids=["leader", "follower"])
@pytest.mark.medium
async def test_level_is_not_raised_unless_every_data_directory_is_marked(
    tmp_path: Path, failing: int
) -> None:
    """The previous version would open the unmarked directory, and meet entries it cannot apply."""
    async with upgraded_cluster(tmp_path, *MEMBER_IDS) as cluster:
        (cluster[failing].directory / "member" / "FORMAT").write_text("unreadable")
        with pytest.raises(FinalizationError, match=r"not all members are prepared: .*FORMAT"):
            await cluster[1].jobs.upgrade_finalizer.finalize()
        await cluster.wait_until_synced()
        assert {member.applier.feature_level.number for member in cluster} == {MAX_FEATURE_LEVEL}


@pytest.mark.medium
async def test_level_is_not_raised_if_a_member_is_added_meanwhile(tmp_path: Path) -> None:
    """The new member may run the previous version."""
    async with upgraded_cluster(tmp_path, *MEMBER_IDS) as cluster:
        leader = cluster[1]
        call = cluster[1].peers.call

        async def add_a_member_first(to: int, method: int, body: bytes, timeout: float) -> bytes:
            if to == 2:
                await leader.consensus.membership_changer.add(["http://127.0.0.1:1"], True)
            return await call(to, method, body, timeout)

        with (
            patch.object(leader.consensus.membership_changer, "_strict_reconfig_check", False),
            patch.object(leader.peers, "call", add_a_member_first),
            pytest.raises(FinalizationError),
        ):
            await leader.jobs.upgrade_finalizer.finalize()
        assert len(leader.membership.members) == 4
        assert leader.applier.feature_level.number == MAX_FEATURE_LEVEL
