"""A member without the standby extension honours a fence, and never serves a standby role."""

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.runtime.replicated_rules import FENCE_PREFIX
from tests.support.cluster.calls import CONVERGENCE_TIMEOUT_S
from tests.support.members import Member, rusd_command, wait_for
from tests.support.standby.harness import (
    Lab,
    call,
    grant,
    metric,
    promote,
    put,
    refusal,
    renew,
    set_alarm,
    wait_status,
)

_OFF = "--extensions=none"


def _restart(member: Member, *flags: str) -> None:
    member.stop()
    member.flags = flags
    member.launch()


def _assert_exits_with_remedy(member: Member) -> None:
    wait_for(lambda: not member.is_running, CONVERGENCE_TIMEOUT_S, "the member's exit")
    member.stop()
    assert "dd standby to" in member.log


def test_fence_stops_writes_reads_and_renewals(lab: Lab) -> None:
    member = lab.member(rusd_command(), _OFF).start()
    lease = grant(member)
    set_alarm(member, FENCE_PREFIX)
    for request in (
        rpc.PutRequest(key=b"k"),
        rpc.RangeRequest(key=b"k"),
        rpc.AuthRoleAddRequest(name="r"),
    ):
        assert refusal(member, request) == "etcdserver: corrupt cluster"
    with pytest.raises(grpc.RpcError, match="corrupt cluster"):
        renew(member, lease)
    assert metric(member, "rusd_is_fenced") == 1
    set_alarm(member, FENCE_PREFIX, is_raised=False)
    assert renew(member, lease)
    assert put(member, "k") == 2


def test_source_without_the_extension_is_not_taken_for_etcd(lab: Lab) -> None:
    source = lab.member(rusd_command(), _OFF).start()
    standby = lab.member(rusd_command(), f"--standby-of={source.client_url}")
    standby.launch()
    _assert_exits_with_remedy(standby)


def test_member_stops_when_its_cluster_becomes_a_standby(lab: Lab) -> None:
    first, _, plain = lab.cluster(rusd_command()).members
    _restart(plain, _OFF)
    plain.wait_ready()
    put(plain, "before")
    standby = lab.standby(first)
    (warning,) = promote(standby).warnings
    assert f"{plain.name} will exit" in warning
    _assert_exits_with_remedy(plain)
    put(standby, "after")
    plain.flags = ()
    plain.start()
    assert call(plain, rpc.RangeRequest(key=b"after")).kvs


@pytest.mark.soak
def test_extension_is_required_while_etcd_can_renew_a_lease(lab: Lab, etcd: Member) -> None:
    lease = grant(etcd)
    standby = lab.standby(etcd)
    for _ in ("a standby", "promoted"):
        _restart(standby, _OFF)
        _assert_exits_with_remedy(standby)
        standby.flags = ()
        standby.start()
        call(standby, pb.PromoteRequest(allow_source_clients=True))
    call(standby, rpc.LeaseRevokeRequest(ID=lease))
    wait_status(standby, lambda status: not status.state.inherited_leases_index)
    _restart(standby, _OFF)
    assert put(standby.wait_ready(), "k")
