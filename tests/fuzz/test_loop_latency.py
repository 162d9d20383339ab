"""No client or peer can stall the event loop by flooding the server."""

import sys
from collections.abc import Callable
from itertools import chain, islice, repeat
from pathlib import Path

import grpc
import pytest

from rusd.auth.simple_tokens import TokenRecord, secret_digest
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.insight_pb2 import TopRequest
from tests.fuzz.calls import METHODS
from tests.fuzz.loop_latency import (
    Bursts,
    LoopLatencyProbe,
    cpu_slowdown,
    grpc_bursts,
    http_bursts,
    large_message_bursts,
    measured_server,
    peer_bursts,
)
from tests.support.methods import UNARY_METHODS, WATCH_METHOD
from tests.support.timing import time_limit
from tests.support.users import AuthUsers

_MAX_ITERATION_S = time_limit(0.020)
"""Limit in CPU seconds on an idle core. A follower misses no heartbeat in this time."""
_WATCHER_COUNT = 10_000
_CONNECTION_COUNT = 200
"""Number of connections that send the same burst simultaneously."""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux per-thread CPU clocks")


def slow_bursts(bursts: Bursts, measure: Callable[[list[bytes]], float]) -> dict[str, list[float]]:
    """Returns the bursts that exceed the iteration time limit, with their measured times."""
    too_slow = {}
    for name, chunks in bursts:
        # Retry: the first attempt may import a module, and machine load may distort any.
        times: list[float] = []
        while not times or (len(times) < 4 and min(times) > _MAX_ITERATION_S):
            times.append(measure([*chunks]) / cpu_slowdown())
        if min(times) > _MAX_ITERATION_S:
            too_slow[name] = times
    return too_slow


@pytest.mark.soak
def test_burst_of_small_messages_does_not_stall_loop(tmp_path: Path) -> None:
    """The client is unauthenticated and reads nothing. New endpoints are covered automatically."""
    with measured_server(tmp_path / "member") as probe:
        bursts = chain(grpc_bursts(METHODS.values()), http_bursts(probe.http_paths))
        assert not slow_bursts(
            bursts, lambda chunks: probe.measure_burst(probe.client_port, chunks)
        )


@pytest.mark.parametrize("has_auth", [False, True], ids=["open", "auth"])
def test_large_message_does_not_stall_loop(tmp_path: Path, has_auth: bool) -> None:
    """The message has as many elements as fit, and comes from an unauthenticated client."""
    with measured_server(tmp_path / "member") as probe:
        if has_auth:
            probe.run_on_loop(AuthUsers(probe.member).set_up())
        bursts = large_message_bursts([*METHODS.values()])
        assert not slow_bursts(bursts, probe.measure_chunks)


@pytest.mark.soak
@pytest.mark.extensions
def test_top_with_many_watchers_does_not_stall_loop(tmp_path: Path) -> None:
    create = rpc.WatchRequest(create_request={"key": b"a", "range_end": b"b", "filters": ["NOPUT"]})
    with (
        measured_server(tmp_path / "member") as probe,
        grpc.insecure_channel(f"127.0.0.1:{probe.client_port}") as channel,
    ):
        watch = WATCH_METHOD.bind(channel)(repeat(create, _WATCHER_COUNT))
        assert all(each.created for each in islice(watch, _WATCHER_COUNT))

        def measure(_chunks: object) -> float:
            probe.take_longest_iteration_s()
            top = UNARY_METHODS[TopRequest].bind(channel).future(TopRequest())
            while not top.done():
                UNARY_METHODS[rpc.PutRequest].bind(channel)(rpc.PutRequest(key=b"a"))
            assert top.result().total.events >= _WATCHER_COUNT
            return probe.take_longest_iteration_s()

        assert not slow_bursts(iter([("Top", [])]), measure)


@pytest.mark.soak
def test_many_connections_do_not_stall_loop(tmp_path: Path) -> None:
    """Each connection sends only a few calls, which wait for other members or open streams."""
    paths = (
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.Watch/Watch",
        "/etcdserverpb.Lease/LeaseKeepAlive",
        "/v3electionpb.Election/Observe",
    )
    with measured_server(tmp_path / "member") as probe:
        bursts = grpc_bursts([METHODS[path] for path in paths], calls=10)
        small = ((name, chunks) for name, chunks in bursts if name.startswith("calls"))
        assert not slow_bursts(
            small, lambda chunks: probe.measure_burst(probe.client_port, chunks, _CONNECTION_COUNT)
        )


@pytest.mark.soak
def test_peer_bursts_do_not_stall_loop(tmp_path: Path) -> None:
    """Without peer certificates, any process can claim to be a member."""
    with measured_server(tmp_path / "member") as probe:
        bursts = [*peer_bursts(*_add_learner(probe))]
        assert not slow_bursts(
            iter(bursts), lambda chunks: probe.measure_burst(probe.peer_port, chunks)
        )
        few = [
            (name, chunks[:100]) for name, chunks in bursts if "STATUS" in name or "HTTP" in name
        ]
        assert not slow_bursts(
            iter(few),
            lambda chunks: probe.measure_burst(probe.peer_port, chunks, _CONNECTION_COUNT),
        )


def _add_learner(probe: LoopLatencyProbe) -> tuple[int, int, int]:
    """Adds a learner. Returns the cluster ID, the local member ID and the learner's ID."""
    member = probe.member
    added, _ = probe.run_on_loop(
        member.consensus.membership_changer.add(["http://127.0.0.1:1"], is_learner=True)
    )
    return member.storage.membership.cluster_id, member.storage.membership.local_id, added.ID


def test_unauthorized_calls_do_not_stall_loop(tmp_path: Path) -> None:
    """Covers calls without a token, and with the token of a user who has no permissions."""
    with measured_server(tmp_path / "member") as probe:
        probe.run_on_loop(AuthUsers(probe.member).set_up())
        token = probe.run_on_loop(_unprivileged_token(probe))
        streams = [method for method in METHODS.values() if method.streams_requests]
        bursts = chain(grpc_bursts(streams), grpc_bursts(streams, token))
        assert not slow_bursts(
            bursts, lambda chunks: probe.measure_burst(probe.client_port, chunks)
        )


async def _unprivileged_token(probe: LoopLatencyProbe) -> str:
    applied = probe.member.consensus.replica.applied_index
    probe.member.storage.applier.auth_applier.tokens.add(
        TokenRecord("nobody", secret_digest("letters"), b""), applied
    )
    return f"letters.{applied}"
