"""The return to etcd by snapshot loses nothing, and never has two writable sides."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.replicated_rules import FENCE_PREFIX
from tests.support.cluster.calls import CONVERGENCE_TIMEOUT_S
from tests.support.cluster.guards import rusd
from tests.support.members import Member, rusd_command, wait_for
from tests.support.standby.harness import (
    Lab,
    assert_same_history,
    call,
    corrupt_alarms,
    enable_auth,
    grant,
    keys_at,
    lease_ttls,
    put,
    refusal,
    renew,
    restore,
    revision_of,
    set_alarm,
    write_sample,
)


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with ExitStack() as stack:
        yield Lab(tmp_path, stack)


@pytest.fixture
def etcd(lab: Lab, etcd37_command: tuple[str, ...]) -> Member:
    """An etcd 3.7 that has not been started."""
    return lab.member(etcd37_command)


def _copy(source: Member, etcd: Member, *flags: str) -> str:
    """Starts `etcd` from a snapshot of `source`. Returns the messages of `snapshot save`."""
    path = source.directory / "to-etcd.db"
    saved = rusd("snapshot", "save", str(path), f"--endpoints={source.endpoint}", *flags)
    assert not saved.returncode, saved
    restore(etcd, path).launch()
    etcd.wait_ready(healthy=False)
    return saved.stderr


def test_snapshot_of_a_follower_has_every_acknowledged_write(lab: Lab, etcd: Member) -> None:
    cluster = lab.cluster(rusd_command())
    leader = cluster.leader()
    follower = next(each for each in cluster.members if each is not leader)
    write_sample(leader)
    revisions: list[int] = []

    def write() -> None:
        while True:
            revisions.append(put(leader, "counter"))

    with ThreadPoolExecutor(1) as threads:
        writer = threads.submit(write)
        try:
            messages = _copy(follower, etcd, "--fence")
            assert "corrupt cluster" in str(writer.exception(CONVERGENCE_TIMEOUT_S))
            assert_same_history(leader, etcd)
        finally:
            cluster.close()
    assert f"at revision {revisions[-1]}." in messages
    assert corrupt_alarms(etcd) == [FENCE_PREFIX]
    assert "corrupt cluster" in refusal(etcd, rpc.PutRequest(key=b"k"))
    set_alarm(etcd, FENCE_PREFIX, is_raised=False)
    assert put(etcd, "k") == revisions[-1] + 1
    assert sorted(lease_ttls(etcd).values()) == [700, 800]


@pytest.mark.soak_except("none")
@pytest.mark.parametrize("extensions", ["all", "none"])
def test_fence_stops_every_change_after_a_restart_until_it_is_disarmed(
    lab: Lab, etcd: Member, extensions: str
) -> None:
    source = lab.member(rusd_command(), f"--extensions={extensions}").start()
    lease = grant(source)
    put(source, "app/lock", lease=lease)
    enable_auth(source)
    _copy(source, etcd, "--fence", "--user=root:root")
    source.kill()
    source.launch()
    source.wait_ready(healthy=False)
    requests = (
        rpc.PutRequest(key=b"k"),
        rpc.RangeRequest(key=b"k"),
        rpc.LeaseGrantRequest(TTL=60),
        rpc.LeaseRevokeRequest(ID=lease),
        rpc.AuthUserDeleteRequest(name="app"),
    )
    with ThreadPoolExecutor(len(requests)) as threads:
        errors = threads.map(partial(refusal, source, user="root"), requests)
        with pytest.raises(grpc.RpcError):
            renew(source, lease, "root")
        assert set(errors) == {"etcdserver: corrupt cluster"}
    assert revision_of(source, "root") == revision_of(etcd, "root")

    # The operator disarms one side: etcd to finish, or rusd to give up.
    for member in (etcd, source):
        rusd("ctl", "alarm", "disarm", "--user=root:root", f"--endpoints={member.endpoint}")
        assert [kv.lease for kv in keys_at(member, user="root")] == [lease]
        put(member, "app/k", user="app")
        assert "permission denied" in refusal(member, rpc.PutRequest(key=b"other"), "app")
        member.kill()


def test_checkpointed_lease_is_renewed_for_its_granted_ttl_on_etcd(lab: Lab, etcd: Member) -> None:
    source = lab.member(rusd_command()).start()
    query = rpc.LeaseTimeToLiveRequest(ID=grant(source, 600))
    wait_for(lambda: call(source, query).TTL < 595, CONVERGENCE_TIMEOUT_S, "the TTL to fall")
    source.stop()  # checkpoints the remaining TTL
    _copy(source.start(), etcd)
    assert not corrupt_alarms(source)
    wait_for(
        lambda: renew(etcd, query.ID) == 600 and call(etcd, query).TTL >= 599,
        CONVERGENCE_TIMEOUT_S,
        "a renewal for the whole TTL",
    )


def test_cluster_is_not_fenced_if_the_file_cannot_be_opened(lab: Lab) -> None:
    source = lab.member(rusd_command()).start()
    path = lab.directory / "missing" / "to-etcd.db"
    saved = rusd("snapshot", "save", path, "--fence", f"--endpoints={source.endpoint}")
    assert "No such file" in saved.stderr
    assert not corrupt_alarms(source)
