"""Each kind of incident leaves its cause in the logs of real members, at the default log level.

On an overloaded machine the leader can change at any time, so the tests wait for the lines that
must appear, and do not forbid others. `test_faults.py` checks the line about a snapshot, and
`tests/unit/node/test_outage_monitor.py` checks on virtual time that the logs stay short.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.testing.links import PeerLinks
from tests.support.certificates import Certificates
from tests.support.cluster.calls import call_any_member, call_member
from tests.support.cluster.child import HelperProcessError
from tests.support.cluster.guards import member_id
from tests.support.cluster.machines import Machines
from tests.support.members import (
    Cluster,
    Member,
    running_cluster,
    running_member,
    rusd_command,
    wait_for,
)
from tests.support.methods import WATCH_METHOD
from tests.support.wall_clock import WallClock

_TIMEOUT_S: Final = 60.0
_PUT: Final = rpc.PutRequest(key=b"k", value=b"a secret")


class LogReader:
    """Searches what members have logged since this object was created."""

    def __init__(self, *members: Member) -> None:
        self._starts = {member: len(member.log) for member in members}

    def has(self, pattern: str, *members: Member) -> bool:
        return any(re.search(pattern, each.log[self._starts[each] :]) for each in members)

    def expect(self, pattern: str, *members: Member) -> None:
        """Waits until one of `members` has logged a match of the regular expression."""
        try:
            wait_for(lambda: self.has(pattern, *members), _TIMEOUT_S, pattern)
        except TimeoutError as error:
            error.add_note("".join(each.log[self._starts[each] :] for each in members))
            raise


def _leader_first(cluster: Cluster) -> list[Member]:
    leader = cluster.leader()
    return sorted(cluster.members, key=lambda member: member is not leader)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running_cluster(rusd_command(), tmp_path) as started:
        yield started


@pytest.fixture
def proxied(tmp_path: Path) -> Iterator[tuple[Cluster, PeerLinks]]:
    # Once a blocked connection has timed out, nothing arrives in either direction.
    cluster = Cluster(rusd_command(), tmp_path, flags=("--raft-read-timeout=5m",))
    with closing(PeerLinks(cluster.members)) as links, closing(cluster):
        yield cluster.start(), links


def test_frozen_leader_logs_that_it_neither_ran_nor_waited_for_a_cpu(cluster: Cluster) -> None:
    logs = LogReader(*cluster.members)
    leader, *others = _leader_first(cluster)
    leader.pause()
    logs.expect(rf"gave up on the leader {leader.name} of term \d+: no heartbeat for", *others)
    logs.expect(r"granted the vote for m\d at term \d+: its log .* is not behind ours", *others)
    logs.expect(r"won the election for term \d+: granted by m\d, m\d", *others)
    logs.expect(f'nothing was received for 5s","peer-name":"{leader.name}"', *others)
    leader.resume()
    logs.expect(r"event loop was [\d.]+s late: it neither ran nor waited for a CPU", leader)
    logs.expect(r"stepped down as the leader of term \d+", leader)


@contextmanager
def _starved(member: Member) -> Iterator[None]:
    """Gives a member's event loop the lowest priority, on a CPU that other processes saturate."""
    allowed = os.sched_getaffinity(0)
    cpu = {max(allowed)}
    with ExitStack() as stack:
        for _ in range(3):
            rival = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
            stack.callback(rival.kill)
            os.sched_setaffinity(rival.pid, cpu)
        stack.callback(os.sched_setaffinity, member.pid, allowed)
        stack.callback(os.sched_setscheduler, member.pid, os.SCHED_OTHER, os.sched_param(0))
        os.sched_setaffinity(member.pid, cpu)
        os.sched_setscheduler(member.pid, os.SCHED_IDLE, os.sched_param(0))
        yield


@pytest.mark.soak
@pytest.mark.skipif(
    os.geteuid() != 0 or not Path("/proc/thread-self/schedstat").exists(),
    reason="needs Linux's scheduler statistics, and root to restore a priority",
)
def test_starved_leader_logs_that_it_waited_for_a_cpu(tmp_path: Path) -> None:
    # Linux divides CPU time between sessions first, and a forked member would have its own.
    with running_cluster((sys.executable, *rusd_command()), tmp_path) as cluster:
        logs = LogReader(*cluster.members)
        leader, *others = _leader_first(cluster)
        cause = r"event loop was [\d.]+s late: it was runnable but waited for a CPU"
        symptom = f"receiving nothing from {leader.name}"
        with _starved(leader):
            wait_for(
                lambda: logs.has(cause, leader) or logs.has(symptom, *others), _TIMEOUT_S, "a delay"
            )
        logs.expect(cause, leader)


def test_one_way_partition_is_logged_with_its_direction(proxied: tuple[Cluster, PeerLinks]) -> None:
    cluster, links = proxied
    logs = LogReader(*cluster.members)
    mute, *others = _leader_first(cluster)
    cause = r"receiving from m\d, but it does not respond to probes"
    links.cut([mute], others)
    for other in others:
        logs.expect(f"receiving nothing from {mute.name}", other)
    logs.expect(cause, mute)


def test_flapping_link_is_logged_at_both_ends(proxied: tuple[Cluster, PeerLinks]) -> None:
    cluster, links = proxied
    one, other, _ = _leader_first(cluster)
    for _ in range(2):
        logs = LogReader(one, other)
        links.cut([one], [other])
        links.cut([other], [one])
        logs.expect(f"receiving nothing from {other.name}", one)
        logs.expect(f"receiving nothing from {one.name}", other)
        links.heal()
        logs.expect(f"{other.name} responds normally again", one)
        logs.expect(f"{one.name} responds normally again", other)


