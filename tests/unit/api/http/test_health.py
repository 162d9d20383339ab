"""The health and debug pages, in states that `tests/compat/test_health.py` cannot produce."""

import asyncio
import json
import resource
from pathlib import Path

import pytest

from rusd.api.http.debug_vars import debug_vars_handler
from rusd.api.http.health import startup_routes
from rusd.api.http.router import HttpRouter
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.node.errors import ReadTimeoutError
from rusd.pb.rpc_pb2 import PutRequest
from rusd.wire.http import HttpHandler, HttpRequest
from tests.support.inprocess_cluster import InProcessCluster
from tests.support.inprocess_member import ResponseRecorder, running, until
from tests.unit.api.http.test_gateway import RecordingExchange
from tests.unit.api.test_full_disk import get_health
from tests.unit.node.test_write_stall import write_stall

STARTING = b'{"health":"false","reason":"STARTING: why"}\n'


def get(handler: HttpHandler, url: str) -> tuple[int, bytes]:
    exchange = RecordingExchange()
    path, _, query = url.partition("?")
    handler(HttpRequest("GET", path, query), exchange)
    assert exchange.response is not None
    return exchange.response.status, exchange.response.body


def test_starting_member_is_live_but_not_ready() -> None:
    blocked = HttpRouter(startup_routes(lambda: ("why", True))).handle
    for url in "/livez", "/livez/serializable_read", "/health?serializable=true":
        assert get(blocked, url) == (200, b"ok\n")
    for url in "/health", "/readyz", "/readyz?serializable=true":
        assert get(blocked, url) == (503, STARTING)
    status, body = get(blocked, "/v3/kv/range")
    text = "rusd: not serving: why"
    assert (status, json.loads(body)) == (503, {"error": text, "code": 14, "message": text})

    starting = HttpRouter(startup_routes(lambda: ("", False))).handle
    assert get(starting, "/health") == (503, STARTING.replace(b": why", b""))
    metrics = b"# TYPE etcd_server_has_leader gauge\netcd_server_has_leader 0\n"
    metrics += b"# TYPE rusd_blocked gauge\nrusd_blocked %d\n"
    assert get(starting, "/metrics") == (200, metrics % 0)
    assert get(blocked, "/metrics") == (200, metrics % 1)


async def test_corrupt_file_fails_health_checks_which_are_counted(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        member.keyspace.report_read_error(CorruptBackendError("checksum mismatch"))
        reason = json.loads((await get_health(member, "/health")).body)["reason"]
        assert reason == "CORRUPT: a read detected a corrupt data file"
        for query in "exclude=CORRUPT", "serializable=true":
            assert (await get_health(member, "/health", query)).status == 200
        assert (await get_health(member, "/readyz/data_corruption")).status == 503
        assert (await get_health(member, "/livez")).status == 200
        checks = member.services.health_checks
        assert checks.health_counts == {True: 2, False: 1}
        results = {("readyz", "data_corruption"): False, ("livez", "serializable_read"): True}
        assert checks.last_check_results == results
        assert checks.check_counts == {(*check, result): 1 for check, result in results.items()}


@pytest.mark.medium
async def test_health_reports_a_failed_read(cluster: InProcessCluster) -> None:
    cluster.isolate(2)
    health = asyncio.create_task(get_health(cluster[2], "/health"))
    await asyncio.sleep(0)
    cluster[2].consensus.read_index.fail_all(ReadTimeoutError)
    assert json.loads((await health).body)["reason"] == "RANGE ERROR:etcdserver: request timed out"


@pytest.mark.medium
async def test_debug_vars_show_an_unreachable_follower(cluster: InProcessCluster) -> None:
    cluster[1].replica.report_unreachable(3)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft - 1, hard))
    try:
        status, body = get(debug_vars_handler(cluster[1].raw_node), "/debug/vars")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert json.loads(body)["file_descriptor_limit"] == soft - 1
    progress = json.loads(body)["raft.status"]["progress"]
    assert status == 200
    assert [progress[member]["state"] for member in "13"] == ["StateReplicate", "StateProbe"]


async def test_unreadable_value_fails_the_serializable_read_check(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request(PutRequest(key=b"k"))
        keyspace = member.keyspace
        for table in keyspace.backend.events, keyspace.backend.latest:
            table.delete_range(b"", b"\xff")
        keyspace.state.young_cache.clear()
        checks = member.services.health_checks
        handle = HttpRouter(checks.routes()).handle
        reason = b"etcdserver: corrupt cluster"
        assert get(handle, "/livez") == (503, b"[-]serializable_read failed: %b\n\n" % reason)
        body = b'{"health":"false","reason":"RANGE ERROR:%b"}\n' % reason
        assert get(handle, "/health?serializable=true") == (503, body)
        assert checks.last_check_results == {("livez", "serializable_read"): False}
        assert member.storage.corruption_reporter.found


@pytest.mark.medium
async def test_health_passes_a_stalled_write_only_while_the_probe_runs(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        with write_stall(member):
            member.put(ResponseRecorder(), 1)
            await until(lambda: member.replica.is_backend_stalled, "the put is committed")
            member.jobs.service_probe.stop()
            waiting = asyncio.create_task(get_health(member, "/health"))
            await asyncio.sleep(0)
            member.jobs.service_probe.start()
            assert (await get_health(member, "/health")).status == 200
            assert member.services.health_checks.health_counts.total() == 1
        assert (await waiting).status == 200
