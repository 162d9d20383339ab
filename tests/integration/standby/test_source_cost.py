"""Whatever state a standby is in, it costs its source about one watcher and one paced reader."""

import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from tests.support.cluster.calls import CONVERGENCE_TIMEOUT_S
from tests.support.members import Member, wait_for
from tests.support.standby.harness import (
    ALL_KEYS,
    FORWARD,
    Lab,
    assert_same_history,
    call,
    enable_auth,
    fill,
    grant,
    is_accepted,
    metric,
    put,
    put_many,
    renew,
    wait_status,
)

_SENT_BYTES = "etcd_network_client_grpc_sent_bytes_total"
_WATCH_RESPONSES = 'grpc_server_msg_sent_total{grpc_method="Watch"'


@pytest.mark.soak_except("lease")
@pytest.mark.parametrize("cause", ["delete", "lease", "backlog"])
def test_large_revision_is_sent_once_and_without_fragments(
    lab: Lab, etcd: Member, cause: str
) -> None:
    lease = grant(etcd)
    put_many(etcd, [f"{n:04}".ljust(2000, "k") for n in range(1500)], lease)
    put(etcd, "small", lease=lease)
    standby = lab.standby(etcd)
    assert_same_history(etcd, standby, since=put(etcd, "small", lease=lease))
    if cause == "backlog":
        standby.kill()
    before = metric(etcd, _WATCH_RESPONSES)
    request = (
        rpc.LeaseRevokeRequest(ID=lease) if cause == "lease" else rpc.DeleteRangeRequest(**ALL_KEYS)
    )
    last = call(etcd, request).header.revision
    if cause == "backlog":
        standby.start()
        before += 1  # the new watch's confirmation
    assert_same_history(etcd, standby, since=last)
    assert metric(etcd, _WATCH_RESPONSES) == before + 1

    standby.stop()
    before = metric(etcd, _SENT_BYTES)
    assert_same_history(etcd, standby.start(), since=put(etcd, "next"))
    assert metric(etcd, _SENT_BYTES) - before < 1 << 20


@pytest.mark.soak
def test_backlog_larger_than_a_watch_response_is_copied_by_seeding(lab: Lab, etcd: Member) -> None:
    standby = lab.standby(etcd)
    standby.kill()
    last = [put(etcd, "k", "x" * (1 << 20)) for _ in range(130)][-1]
    standby.launch()
    wait_status(standby, lambda x: x.header.revision == last and x.state.phase == pb.FOLLOWING)
    assert standby.log.count("copying a new snapshot") == 1
    assert_same_history(etcd, standby, since=put(etcd, "next"))


def test_verification_does_not_make_etcd_hash_its_database(lab: Lab, etcd: Member) -> None:
    fill(etcd, 5)
    put_many(etcd, [f"k{n}" for n in range(1000)])
    last = put(etcd, "last")
    standby = lab.standby(etcd)
    wait_status(standby, lambda status: status.state.verification.revision == last)
    call(standby, pb.PromoteRequest(dry_run=True))
    assert not metric(etcd, 'grpc_server_started_total{grpc_method="Hash')


def _calls(etcd: Member, method: str) -> float:
    return metric(etcd, f'grpc_server_started_total{{grpc_method="{method}"')


def test_full_standby_requests_no_events_and_still_renews_leases(lab: Lab, etcd: Member) -> None:
    lease = grant(etcd)
    standby = lab.standby(etcd, FORWARD)
    assert_same_history(etcd, standby, since=put(etcd, "first"))
    call(standby, rpc.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"))
    last = put(etcd, "second")
    wait_status(standby, lambda status: "NOSPACE" in status.problem)
    watches = _calls(etcd, "Watch")
    polls = _calls(etcd, "AuthStatus")
    assert renew(standby, lease) == 600
    wait_for(lambda: _calls(etcd, "AuthStatus") > polls + 1, CONVERGENCE_TIMEOUT_S, "two polls")
    assert _calls(etcd, "Watch") == watches
    call(standby, rpc.AlarmRequest(action="DEACTIVATE", memberID=1, alarm="NOSPACE"))
    assert_same_history(etcd, standby, since=last)


def test_rejected_login_is_not_repeated_for_each_call(lab: Lab, etcd: Member) -> None:
    enable_auth(etcd)
    standby = lab.standby(etcd, *lab.root_credentials())
    call(etcd, rpc.AuthUserChangePasswordRequest(name="root", password="new"), "root")
    wait_status(standby, lambda status: "authentication failed" in status.problem, "root")
    before = _calls(etcd, "Authenticate")
    for _ in range(30):
        assert not is_accepted(standby, pb.PromoteRequest(dry_run=True), "root")
    assert _calls(etcd, "Authenticate") - before < 15
    assert is_accepted(standby, rpc.RangeRequest(key=b"app/1", serializable=True), "app")
