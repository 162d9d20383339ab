"""Features of the next level stay disabled until the upgrade is finalized."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import patch

import pytest

from rusd.api.errors import UPGRADE_NOT_FINALIZED
from rusd.membership.upgrade_finalizer import FinalizationError
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.node.errors import NoLeaderError
from rusd.pb.rpc_pb2 import CompactionRequest, CompactionResponse, PutRequest
from rusd.peers.protocol import PeerMethod
from rusd.runtime import feature_levels
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from tests.support.inprocess_member import running

if TYPE_CHECKING:
    from tests.support.scripted_peers import ScriptedTestbed

NEXT_LEVEL = MAX_FEATURE_LEVEL + 1
UPGRADED = replace(REAL_ENVIRONMENT, max_feature_level=NEXT_LEVEL)


@contextmanager
def gated_at_next_level(name: str) -> Iterator[None]:
    with patch.object(
        feature_levels,
        "FEATURE_MIN_LEVELS",
        {**feature_levels.FEATURE_MIN_LEVELS, name: NEXT_LEVEL},
    ):
        yield


async def test_entry_of_the_next_level_is_rejected_until_finalization(tmp_path: Path) -> None:
    with gated_at_next_level("entry COMPACT"):
        async with running(tmp_path):
            pass
        async with running(tmp_path, environment=UPGRADED) as member:
            await member.request(PutRequest(key=b"a", value=b"1"))
            assert await member.request(CompactionRequest(revision=2)) == UPGRADE_NOT_FINALIZED
            await member.jobs.upgrade_finalizer.finalize()
            assert isinstance(
                await member.request(CompactionRequest(revision=2)), CompactionResponse
            )


@pytest.mark.medium
def test_finalization_names_its_obstacle_and_is_automatic_without_one(bed: ScriptedTestbed) -> None:
    def finalize() -> int:
        bed.sleep(3)
        return bed.complete(first.opened.jobs.upgrade_finalizer.finalize(), first)

    first, *others = processes = bed.start_cluster(3, "--upgrade-finalize=5s")
    for process in processes:
        if process is others[1]:
            with pytest.raises(FinalizationError, match=f"^{process} must be upgraded first"):
                finalize()
        bed.crash(process.name)
        if process is others[1]:
            with pytest.raises(FinalizationError, match=f"start or remove {process}$"):
                finalize()
        process.feature_level = NEXT_LEVEL
        bed.start(process.name)
    bed.sleep(4)
    assert not bed.logged("finalizing the upgrade")
    bed.wait_for(lambda: bed.logged("finalizing the upgrade"), "the delay has passed", 5)
    assert finalize() == NEXT_LEVEL
    assert len(bed.logged("finalizing the upgrade")) == 1
    assert {each.opened.jobs.upgrade_finalizer.remaining_s for each in processes} == {None}


@pytest.mark.medium
def test_failed_finalization_is_explained_and_shutdown_ends_the_retries(
    bed: ScriptedTestbed,
) -> None:
    for process in bed.start_cluster(2, "--upgrade-finalize=2s"):
        bed.crash(process.name)
        process.feature_level = NEXT_LEVEL
        bed.start(process.name)
    bed.wait_for(bed.is_healthy, "both are upgraded")
    other, leader = sorted(bed.members.values(), key=lambda m: m.opened.consensus.replica.is_leader)
    consensus = leader.opened.consensus
    finalizer = leader.opened.jobs.upgrade_finalizer
    consensus.proposer.reject_requests(NoLeaderError)
    bed.wait_for(lambda: bed.logged("raise the feature level failed"), "it is rejected")
    consensus.proposer.resume_requests()
    handlers = bed.network.members[other.opened.consensus.replica.id].rpc_handlers
    handlers[PeerMethod.PREPARE] = lambda *_: asyncio.sleep(11, b"")
    bed.wait_for(lambda: bed.logged("a member did not respond in time"), "it times out")
    bed.sleep(2)
    finalizer.stop()
    bed.sleep(11)
    assert (len(bed.logged("failed to finalize")), finalizer.remaining_s) == (2, None)
    unnamed, _ = bed.complete(consensus.membership_changer.add(["http://new:1"], True), leader)
    with pytest.raises(FinalizationError, match=f"start or remove {unnamed.ID:x}$"):
        bed.complete(finalizer.finalize(), leader)
