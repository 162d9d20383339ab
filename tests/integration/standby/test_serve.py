"""A standby serves reads and watches, and forwards writes with the caller's permissions."""

from contextlib import ExitStack, closing
from functools import partial

import grpc
import pytest

from rusd.client import Client
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.runtime.replicated_rules import FENCE_PREFIX
from tests.support.cluster.calls import CONVERGENCE_TIMEOUT_S, REQUEST_TIMEOUT_S
from tests.support.members import Cluster, Member, rusd_command, wait_for
from tests.support.proxy import FaultProxy
from tests.support.standby.harness import (
    FORWARD,
    Lab,
    assert_same_history,
    call,
    enable_auth,
    grant,
    is_accepted,
    keys_at,
    lease_ttls,
    put,
    refusal,
    renew,
    revision_of,
    set_alarm,
    wait_status,
)

pytestmark = pytest.mark.quick


def test_standby_is_read_only_and_its_reads_are_linearizable(lab: Lab, etcd: Member) -> None:
    lease = grant(etcd)
    standby = lab.standby(etcd, "--auto-compaction-mode=revision", "--auto-compaction-retention=1")
    with (
        Client(standby.client_url, timeout=REQUEST_TIMEOUT_S) as client,
        client.watch("k") as watch,
    ):
        for number in range(20):
            revision = put(etcd, "k", str(number))
            assert call(standby, rpc.RangeRequest(key=b"k")).kvs[0].mod_revision == revision
            assert next(watch).value == b"%d" % number
    for request in (
        rpc.PutRequest(key=b"k"),
        rpc.DeleteRangeRequest(key=b"k"),
        rpc.TxnRequest(success=[{"request_put": {"key": b"k"}}]),
        rpc.CompactionRequest(revision=2),
        rpc.LeaseGrantRequest(TTL=60),
        rpc.LeaseRevokeRequest(ID=lease),
    ):
        assert "read-only standby" in refusal(standby, request)
    with pytest.raises(grpc.RpcError, match="read-only standby"):
        renew(standby, lease)
    assert "on its source" in refusal(standby, rpc.AuthRoleAddRequest(name="role"))
    assert lease_ttls(standby) == {lease: 600}
    assert revision_of(etcd) == revision_of(standby) == revision
    assert keys_at(standby, 2)


def test_forwarded_writes_and_lease_calls_reach_the_source(lab: Lab, source: Member) -> None:
    standby = lab.standby(source, FORWARD)
    lease = grant(standby, 300)
    response = call(standby, rpc.PutRequest(key=b"k", value=b"1", lease=lease))
    assert response.header.member_id == call(standby, rpc.StatusRequest()).header.member_id
    assert keys_at(source)[0].mod_revision == response.header.revision
    assert call(standby, rpc.PutRequest(key=b"k", prev_kv=True, lease=lease)).prev_kv.value == b"1"
    assert (renew(standby, lease), renew(standby, lease + 1)) == (300, 0)
    assert call(standby, rpc.LeaseTimeToLiveRequest(ID=lease, keys=True)).keys == [b"k"]
    assert "lease not found" in refusal(standby, rpc.PutRequest(key=b"k", lease=lease + 1))
    with Client(standby.client_url, timeout=REQUEST_TIMEOUT_S) as client, client.lock("l") as lock:
        assert call(source, rpc.RangeRequest(key=lock.key)).count == 1
    call(standby, rpc.LeaseRevokeRequest(ID=lease))
    call(standby, rpc.CompactionRequest(revision=3))
    assert not keys_at(source)
    assert "compacted" in refusal(source, rpc.RangeRequest(key=b"k", revision=2))


def _refusal_when_available(member: Member, request: rpc.PutRequest, user: str) -> str:
    """Returns the error of a write, after the standby has copied the source's changed users."""
    errors: list[str] = []

    def is_final() -> bool:
        errors.append(refusal(member, request, user))
        return not errors[-1].startswith("rusd: ") and "auth store is old" not in errors[-1]

    wait_for(is_final, CONVERGENCE_TIMEOUT_S, "a final error")
    return errors[-1]


@pytest.mark.medium
def test_forwarding_enforces_the_callers_current_permissions(lab: Lab, source: Member) -> None:
    standby = lab.standby(source, FORWARD, *lab.root_credentials())
    secret = grant(standby)
    put(standby, "secret", lease=secret)
    enable_auth(source)
    write = rpc.PutRequest(key=b"app/1")
    assert "user name is empty" in _refusal_when_available(standby, write, "")
    put(standby, "app/1", user="app")
    for request in (
        rpc.PutRequest(key=b"other"),
        rpc.PutRequest(key=b"app/2", lease=secret),
        rpc.TxnRequest(success=[{"request_delete_range": {"key": b"secret"}}]),
        rpc.LeaseRevokeRequest(ID=secret),
        rpc.LeaseTimeToLiveRequest(ID=secret, keys=True),
        rpc.CompactionRequest(revision=2),
        rpc.RangeRequest(key=b"secret"),
        pb.PromoteRequest(force=True),
        pb.FollowRequest(remote={"endpoints": [source.client_url]}),
    ):
        assert "permission denied" in refusal(standby, request, "app"), request
    # No delay lets the standby notice the change by polling.
    call(source, rpc.AuthUserRevokeRoleRequest(name="app", role="app"), "root")
    assert "permission denied" in _refusal_when_available(standby, write, "app")
    assert [kv.version for kv in keys_at(source, user="root")] == [1, 1]

    call(source, rpc.AuthUserChangePasswordRequest(name="app", password="new"), "root")
    accepts_new_password = partial(is_accepted, standby, rpc.StatusRequest(), "app", "new")
    wait_for(accepts_new_password, CONVERGENCE_TIMEOUT_S, "the new password")


@pytest.mark.soak
def test_source_fenced_by_another_standby_is_not_trusted(lab: Lab, etcd: Member) -> None:
    lease = grant(etcd)
    standby = lab.standby(etcd, FORWARD)
    set_alarm(etcd, FENCE_PREFIX | 1)
    # etcd itself would serve the read and the renewal.
    assert "timed out" in refusal(standby, rpc.RangeRequest(key=b"k"))
    with pytest.raises(grpc.RpcError, match="timed out"):
        renew(standby, lease)
    assert "was not applied" in refusal(standby, rpc.PutRequest(key=b"k"))
    assert "another standby" in wait_status(standby, lambda status: status.problem).problem


def _is_ready(member: Member) -> bool:
    try:
        return bool(member.get("/readyz"))
    except OSError:
        return False


@pytest.mark.soak
def test_leader_without_a_route_to_the_source_steps_down_and_is_not_ready(
    lab: Lab, etcd: Member
) -> None:
    with ExitStack() as stack:
        standby = stack.enter_context(closing(Cluster(rusd_command(), lab.directory / "standby")))
        links = {}
        for member in standby.members:
            links[member] = stack.enter_context(closing(FaultProxy("127.0.0.1", etcd.port)))
            member.flags = [f"--standby-of=http://{links[member].endpoint}"]
        cut_off = standby.start().leader()
        links[cut_off].kill()
        assert_same_history(etcd, cut_off, since=put(etcd, "k"))
        wait_for(lambda: not _is_ready(cut_off), CONVERGENCE_TIMEOUT_S, "/readyz to fail")
        assert _is_ready(standby.leader())
        links[cut_off].restore()
        wait_for(lambda: _is_ready(cut_off), CONVERGENCE_TIMEOUT_S, "/readyz to pass")
