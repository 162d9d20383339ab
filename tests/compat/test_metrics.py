"""/metrics has etcd's metric names, types and labels, and its values track the requests."""

import fnmatch
import re
import urllib.request
from collections.abc import Callable, Sequence
from itertools import chain
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.compat.test_health import request_health
from tests.conftest import StartMember
from tests.support.compat.gateway import post
from tests.support.compat.scrape import TIMEOUT_S, Scrape, scrape_member, scrape_port
from tests.support.members import Member, free_ports, running_cluster, rusd_command, wait_for
from tests.support.methods import WATCH_METHOD

METRICS_DOC = Path(__file__).parents[2] / "docs/reference/metrics.md"
_TABLE_ROW = re.compile(r"^\| (`[^|]+`) \|", re.MULTILINE)


def documented_metrics(section: str) -> list[str]:
    """Returns the metric names, which may have wildcards, in a section of the metrics page."""
    text = METRICS_DOC.read_text().partition(f"## {section}\n")[2].partition("\n## ")[0]
    return [name for row in _TABLE_ROW.findall(text) for name in re.findall("`([^`]+)`", row)]


def raw_call(channel: grpc.Channel, path: str, request: Message) -> bytes:
    """Makes a unary call, and returns the serialized response."""
    response: bytes = channel.unary_unary(f"/etcdserverpb.{path}")(
        request.SerializeToString(), timeout=TIMEOUT_S
    )
    return response


def trigger_lazy_metrics(member: Member, channel: grpc.Channel) -> None:
    """Raises an alarm and causes failures, whose metrics etcd exports only after they occur."""
    alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=1, alarm=rpc.NOSPACE)
    raw_call(channel, "Maintenance/Alarm", alarm)
    with pytest.raises(grpc.RpcError):
        raw_call(channel, "Cluster/MemberPromote", rpc.MemberPromoteRequest(ID=1))
    member_list = raw_call(channel, "Cluster/MemberList", rpc.MemberListRequest())
    cluster = rpc.MemberListResponse.FromString(member_list).header.cluster_id
    headers = {
        "X-Etcd-Cluster-ID": f"{cluster:x}",
        "X-Server-Version": "3.5.0",
        "X-Min-Cluster-Version": "3.0.0",
    }
    request = urllib.request.Request(f"{member.peer_url}/raft", b"no message", headers)
    with pytest.raises(OSError):  # noqa: PT011 - etcd rejects the message, rusd the protocol
        urllib.request.urlopen(request, timeout=TIMEOUT_S)


def assert_matches_etcd_and_docs(etcd_scrapes: Sequence[Scrape], served: Scrape) -> None:
    """Asserts that rusd exports each etcd metric alike, or documents its omission."""
    names = {name for etcd in etcd_scrapes for name in etcd.types}
    omitted = {
        pattern: fnmatch.filter(names, pattern)
        for pattern in documented_metrics("etcd metrics that rusd omits")
    }
    assert not [pattern for pattern, found in omitted.items() if not found], "not an etcd metric"
    missing = names - served.types.keys()
    assert missing == {*chain(*omitted.values())}, "export it, or document why it is omitted"
    for etcd in etcd_scrapes:
        for name in etcd.types.keys() - missing:
            assert served.types[name] == etcd.types[name], name
            labels = etcd.label_sets(name)
            assert not labels or not served.label_sets(name) or served.label_sets(name) == labels, (
                name
            )
    rusd_only = {
        pattern: fnmatch.filter(served.types, pattern)
        for pattern in documented_metrics("Metrics specific to rusd")
    }
    assert not [pattern for pattern, found in rusd_only.items() if not found], "not exported"
    extra = {name for name in served.types if not name.startswith("etcd_network_")} - names
    assert extra == {*chain(*rusd_only.values())}, "exported but not documented"


