"""On slow disks and links, rusd elects a leader and adds a member, with default flags and mTLS.

etcd is the control. `pytest -m soak -rP` on this file prints both servers' times.
"""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import product
from pathlib import Path
from threading import Event

import grpc
import pytest
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.support.certificates import Certificates
from tests.support.cluster.calls import MemberChannel, call_member
from tests.support.latency import delayed_peer_link, slow_fsync_prefix
from tests.support.members import Cluster, Member, rusd_command, wait_for

_STEP_TIMEOUT_S = 300.0
_PUT = rpc.PutRequest(key=b"key", value=bytes(1000))
_SWEEP = list(product((0, 300, 650, 1000), (0, 300, 600)))


def _succeeds(member: Member, request: Message) -> bool:
    with suppress(grpc.RpcError):
        call_member(member, request, Message)
        return True
    return False


def _wait_for_put(member: Member) -> None:
    wait_for(lambda: _succeeds(member, _PUT), _STEP_TIMEOUT_S, f"a put on {member.name}", 0.1)


def _change_membership(via: Member, request: Message, url: str, *, is_learner: bool) -> int:
    """Repeats a request until the member at `url` has the given role, and returns its ID."""
    ids: list[int] = []

    def is_changed() -> bool:
        _succeeds(via, request)
        listed = call_member(via, rpc.MemberListRequest(), rpc.MemberListResponse).members
        ids.extend(x.ID for x in listed if url in x.peerURLs and x.isLearner == is_learner)
        return bool(ids)

    wait_for(is_changed, _STEP_TIMEOUT_S, type(request).__name__, 0.5)
    return ids[0]


@contextmanager
def _writing(member: Member) -> Iterator[None]:
    is_done = Event()

    def write() -> None:
        while not is_done.wait(0.2):
            with suppress(grpc.RpcError):
                channel.call(_PUT, rpc.PutResponse)

    with closing(MemberChannel(member)) as channel, ThreadPoolExecutor() as threads:
        for _ in range(4):
            threads.submit(write)
        try:
            yield
        finally:
            is_done.set()


@contextmanager
def _timed(step: str) -> Iterator[None]:
    started_at = time.monotonic()
    yield
    print(f"{step}: {time.monotonic() - started_at:.1f} s")


def _join_and_fail_over(
    command: Sequence[str], directory: Path, fsync_ms: int, round_trip_ms: int
) -> None:
    """Starts three members, adds a fourth under writes, and kills the leader."""
    command = (*slow_fsync_prefix(fsync_ms), *command)
    cluster = Cluster(command, directory, 4, (), Certificates.generate(directory / "certificates"))
    with ExitStack() as stack:
        for member in cluster.members:
            stack.callback(member.close)
            if round_trip_ms:
                stack.enter_context(delayed_peer_link(member, round_trip_ms / 1000))
        new = cluster.members.pop()
        new.initial_cluster_state = "existing"
        cluster.set_initial_cluster()
        with _timed("start"):
            cluster.launch()
            for member in cluster.members:
                _wait_for_put(member)
        leader = cluster.leader()
        via = next(each for each in cluster.members if each is not leader)
        stack.enter_context(_writing(via))
        add = rpc.MemberAddRequest(peerURLs=[new.peer_url], isLearner=True)
        id_ = _change_membership(via, add, new.peer_url, is_learner=True)
        for member in cluster.members:
            _wait_for_put(member)  # etcd's new member exits unless its peers list it already
        with _timed("join"):
            new.launch()
            promote = rpc.MemberPromoteRequest(ID=id_)
            _change_membership(via, promote, new.peer_url, is_learner=False)
            _wait_for_put(new)
        cluster.members.append(new)
        cluster.leader().kill()
        with _timed("failover"):
            _wait_for_put(cluster.leader(_STEP_TIMEOUT_S))


@pytest.mark.soak
def test_join_and_failover_with_tls_over_slow_links(tmp_path: Path) -> None:
    _join_and_fail_over(rusd_command(), tmp_path, fsync_ms=0, round_trip_ms=600)


@pytest.mark.soak
def test_second_voter_joins_on_slow_disks(tmp_path: Path) -> None:
    """The leader's quorum needs the new member, which is silent while it opens its snapshot."""
    with closing(Cluster((*slow_fsync_prefix(300), *rusd_command()), tmp_path, 2)) as cluster:
        first, second = cluster.members
        first.initial_cluster = ""
        second.initial_cluster_state = "existing"
        first.start(_STEP_TIMEOUT_S)
        assert _succeeds(first, rpc.MemberAddRequest(peerURLs=[second.peer_url]))
        second.launch()
        _wait_for_put(second)


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("fsync_ms", "round_trip_ms"), _SWEEP)
def test_join_and_failover_on_slow_hardware(
    tmp_path: Path, etcd37_command: Sequence[str], fsync_ms: int, round_trip_ms: int
) -> None:
    print("etcd")
    try:
        _join_and_fail_over(etcd37_command, tmp_path / "etcd", fsync_ms, round_trip_ms)
    except (TimeoutError, grpc.RpcError) as error:
        print(error)
    print("rusd")
    _join_and_fail_over(rusd_command(), tmp_path / "rusd", fsync_ms, round_trip_ms)
