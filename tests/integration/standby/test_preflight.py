"""A switchover first checks every member and limit, and never ends with neither side writable."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from tests.support.members import Member, rusd_command
from tests.support.proxy import FaultProxy
from tests.support.standby.harness import (
    SWITCHOVER_TIMEOUT_MS,
    Lab,
    call,
    corrupt_alarms,
    fill,
    promote,
    put,
    refusal,
    wait_phase,
)

_DRY_RUN = pb.PromoteRequest(dry_run=True)


def test_promotion_is_refused_if_any_member_is_near_its_space_quota(lab: Lab, etcd: Member) -> None:
    standby = lab.cluster(rusd_command(), f"--standby-of={etcd.client_url}")
    first, _, small = standby.members
    fill(etcd, 2)
    call(small, rpc.RangeRequest(key=b"any"))
    small.stop()
    assert "m3 are unknown" in str(call(standby.leader(), _DRY_RUN).warnings)
    small.flags = [*small.flags, "--quota-backend-bytes=2300000"]
    small.launch()
    small.wait_ready(healthy=False)
    assert "member m3 uses" in refusal(first, pb.PromoteRequest())
    assert not call(first, pb.StatusRequest()).state.fence


def test_promotion_is_aborted_if_the_last_revisions_fill_the_space_quota(
    lab: Lab, etcd: Member
) -> None:
    with closing(FaultProxy("127.0.0.1", etcd.port)) as link, ThreadPoolExecutor() as threads:
        flags = f"--standby-of=http://{link.endpoint}", f"--quota-backend-bytes={2 << 20}"
        standby = lab.member(rusd_command(), *flags).start()
        link.fail_at(b"Maintenance/Alarm", link.freeze)
        error = threads.submit(
            refusal, standby, pb.PromoteRequest(timeout_ms=SWITCHOVER_TIMEOUT_MS)
        )
        wait_phase(standby, pb.PROMOTING)
        fill(etcd, 3)
        link.restore()
        assert "would soon reject writes" in error.result()
    assert not corrupt_alarms(etcd)
    put(etcd, "still the primary")


def test_promotion_compares_the_request_limits(lab: Lab, source: Member) -> None:
    standby = lab.standby(source)
    assert "--max-" not in str(call(standby, _DRY_RUN).warnings)
    source.stop()
    source.flags = [*source.flags, "--max-request-bytes=2000000", "--max-txn-ops=129"]
    put(source.start(), "large", "x" * 1_900_000)
    assert "reject an update of the largest key" in refusal(standby, pb.PromoteRequest())
    put(source, "large", "no longer")
    warnings = str(promote(standby).warnings)
    assert "--max-request-bytes" in warnings
    assert "--max-txn-ops" in warnings


def test_promotion_is_refused_if_the_urls_name_two_clusters(lab: Lab, etcd: Member) -> None:
    other = lab.member(etcd.command).start()
    standby = lab.member(rusd_command(), f"--standby-of={etcd.client_url},{other.client_url}")
    assert "would not be fenced" in refusal(standby.start(), pb.PromoteRequest())
