"""`rusd --join --read-replica` adds a learner that serves the whole API and is never promoted."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rusd.client import AuthError, Client, RejectedError
from rusd.client.standby_methods import MEMBERS_METHOD
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.lock_pb2 import LockRequest
from tests.support.cluster.calls import (
    CONVERGENCE_TIMEOUT_S,
    REQUEST_TIMEOUT_S,
    call_member,
    status,
)
from tests.support.cluster.guards import rusd
from tests.support.members import Member, running_member, rusd_command


@pytest.fixture
def voter(tmp_path: Path) -> Iterator[Member]:
    with running_member(rusd_command(), tmp_path / "voter", flags=("--bcrypt-cost=4",)) as member:
        yield member


@pytest.fixture
def replica(voter: Member, tmp_path: Path) -> Iterator[Member]:
    flags = (f"--join={voter.client_url}", "--read-replica", "--bcrypt-cost=4")
    with closing(Member(rusd_command(), tmp_path / "replica", flags, name="replica")) as member:
        member.start()
        yield member


def connect(member: Member, user: str = "") -> Client:
    return Client(member.client_url, user=user, password=user, timeout=REQUEST_TIMEOUT_S)


def own_row(member: Member) -> rpc.Member:
    """Returns a member's entry in the current member list."""
    request = rpc.MemberListRequest(linearizable=True)
    listed = call_member(member, request, rpc.MemberListResponse)
    return next(each for each in listed.members if listed.header.member_id == each.ID)


def test_read_replica_serves_the_whole_client_api(voter: Member, replica: Member) -> None:
    assert status(replica).isLearner
    assert replica.get("/readyz") == b"ok\n"
    assert b"\nrusd_is_read_replica 1" in replica.get("/metrics")
    assert b"\nrusd_is_read_replica 0" in voter.get("/metrics")
    endpoint = f"--endpoints={replica.endpoint}"
    assert "Note: read replicas: replica (" in rusd("doctor", endpoint).stdout
    assert "IS READ REPLICA" in rusd("ctl", endpoint, "member", "list", "-w", "table").stdout
    with connect(voter) as direct, connect(replica) as client:
        with client.watch("k") as watch:
            direct.put("k", "1")
            found = client.get("k")
            assert found is not None
            assert found.value == b"1"
            client.put("k", "2")
            assert [next(watch).value, next(watch).value] == [b"1", b"2"]
        with client.lock("lock") as lock:
            assert direct.get(lock.key) is not None
        with replica.channel() as channel:
            server_lock = channel.unary_unary("/v3lockpb.Lock/Lock")
            lease = call_member(replica, rpc.LeaseGrantRequest(TTL=600), rpc.LeaseGrantResponse).ID
            request = LockRequest(name=b"lock", lease=lease)
            assert server_lock(request.SerializeToString(), timeout=REQUEST_TIMEOUT_S)
            renew = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
            requests = [rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString()]
            response = next(renew(iter(requests), timeout=REQUEST_TIMEOUT_S))
            assert rpc.LeaseKeepAliveResponse.FromString(response).TTL == 600
        for user in ("root", "guest"):
            client.auth.add_user(user, user)
        client.auth.grant_role("root", "root")
        client.auth.enable()
    with connect(replica, "root") as root, connect(replica, "guest") as guest:
        root.put("k", "3")
        with pytest.raises(AuthError):
            guest.get("k")


@pytest.mark.soak
def test_read_replica_keeps_its_role_until_a_new_cluster_is_forced(
    voter: Member, replica: Member
) -> None:
    call_member(voter, rpc.PutRequest(key=b"k"), rpc.PutResponse)
    first_id = own_row(replica).ID
    with connect(replica) as client, pytest.raises(RejectedError, match="cannot be promoted"):
        client.cluster.promote_member(first_id)

    replica.kill()
    shutil.rmtree(replica.data_dir)
    replica.flags = (f"--join={voter.client_url}",)
    replica.start()
    row = own_row(replica)
    assert first_id != row.ID
    assert row.isReadReplica
    with replica.channel() as channel:
        members = MEMBERS_METHOD.path
        assert b"Add --read-replica" in channel.unary_unary(members)(b"", REQUEST_TIMEOUT_S)

    voter.kill()
    replica.stop()
    voter.flags = (f"--join={replica.client_url}", "--read-replica")
    voter.launch()
    assert voter.wait_exit(CONVERGENCE_TIMEOUT_S) == 1
    assert "a member's role cannot change" in voter.log

    replica.flags = ("--force-new-cluster",)
    replica.start()
    row = own_row(replica)
    assert (row.isLearner, row.isReadReplica) == (False, False)
    assert call_member(replica, rpc.RangeRequest(key=b"k"), rpc.RangeResponse).count == 1
