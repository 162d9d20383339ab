"""Probes over real sockets find a stuck connection for entries, and health checks report it."""

from pathlib import Path
from unittest.mock import Mock

from rusd.peers.protocol import ConnectionType
from tests.support.inprocess_cluster import ClusterMember, inprocess_cluster
from tests.support.inprocess_member import until


def readiness(member: ClusterMember) -> int:
    exchange = Mock()
    handle = member.services.health_checks.routes()["/readyz/replication"]
    handle(Mock(method="GET", query=""), exchange)
    return int(exchange.respond.call_args.args[0].status)


async def test_follower_is_unready_while_its_proposals_are_stuck(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        links = cluster[2].consensus.links
        bulk = cluster[1].peers._acceptor._inbound_links[2, ConnectionType.BULK].connection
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
