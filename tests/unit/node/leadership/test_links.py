"""Probes find stalled links and a stalled commit index, and health checks report them."""

import asyncio
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from rusd.node.leadership.links import MAX_TRIAL_BYTES, MIN_TRIAL_BYTES, LinkMonitor
from rusd.peers.protocol import ConnectionType, PeerMethod
from rusd.raft.message import ConfState
from tests.support.inprocess_cluster import ClusterMember, inprocess_cluster
from tests.support.inprocess_member import until
from tests.support.node.scripted import COMMIT, ScriptedPeers, ScriptedReplica
from tests.support.node.virtual_time import block_loop, in_virtual_time, now


def readiness(member: ClusterMember) -> int:
    exchange = Mock()
    handle = member.services.health_checks.routes()["/readyz/replication"]
    handle(Mock(method="GET", query=""), exchange)
    return int(exchange.respond.call_args.args[0].status)


@pytest.mark.medium
async def test_follower_is_unready_while_its_proposals_are_stuck(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        links = cluster[2].consensus.links
        bulk = cluster[1].peers._acceptor.links[2, ConnectionType.BULK].connection
        bulk.pause()
        assert readiness(cluster[2]) == 200
        for _ in range(4):
            links.tick()
            assert await cluster[2].read() is None
        await until(lambda: not links.is_stalled(3), "the other link responds")
        assert readiness(cluster[2]) == 503
        bulk.resume()
        links.probe_now(1)
        await until(lambda: readiness(cluster[2]) == 200, "it is ready")


class Links:
    """Member 1's monitor, with scripted links to members 2 and 3."""

    def __init__(self, leader: int = 2, election_timeout_s: float = 1.0) -> None:
        self.replica = ScriptedReplica(leader=leader)
        self.peers = ScriptedPeers(self._respond)
        self.delays_s = {2: 0.0, 3: 0.0}
        self.response = b""
        self.probes: dict[int, list[tuple[float, int]]] = {2: [], 3: []}
        """The time and size of each probe."""
        parts: Any = self.replica, self.peers
        self.monitor = LinkMonitor(parts[0], parts[1], election_timeout_s, 7.0)

    async def _respond(self, member: int, _method: int, body: bytes) -> bytes:
        self.probes[member].append((now(), len(body)))
        return await asyncio.sleep(self.delays_s[member], self.response)

    async def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.monitor.tick()
            await asyncio.sleep(1)


@pytest.mark.parametrize(("election_timeout_s", "stall_s"), [(0.1, 3), (1.5, 6)])
@in_virtual_time
async def test_silent_link_is_stalled_until_a_padded_probe_passes(
    election_timeout_s: float, stall_s: int
) -> None:
    links = Links(election_timeout_s=election_timeout_s)
    monitor = links.monitor
    for start_s in 0, stall_s + 2:
        links.probes[2].clear()
        links.delays_s[2] = inf
        await links.tick(stall_s)
        assert (monitor.write_obstacle, list(monitor.round_trips_s)) == ("", [2, 3])
        await links.tick()
        assert monitor.write_obstacle == "the link to the leader is stalled"
        assert list(monitor.round_trips_s) == [3]
        links.delays_s[2] = 0
        await links.tick()
        assert (monitor.write_obstacle, monitor.round_trips_s) == ("", {2: 0, 3: 0})
        assert links.probes[2] == [(start_s, 0), (start_s + stall_s + 1, MIN_TRIAL_BYTES)]


@pytest.mark.parametrize("conf_state", [ConfState((1, 2, 3), ()), ConfState((2, 3), (1,))])
@in_virtual_time
async def test_stall_outlasts_a_leader_change_until_a_padded_probe_passes(
    conf_state: ConfState,
) -> None:
    links = Links()
    links.replica.raw.conf_state = conf_state
    links.delays_s[2] = inf
    await links.tick(4)
    links.replica.elect(3)
    assert links.monitor.write_obstacle == "the link to the leader is stalled"
    await links.tick()
    assert (links.monitor.write_obstacle, links.probes[3][-1]) == ("", (4, MIN_TRIAL_BYTES))


@in_virtual_time
async def test_own_leadership_ends_the_stall_of_the_link_to_the_leader() -> None:
    links = Links()
    links.delays_s[2] = inf
    await links.tick(4)
    for leader in 1, 3:
        links.replica.elect(leader)
        assert links.monitor.write_obstacle == ""
        await links.tick()


@in_virtual_time
async def test_probe_now_replaces_the_pending_probe_of_a_monitored_link() -> None:
    links = Links()
    links.delays_s[2] = inf
    for _ in range(3):
        await links.tick()
        links.monitor.probe_now(2)
        links.monitor.probe_now(9)
    await asyncio.sleep(0.5)
    assert links.probes[2] == [(0, 0), (1, 0), (2, MIN_TRIAL_BYTES), (3, MIN_TRIAL_BYTES)]
    assert len(asyncio.all_tasks()) == 2
    assert not links.monitor.is_stalled(9)


@in_virtual_time
async def test_round_trip_time_is_the_recent_mean_without_the_slowest() -> None:
    links = Links()
    for delay_s in 0.875, 0.75, 0.5, 0.25, 0.25, 0.125, 0.25, 0.125:
        links.delays_s[2] = delay_s
        await links.tick()
    assert links.monitor.round_trips_s == {2: 0.25, 3: 0}


@in_virtual_time
async def test_learner_probes_only_the_leader_and_stopped_monitor_no_member() -> None:
    links = Links()
    links.delays_s = {2: inf, 3: inf}
    await links.tick()
    links.replica.raw.conf_state = ConfState((2, 3), (1,))
    await links.tick()
    assert (links.monitor.round_trips_s, len(asyncio.all_tasks())) == ({2: 0}, 2)
    links.monitor.stop()
    await asyncio.sleep(0.5)
    assert (links.monitor.round_trips_s, len(asyncio.all_tasks())) == ({}, 1)


@pytest.mark.parametrize(
    ("interval_s", "iteration_s", "delay_s"),
    [(1, 0, 0), (1.25, 0, 1), (0.5, 0.25, 1), (1.25, 0.25, 2)],
)
@in_virtual_time
async def test_local_delay_covers_late_ticks_and_long_iterations(
    interval_s: float, iteration_s: float, delay_s: float
) -> None:
    links = Links()
    assert links.monitor.local_delay_s == 0
    await links.tick(2)
    links.monitor.tick()
    await asyncio.sleep(interval_s)
    links.monitor.tick()
    block_loop(iteration_s)
    await asyncio.sleep(0.5)
    await links.tick()
    assert links.monitor.local_delay_s == delay_s


@pytest.mark.parametrize("change", [{"commit": COMMIT + 2}, {"term": 2}, {"leader": 2}])
@in_virtual_time
async def test_leader_reports_a_stall_until_its_backlog_commits(change: dict[str, int]) -> None:
    links = Links(leader=1)

    async def state() -> tuple[str, bytes]:
        response = await links.peers.handlers[PeerMethod.LINK_PROBE](2, b"")
        return links.monitor.write_obstacle, response

    await links.tick(5)
    links.replica.raw.last_index += 2
    await links.tick(3)
    assert await state() == ("", b"")
    await links.tick()
    assert await state() == ("the leader cannot commit entries", b"\0\0\0\0\0\0\0\x0c")
    links.replica.raw.commit += 1
    links.replica.raw.last_index += 1  # under load, some entry is always pending
    await links.tick()
    assert await state() == ("the leader cannot commit entries", b"\0\0\0\0\0\0\0\x0c")
    assert not links.monitor.is_commit_stalled
    vars(links.replica.raw).update(change)
    if "commit" not in change:  # only a commit shows that the new leader does better
        assert await state() == ("the leader cannot commit entries", b"")
        links.replica.raw.commit += 1
    assert await state() == ("", b"")
    await links.tick(3)
    assert await state() == ("", b"")


@pytest.mark.parametrize(("lag_s", "obstacle"), [(7, ""), (8, "the leader cannot commit entries")])
@in_virtual_time
async def test_leader_reports_commits_that_advance_but_come_after_the_request_timeout(
    lag_s: int, obstacle: str
) -> None:
    links = Links(leader=1)
    raw = links.replica.raw
    raw.last_index += lag_s
    for _ in range(20):
        raw.last_index += 1
        raw.commit += 1
        await links.tick()
    assert (links.monitor.write_obstacle, links.monitor.is_commit_stalled) == (obstacle, False)
    raw.commit = raw.last_index
    assert links.monitor.write_obstacle == ""


@in_virtual_time
async def test_time_as_a_follower_does_not_count_as_a_commit_stall() -> None:
    links = Links()
    links.replica.raw.last_index += 1
    await links.tick(4)
    links.replica.elect(1, terms=0)
    assert not links.monitor.is_commit_stalled


@in_virtual_time
async def test_follower_reports_the_leaders_stall_until_that_entry_commits() -> None:
    links = Links()
    links.replica.raw.term = links.replica.raw.commit = 0
    links.monitor.tick()
    obstacles = [links.monitor.write_obstacle]
    links.response = (COMMIT + 1).to_bytes(8) + b"a later field"
    await links.tick()
    for commit, error in (COMMIT, None), (COMMIT, OSError()), (COMMIT + 1, None):
        links.replica.raw.commit = commit
        links.replica.disk_full_error = error
        obstacles.append(links.monitor.write_obstacle)
    assert obstacles == ["", "the leader cannot commit entries", "", ""]


@pytest.mark.parametrize("leader", [1, 2, 3])
@in_virtual_time
async def test_follower_reports_a_stall_after_an_election_until_an_entry_commits(leader) -> None:
    links = Links()
    links.response = (COMMIT + 5).to_bytes(8)
    await links.tick(2)
    links.response = b""
    links.replica.elect(leader)
    await links.tick(2)
    assert links.monitor.write_obstacle == "the leader cannot commit entries"
    links.replica.raw.commit += 1
    assert links.monitor.write_obstacle == ""


@pytest.mark.parametrize(
    ("idle_s", "loaded_s", "passes"),
    [
        (0, 0.24, True),
        (0, 0.26, False),
        (0.125, 0.37, True),
        (0.125, 0.38, False),
        (0.5, 0.51, False),
    ],
)
@in_virtual_time
async def test_trial_allows_one_second_plus_the_bounded_latency(
    idle_s: float, loaded_s: float, passes: bool
) -> None:
    links = Links()
    links.delays_s[2] = idle_s
    await links.tick(7)
    links.delays_s[2] = loaded_s
    assert await links.monitor.run_trial(100) == ({2: idle_s, 3: 0} if passes else {3: 0})
    assert links.probes[3][7:] == [(7, 100)] * 4


@in_virtual_time
async def test_trial_size_is_bounded() -> None:
    links = Links()
    await links.tick()
    await links.monitor.run_trial(MAX_TRIAL_BYTES + 1)
    assert links.probes[2][-1] == (1, MAX_TRIAL_BYTES)