def test_lost_quorum_is_logged_with_the_missing_voters_and_its_end(cluster: Cluster) -> None:
    logs = LogReader(*cluster.members)
    survivor, *lost = _leader_first(cluster)
    for member in lost:
        member.kill()
    names = ", ".join(member.name for member in lost)
    logs.expect(f"no leader.*1 of 3 voters are reachable.*unreachable: {names}", survivor)
    logs.expect(f"failed to win the pre-vote.*no response from {names}", survivor)
    cluster.start()
    logs.expect("this member has a leader again", survivor)


def test_candidate_with_an_outdated_log_is_logged_by_the_voter(cluster: Cluster) -> None:
    outdated, voter, third = cluster.members
    outdated.kill()
    call_any_member(cluster, _PUT, rpc.PutResponse, _TIMEOUT_S)
    third.kill()
    voter.kill()
    # The voter waits so long before its own campaign that the outdated member asks first.
    voter.flags = ("--heartbeat-interval=5000", "--election-timeout=50000")
    logs = LogReader(voter)
    outdated.launch()
    voter.launch()
    log_end = r"\(term \d+, index \d+\)"
    logs.expect(f"rejected the pre-vote for m1 .* log {log_end} is behind ours {log_end}", voter)


@pytest.mark.soak
def test_stalled_disk_is_logged_on_a_follower_and_on_the_leader(tmp_path: Path) -> None:
    try:
        machines = Machines(rusd_command(), tmp_path, seed=0, disks=True)
    except HelperProcessError as error:
        pytest.skip(str(error))
    with closing(machines):
        cluster = machines.cluster.start()
        for position in (-1, 0):
            logs = LogReader(*cluster.members)
            member = _leader_first(cluster)[position]
            machines.disks[member].slow_syncs(4)
            call_any_member(cluster, _PUT, rpc.PutResponse, _TIMEOUT_S)
            logs.expect('WAL writes are stalled.*"is-leader":(true|false)', member)
            if logs.has('"is-leader":true', member):
                logs.expect(f"because {member.name} has a stalled disk|stepped down", member)
            machines.disks[member].slow_syncs(0)
            logs.expect("writes are no longer stalled", member)
        assert "a secret" not in cluster.log


def test_wrong_peer_certificate_is_logged_with_the_members_name(tmp_path: Path) -> None:
    certificates = Certificates.generate(tmp_path / "certificates")
    with running_cluster(rusd_command(), tmp_path, certificates=certificates) as cluster:
        wrong, other, _ = cluster.members
        wrong.kill()
        wrong.certificates = own = certificates.copy_to(tmp_path / "wrong")
        for suffix in ("crt", "key"):
            shutil.copy(own[f"wrong.{suffix}"], own[f"peer.{suffix}"])
        logs = LogReader(wrong, other)
        wrong.launch()
        logs.expect('failed to verify certificate.*CA is not trusted.*"peer-name":"m1"', other)
        logs.expect("remote error: tls: unknown ca", wrong)


def test_expired_lease_is_logged_with_its_ttl_and_key_count(tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path) as member:
        logs = LogReader(member)
        put = rpc.PutRequest(key=b"k", value=_PUT.value)

        def attach_key() -> bool:
            put.lease += 1  # on a stalled machine, a lease can expire before its key is attached
            call_member(member, rpc.LeaseGrantRequest(ID=put.lease, TTL=2), rpc.LeaseGrantResponse)
            call_member(member, put, rpc.PutResponse)
            return True

        wait_for(attach_key, _TIMEOUT_S, "a key with a lease", retry_on=(grpc.RpcError,))
        logs.expect(f'lease {put.lease:016x} expired.*"ttl":"2s","keys":1', member)
        assert "a secret" not in member.log


def test_watcher_behind_a_compaction_is_logged_with_its_revisions(tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path) as member, member.channel() as channel:
        logs = LogReader(member)
        create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k"))
        watch = WATCH_METHOD.bind(channel)(iter([create]), timeout=4 * _TIMEOUT_S)
        assert next(watch).created
        put = rpc.PutRequest(key=b"k", value=bytes(1 << 20))
        for _ in range(60):  # more than the buffers on the way, and the cache of recent events
            revision = call_member(member, put, rpc.PutResponse, _TIMEOUT_S).header.revision
        compaction = rpc.CompactionRequest(revision=revision, physical=True)
        call_member(member, compaction, rpc.CompactionResponse, _TIMEOUT_S)
        assert next(each for each in watch if each.canceled).compact_revision == revision
        logs.expect(
            r'canceled a watcher: it fell behind.*"remote-addr":"127.*"key":"k",'
            rf'"next-revision":\d+,"compact-revision":{revision}',
            member,
        )


@pytest.mark.soak
def test_wrong_clock_and_peer_url_are_logged_without_running_doctor(tmp_path: Path) -> None:
    clock = WallClock(tmp_path / "clock")
    with closing(Cluster(rusd_command(), tmp_path)) as cluster:
        first, second, _ = cluster.members
        first.environment = clock.environment
        logs = LogReader(*cluster.start().members)
        clock.set_error(600)
        typo = rpc.MemberUpdateRequest(ID=member_id(second), peerURLs=["http://127.0.0.1:1"])
        call_any_member(cluster, typo, rpc.MemberUpdateResponse, _TIMEOUT_S)
        logs.expect('"warn".*m1: its clock differs', *cluster.members)
        logs.expect('"warn".*is registered with http://127.0.0.1:1:', second)