@pytest.mark.timeout(900)  # the first run may have to build etcd
def test_metric_names_and_types_match_etcd(
    start_member: StartMember, etcd_command: Sequence[str], etcd37_command: Sequence[str]
) -> None:
    scrapes = []
    for command in (etcd_command, etcd37_command, rusd_command()):
        (port,) = free_ports(1)
        url = f"http://127.0.0.1:{port}"
        member = start_member(command, "--metrics", "extensive", "--listen-metrics-urls", url)
        with member.channel() as channel:
            raw_call(channel, "KV/Put", rpc.PutRequest(key=b"a"))
            raw_call(channel, "KV/Range", rpc.RangeRequest(key=b"a"))
            trigger_lazy_metrics(member, channel)
        assert post(member, "/v3/lease/keepalive", '{"ID":"7"}').status == 200
        assert request_health(port, "/readyz").status == 200
        scrapes.append(scrape_port(port))
        assert scrape_member(member).types.keys() == scrapes[-1].types.keys()
    *etcd_scrapes, served = scrapes
    assert_matches_etcd_and_docs(etcd_scrapes, served)
    # Bucket bounds must match too, because alerting rules may refer to them.
    for name in ("etcd_disk_wal_fsync_duration_seconds", "grpc_server_handling_seconds"):
        bounds = [
            {float(labels["le"]) for labels, _ in each.samples[f"{name}_bucket"]}
            for each in scrapes
        ]
        assert bounds[0] == bounds[1] == bounds[2], name
    # A stream through the JSON gateway counts as a gRPC call.
    keep_alive_labels = {
        "grpc_type": "bidi_stream",
        "grpc_service": "etcdserverpb.Lease",
        "grpc_method": "LeaseKeepAlive",
    }
    assert [
        each("grpc_server_handling_seconds_count", **keep_alive_labels) for each in scrapes
    ] == [1, 1, 1]
    ours, theirs = (
        {
            (labels["grpc_type"], labels["grpc_service"], labels["grpc_method"])
            for labels, _ in each.samples["grpc_server_started_total"]
        }
        for each in (served, etcd_scrapes[-1])
    )
    # grpc-go registers the health service's new method; see rusd/api/grpc_health.py.
    assert theirs - ours <= {("unary", "grpc.health.v1.Health", "List")}
    codes = {
        labels["grpc_code"] for labels, _ in etcd_scrapes[-1].samples["grpc_server_handled_total"]
    }
    assert codes == {
        labels["grpc_code"] for labels, _ in served.samples["grpc_server_handled_total"]
    }


def test_grpc_latency_histogram_is_off_by_default(start_member: StartMember) -> None:
    assert "grpc_server_handling_seconds" not in scrape_member(start_member(rusd_command())).types


def test_feature_gates_are_exported(start_member: StartMember) -> None:
    found = scrape_member(
        start_member(rusd_command(), "--feature-gates", "InitialCorruptCheck=true")
    )
    features = {
        labels["name"]: value for labels, value in found.samples["etcd_server_feature_enabled"]
    }
    off = {"CompactHashCheck": 0, "SetMemberLocalAddr": 0}
    assert features == {"InitialCorruptCheck": 1, **off}


@pytest.fixture
def member(start_member: StartMember) -> Member:
    return start_member(rusd_command(), "--quota-backend-bytes", "1000000000")


def increase_between(before: Scrape, after: Scrape) -> Callable[..., float]:
    """Returns a function that gives a metric's increase between two scrapes."""
    return lambda name, **labels: after(name, **labels) - before(name, **labels)


