"""The exit of a removed member. `tests/sim/test_removed_members.py` covers the evidence for it."""

import asyncio
from pathlib import Path

import pytest

from tests.support.inprocess_member import running, until


@pytest.mark.parametrize("is_rejected_first", [True, False])
async def test_shutdown_leaves_no_probe_for_a_removal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_rejected_first: bool
) -> None:
    """Its connections would outlive the event loop, which a rejoin replaces."""
    probes: list[asyncio.Future[bool]] = []

    async def probe_forever() -> bool:
        probes.append(asyncio.get_running_loop().create_future())
        return await probes[-1]

    async with running(tmp_path) as member:
        monkeypatch.setattr(member.jobs.history_monitor, "handle_removal", probe_forever)
        member.membership.removed.add(member.membership.local_id)
        (on_rejected,) = member.consensus.on_rejected_as_removed
        if is_rejected_first:
            on_rejected(2)
            await until(lambda: probes, "the probe")
        member.stop_background_jobs()
        on_rejected(2)
        await asyncio.sleep(0)  # a new task would start
        assert [probe.cancelled() for probe in probes] == [True] * is_rejected_first