def test_kv_requests_are_counted(member: Member) -> None:
    before = scrape_member(member)
    with member.channel() as channel:
        for number in range(5):
            raw_call(channel, "KV/Put", rpc.PutRequest(key=b"k%d" % number, value=b"v" * 100_000))
        for _ in range(3):
            raw_call(channel, "KV/Range", rpc.RangeRequest(key=b"k1"))
        raw_call(channel, "KV/DeleteRange", rpc.DeleteRangeRequest(key=b"k4"))
        raw_call(
            channel,
            "KV/Txn",
            rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"t"))]),
        )
        with pytest.raises(grpc.RpcError):
            raw_call(channel, "KV/Put", rpc.PutRequest(key=b""))
        with pytest.raises(grpc.RpcError):
            raw_call(channel, "Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=5))
        after = scrape_member(member)
    increase = increase_between(before, after)
    put = {"grpc_service": "etcdserverpb.KV", "grpc_method": "Put", "grpc_type": "unary"}
    assert increase("etcd_server_client_requests_total", type="unary") == 12
    assert increase("etcd_mvcc_put_total") == 6
    assert increase("etcd_mvcc_range_total") == increase("etcd_debugging_mvcc_range_total") == 3
    assert increase("etcd_mvcc_delete_total") == 1
    assert increase("etcd_mvcc_txn_total") == 1
    assert after("etcd_debugging_mvcc_keys_total") == 5
    assert increase("etcd_debugging_mvcc_current_revision") == 7
    assert increase("grpc_server_started_total", **put) == 6
    assert increase("grpc_server_handled_total", grpc_code="OK", **put) == 5
    assert increase("grpc_server_handled_total", grpc_code="InvalidArgument", **put) == 1
    assert increase("grpc_server_handled_total", grpc_code="NotFound") == 1
    assert increase("grpc_server_msg_received_total", **put) == 6
    assert increase("grpc_server_msg_sent_total", **put) == 5
    assert increase("rusd_call_batches_total", **put) == 6
    assert increase("etcd_network_client_grpc_received_bytes_total") > 500_000
    assert increase("etcd_network_client_grpc_sent_bytes_total") > 300_000
    assert increase("etcd_server_proposals_committed_total") == 8
    assert increase("etcd_server_proposals_applied_total") == 8
    assert increase("etcd_disk_wal_fsync_duration_seconds_count") >= 8
    assert increase("etcd_disk_wal_fsync_duration_seconds_sum") > 0
    assert increase("etcd_disk_wal_write_bytes_total") > 500_000
    assert increase("etcd_disk_backend_commit_duration_seconds_count") == 8
    assert increase("rusd_batch_requests_sum") == increase("rusd_batch_requests_count") == 8
    assert after("etcd_server_has_leader") == after("etcd_server_is_leader") == 1
    assert after("etcd_server_leader_changes_seen_total") == 1
    assert after("etcd_server_proposals_pending") == 0
    assert after("etcd_server_quota_backend_bytes") == 1e9
    assert increase("etcd_mvcc_db_total_size_in_bytes") > 500_000
    assert after("rusd_client_connections") == 1
    assert after("process_resident_memory_bytes") > 1 << 20
    assert increase("process_cpu_seconds_total") >= 0


def test_watchers_and_leases_are_counted(member: Member) -> None:
    before = scrape_member(member)
    with member.channel() as channel:
        create = rpc.WatchCreateRequest(key=b"w", range_end=b"x")
        requests = iter([rpc.WatchRequest(create_request=create)] * 2)
        responses = WATCH_METHOD.bind(channel)(requests, timeout=TIMEOUT_S)
        assert next(responses).created
        assert next(responses).created
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=key)) for key in (b"w1", b"w2")]
        for _ in range(4):
            raw_call(channel, "KV/Txn", rpc.TxnRequest(success=puts))
        events = sum(len(next(responses).events) for _ in range(8))
        raw_call(channel, "Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=1, TTL=1000))
        raw_call(channel, "Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=2, TTL=1))
        raw_call(channel, "Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=1))
        wait_for(
            lambda: scrape_member(member)("etcd_debugging_server_lease_expired_total") == 1,
            TIMEOUT_S,
            "a lease to expire",
        )
        during = scrape_member(member)
        watch = {"grpc_method": "Watch", "grpc_service": "etcdserverpb.Watch"}
        increase = increase_between(before, during)
        assert events == increase("etcd_debugging_mvcc_events_total") == 16
        assert during("etcd_debugging_mvcc_watcher_total") == 2
        assert during("etcd_debugging_mvcc_watch_stream_total") == 1
        assert during("rusd_open_calls", **watch, grpc_type="bidi_stream") == 1
        assert increase("etcd_server_client_requests_total", type="stream") == 1
        assert increase("grpc_server_msg_received_total", **watch) == 2
        assert increase("grpc_server_msg_sent_total", **watch) == 10
        assert increase("grpc_server_handled_total", **watch) == 0
        assert increase("etcd_debugging_lease_granted_total") == 2
        assert increase("etcd_debugging_lease_revoked_total") == 2
        assert increase("etcd_debugging_lease_ttl_total_sum") == 1002
        responses.cancel()
    wait_for(
        lambda: (
            scrape_member(member)("grpc_server_handled_total", grpc_code="Canceled", **watch) == 1
        ),
        TIMEOUT_S,
        "the stream to end",
    )
    assert scrape_member(member)("etcd_debugging_mvcc_watcher_total") == 0


def test_alarm_metric_exists_only_while_alarm_is_active(member: Member) -> None:
    name = "etcd_debugging_server_alarms"
    alarm = rpc.AlarmRequest(memberID=0xAB, alarm=rpc.CORRUPT)
    with member.channel() as channel:
        alarm.action = rpc.AlarmRequest.ACTIVATE
        raw_call(channel, "Maintenance/Alarm", alarm)
        assert scrape_member(member)(name, server_id="ab", alarm_type="CORRUPT") == 1
        alarm.action = rpc.AlarmRequest.DEACTIVATE
        raw_call(channel, "Maintenance/Alarm", alarm)
    assert name not in scrape_member(member).samples


def test_maintenance_operations_are_measured(member: Member) -> None:
    before = scrape_member(member)
    with member.channel() as channel:
        for _ in range(10):
            raw_call(channel, "KV/Put", rpc.PutRequest(key=b"k", value=b"v"))
        # Measured first, because a compaction of a small database starts a defragmentation too.
        raw_call(channel, "Maintenance/Defragment", rpc.DefragmentRequest())
        defragmented = scrape_member(member)
        raw_call(channel, "KV/Compact", rpc.CompactionRequest(revision=10, physical=True))
        raw_call(channel, "Maintenance/Hash", rpc.HashRequest())
        raw_call(channel, "Maintenance/HashKV", rpc.HashKVRequest())
        backup = channel.unary_stream("/etcdserverpb.Maintenance/Snapshot")
        assert list(backup(rpc.SnapshotRequest().SerializeToString(), timeout=TIMEOUT_S))
    after = scrape_member(member)
    increase = increase_between(before, after)
    assert after("etcd_debugging_mvcc_compact_revision") == 10
    assert increase("etcd_debugging_mvcc_db_compaction_keys_total") == 9
    assert increase("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count") == 1
    assert after("etcd_debugging_mvcc_db_compaction_last") > 1.7e9
    assert increase("etcd_mvcc_hash_duration_seconds_count") == 1
    assert increase("etcd_mvcc_hash_rev_duration_seconds_count") == 1
    defrag_increase = increase_between(before, defragmented)
    assert defrag_increase("etcd_disk_backend_defrag_duration_seconds_count") == 1
    assert increase("etcd_disk_backend_snapshot_duration_seconds_count") == 1
    assert defragmented("etcd_disk_defrag_inflight") == 0


@pytest.mark.soak
def test_peer_metrics_in_three_member_cluster(tmp_path: Path, etcd_command: Sequence[str]) -> None:
    def wait_for_metric(member: Member, name: str, value: float) -> None:
        wait_for(lambda: scrape_member(member)(name) == value, TIMEOUT_S, f"{name} to be {value}")

    # A stalled member starts no election. The loss of the leader's connections still does.
    flags = ("--election-timeout=10000",)
    with running_cluster(rusd_command(), tmp_path / "rusd", flags=flags) as cluster:
        for member in cluster.members:
            wait_for_metric(member, "etcd_network_active_peers", 2)
        leader = cluster.leader()
        others = [member for member in cluster.members if member is not leader]
        with others[0].channel() as channel:
            for _ in range(20):
                raw_call(channel, "KV/Put", rpc.PutRequest(key=b"k", value=b"v" * 1000))
                raw_call(channel, "KV/Range", rpc.RangeRequest(key=b"k"))
        with others[1].channel() as channel:  # returns once this follower has all entries too
            raw_call(channel, "KV/Range", rpc.RangeRequest(key=b"k"))
        scrapes = {member: scrape_member(member) for member in cluster.members}
        assert [each("etcd_server_is_leader") for each in scrapes.values()].count(1) == 1
        sent = scrapes[leader].samples["etcd_network_peer_sent_bytes_total"]
        assert len(sent) == 2
        assert all(value > 20_000 for _, value in sent)
        assert scrapes[others[0]]("etcd_network_peer_received_bytes_total") > 20_000
        assert scrapes[others[0]]("rusd_read_round_requests_sum") >= 20
        assert scrapes[leader]("etcd_network_active_peers") == 2
        assert scrapes[leader]("etcd_network_known_peers") == 2
        wait_for(
            lambda: scrape_member(leader)("etcd_network_peer_round_trip_time_seconds_count") >= 2,
            TIMEOUT_S,
            "ping responses",
        )
        assert 0 < scrape_member(leader)("etcd_network_peer_round_trip_time_seconds_sum") < 60
        leader.kill()
        cluster.leader()
        for member in others:
            for name, increase in (
                ("etcd_server_leader_changes_seen_total", 1),
                ("etcd_network_active_peers", -1),
                ("etcd_network_disconnected_peers_total", 1),
            ):
                wait_for_metric(member, name, scrapes[member](name) + increase)
        ours = scrape_member(others[0])
    with running_cluster(etcd_command, tmp_path / "etcd", size=2) as reference:
        etcd = scrape_member(reference.members[0])
    for name in (name for name in etcd.types if name.startswith("etcd_network_")):
        assert ours.types[name] == etcd.types[name]
        assert ours.label_sets(name) == etcd.label_sets(name), name
