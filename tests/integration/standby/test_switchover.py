"""A promotion loses no write, and never leaves two primaries."""

import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import count
from threading import Event

import grpc
import pytest

from rusd.cli.ctl.standby import standby as standby_command
from rusd.client import Client, CompactedError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.runtime.fences import is_fence
from rusd.runtime.replicated_rules import FENCE_PREFIX
from rusd.statemachine.revision_bump import choose_revision
from tests.support.cli_runner import invoke_cli
from tests.support.cluster.calls import CONVERGENCE_TIMEOUT_S, REQUEST_TIMEOUT_S
from tests.support.cluster.guards import rusd
from tests.support.members import Member, rusd_command, wait_for
from tests.support.proxy import FaultProxy
from tests.support.standby.harness import (
    FORWARD,
    SWITCHOVER_TIMEOUT_MS,
    Lab,
    assert_same_history,
    call,
    call_many,
    corrupt_alarms,
    enable_auth,
    grant,
    keys_at,
    lease_ttls,
    promote,
    put,
    refusal,
    renew,
    revision_of,
    set_alarm,
    wait_phase,
    wait_status,
    write_sample,
)

pytestmark = pytest.mark.quick


@contextmanager
def writing(member: Member) -> Iterator[None]:
    """Puts a key again and again during the block, and asserts that every put applied once."""
    has_started = Event()
    must_stop = Event()

    def write() -> None:
        for version in count():
            response = call(member, rpc.PutRequest(key=b"counter", prev_kv=True))
            assert response.prev_kv.version == first + version
            has_started.set()
            if must_stop.wait(0.02):
                return

    first = sum(kv.version for kv in call(member, rpc.RangeRequest(key=b"counter")).kvs)
    with ThreadPoolExecutor(1) as threads:
        writer = threads.submit(write)
        try:
            assert has_started.wait(REQUEST_TIMEOUT_S)
            yield
        finally:
            must_stop.set()
        writer.result()


def test_command_moves_from_etcd_under_writes(lab: Lab, etcd: Member) -> None:
    write_sample(etcd)
    standby = lab.standby(etcd, FORWARD)
    command = ("--timeout=1m", "--yes", f"--endpoints={standby.endpoint}")
    with (
        Client(standby.client_url, timeout=REQUEST_TIMEOUT_S) as client,
        client.watch("w") as watch,
    ):
        with writing(standby):
            promoted = rusd("standby", "promote", *command)
        assert "is the primary since" in promoted.stdout, promoted
        assert "the source may be fenced" in promoted.stderr
        assert list(map(is_fence, corrupt_alarms(etcd))) == [True]
        assert "corrupt cluster" in refusal(etcd, rpc.PutRequest(key=b"k"))
        assert "already the primary" in promote(standby).result
        standby.kill()
        standby.start()  # with --standby-of, which must not demote it
        put(standby, "w", "on rusd")
        assert next(watch).value == b"on rusd"
    assert sorted(lease_ttls(standby).values()) == [700, 800]


@pytest.mark.medium
def test_commands_leave_a_standby_following_unless_a_promotion_is_confirmed(lab: Lab) -> None:
    source = lab.member(rusd_command()).start()
    standby = lab.standby(source)
    flags = (f"--endpoints={standby.endpoint}", f"--command-timeout={REQUEST_TIMEOUT_S}s")
    for line, typed, code, text in (
        ("promote --dry-run --yes", "", 0, "Plan:"),
        ("promote --force --dry-run --yes", "", 0, "THE SOURCE IS RESPONDING"),
        ("promote", "n\n", 1, "nothing was changed"),
        ("promote --force", "", 1, "Aborted"),
        ("promote --bump-revision=5 --yes", "", 128, "requires --force"),
        ("abort", "", 0, "No switchover is in progress"),
        (f"follow {source.client_url}", "", 0, f"follows {source.client_url}"),
    ):
        result = invoke_cli(standby_command, [*line.split(), *flags], input=typed)
        assert (result.exit_code, text in result.output) == (code, True), result.output
        assert call(standby, pb.StatusRequest()).state.phase == pb.FOLLOWING, line


@pytest.mark.medium
def test_roles_reverse_between_rusd_clusters(lab: Lab) -> None:
    first = lab.member(rusd_command()).start()
    write_sample(first)
    lease = grant(first, 500)
    second = lab.standby(first)
    third = lab.standby(first)
    with writing(first):
        promote(second)
        spent_fence = wait_phase(first, pb.FOLLOWING).state.fence
        assert renew(first, lease) == 500
        # The other standby's source is now a copy. Taking over from it would make two primaries.
        assert "itself a standby" in refusal(third, pb.PromoteRequest())
        fence = rpc.AlarmRequest(action="ACTIVATE", memberID=FENCE_PREFIX | 1, alarm="CORRUPT")
        assert "not the primary" in refusal(first, fence)
        call(third, pb.FollowRequest(remote={"endpoints": [second.client_url]}))
        promote(first)
    wait_phase(second, pb.FOLLOWING)
    fence.memberID = spent_fence  # as if the first promotion's call had been delayed
    assert refusal(first, fence)
    assert wait_phase(first, pb.PRIMARY).alarms == []
    put(second, "forwarded")
    assert_same_history(first, second, since=revision_of(first) - 10)


def test_promotion_is_refused_unless_the_source_is_a_healthy_primary(
    lab: Lab, etcd: Member
) -> None:
    standby = lab.standby(etcd)
    set_alarm(etcd, FENCE_PREFIX | 1)
    assert "another standby" in refusal(standby, pb.PromoteRequest())
    assert corrupt_alarms(etcd) == [FENCE_PREFIX | 1]
    set_alarm(etcd, FENCE_PREFIX | 1, is_raised=False)
    call(etcd, rpc.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"))
    assert "has an alarm" in refusal(standby, pb.PromoteRequest())
    call(etcd, rpc.AlarmRequest(action="DEACTIVATE", memberID=1, alarm="NOSPACE"))

    # No disk commits a fence and a promotion within a millisecond.
    assert "did not finish within" in refusal(standby, pb.PromoteRequest(timeout_ms=1))
    (aborted,) = call(standby, pb.StatusRequest()).state.aborted_fences
    set_alarm(etcd, aborted)  # as if the call that raised it had been delayed
    wait_for(lambda: not corrupt_alarms(etcd), CONVERGENCE_TIMEOUT_S, "the disarming")

    etcd.kill()
    assert "cannot use" in refusal(standby, pb.PromoteRequest())
    assert "read-only" in refusal(standby, rpc.PutRequest(key=b"k"))


def test_promotion_is_refused_if_a_put_could_lift_the_fence(
    lab: Lab, etcd_command: tuple[str, ...]
) -> None:
    etcd = lab.member(etcd_command, "--quota-backend-bytes=1000000").start()
    assert "of its quota" in refusal(lab.standby(etcd), pb.PromoteRequest())
    assert not corrupt_alarms(etcd)


@pytest.mark.soak
def test_promotion_is_aborted_if_an_alarm_lifts_the_fence(
    lab: Lab, etcd_command: tuple[str, ...]
) -> None:
    etcd = lab.member(etcd_command).start()
    with closing(FaultProxy("127.0.0.1", etcd.port)) as link, ThreadPoolExecutor() as threads:
        standby = lab.member(rusd_command(), f"--standby-of=http://{link.endpoint}").start()
        link.fail_at(b"Maintenance/Alarm", link.hold_responses)
        error = threads.submit(
            refusal, standby, pb.PromoteRequest(timeout_ms=SWITCHOVER_TIMEOUT_MS)
        )
        wait_for(lambda: bool(corrupt_alarms(etcd)), CONVERGENCE_TIMEOUT_S, "the fence")
        call(etcd, rpc.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"))
        link.restore()
        assert "lifts the fence" in error.result()
        assert call(standby, pb.StatusRequest()).state.phase == pb.FOLLOWING


@pytest.mark.soak
def test_lease_that_is_granted_again_before_the_fence_has_its_new_ttl(
    lab: Lab, etcd: Member
) -> None:
    keyless = grant(etcd, 300)
    attached = grant(etcd, 300)
    put(etcd, "k", lease=attached)
    with closing(FaultProxy("127.0.0.1", etcd.port)) as link, ThreadPoolExecutor() as threads:
        standby = lab.member(rusd_command(), f"--standby-of=http://{link.endpoint}").start()
        link.fail_at(b"Maintenance/Alarm", link.freeze)
        promotion = threads.submit(promote, standby)
        wait_phase(standby, pb.PROMOTING)
        for lease in (keyless, attached):
            call(etcd, rpc.LeaseRevokeRequest(ID=lease))
            grant(etcd, 900, lease)
        put(etcd, "k", lease=attached)
        link.restore()
        promotion.result()
    assert lease_ttls(standby) == {keyless: 900, attached: 900}


def _grant_many(member: Member, ttl: int) -> range:
    leases = range(1, 601)
    call_many(member, [rpc.LeaseGrantRequest(ID=lease, TTL=ttl) for lease in leases])
    return leases


@pytest.mark.soak
def test_many_long_leases_are_checked_after_writes_have_resumed(lab: Lab, etcd: Member) -> None:
    _grant_many(etcd, 300)
    lease = grant(etcd, 300)
    with closing(FaultProxy("127.0.0.1", etcd.port)) as link, ThreadPoolExecutor() as threads:
        standby = lab.member(rusd_command(), f"--standby-of=http://{link.endpoint}").start()
        link.fail_at(b"Maintenance/Alarm", link.freeze)
        promotion = threads.submit(promote, standby)
        wait_phase(standby, pb.PROMOTING)
        call(etcd, rpc.LeaseRevokeRequest(ID=lease))
        grant(etcd, 900, lease)
        is_frozen = Event()

        def freeze() -> None:
            link.freeze()
            is_frozen.set()

        link.fail_at(rpc.LeaseTimeToLiveRequest(ID=lease).SerializeToString(), freeze)
        link.restore()
        assert is_frozen.wait(CONVERGENCE_TIMEOUT_S)
        put(standby, "served while the link is frozen")
        assert not promotion.done()
        link.restore()
        assert "stop it now" in promotion.result().result
    assert call(standby, rpc.LeaseTimeToLiveRequest(ID=lease)).TTL > 300


def test_promotion_is_refused_if_its_pause_would_exceed_the_timeout(lab: Lab) -> None:
    source = lab.member(rusd_command()).start()
    _grant_many(source, 300)
    request = pb.PromoteRequest(dry_run=True, timeout_ms=1)
    assert "TTLs of 600 leases" in refusal(lab.standby(source), request)


def test_forced_promotion_invalidates_caches_and_keeps_leases(lab: Lab, etcd: Member) -> None:
    put(etcd, "kept")
    standby = lab.standby(etcd)
    lease = grant(etcd, 600)
    last = put(etcd, "leased", lease=lease)
    assert_same_history(etcd, standby)
    with (
        Client(standby.client_url, timeout=REQUEST_TIMEOUT_S) as client,
        client.watch("k") as watch,
    ):
        assert "IS RESPONDING" in str(call(standby, pb.PromoteRequest(force=True, dry_run=True)))
        etcd.kill()
        earliest = choose_revision(last, time.time())
        call(standby, pb.PromoteRequest(force=True))
        with pytest.raises(CompactedError):
            next(watch)
    assert earliest < put(standby, "new") <= choose_revision(last, time.time())
    assert lease_ttls(standby) == {lease: 600}
    assert [kv.key for kv in keys_at(standby)] == [b"kept", b"leased", b"new"]


@pytest.mark.soak_except("rusd")
@pytest.mark.parametrize("kind", ["etcd", "rusd"])
def test_forced_promotion_fences_the_source_when_it_returns(
    lab: Lab, etcd: Member, kind: str
) -> None:
    source = etcd if kind == "etcd" else lab.member(rusd_command()).start()
    enable_auth(source)
    standby = lab.standby(source, *lab.root_credentials())
    source.kill()
    auth_revision = call(standby, pb.StatusRequest(), "root").auth_revision
    call(standby, pb.PromoteRequest(force=True), "root")
    # A JWT of the source may have any auth revision that was not copied.
    assert call(standby, pb.StatusRequest(), "root").auth_revision > auth_revision + 10**9
    standby.kill()
    standby.start()
    assert "is not fenced" in call(standby, pb.StatusRequest(), "root").problem
    source.launch()
    assert not wait_status(standby, lambda status: not status.state.must_fence, "root").problem
    assert "corrupt" in refusal(source, rpc.PutRequest(key=b"split"), "root")
    put(standby, "new", user="root")


def test_forced_promotion_fences_no_other_cluster_at_the_same_urls(lab: Lab) -> None:
    source = lab.member(rusd_command()).start()
    standby = lab.standby(source)
    source.kill()
    call(standby, pb.PromoteRequest(force=True))
    shutil.rmtree(source.data_dir)
    source.start()
    wait_status(standby, lambda status: "restored or replaced" in status.problem)
    assert "will not be fenced" in call(standby, pb.AbortRequest()).result
    assert not call(standby, pb.StatusRequest()).problem
    put(source, "accepted")


@pytest.mark.soak
def test_at_most_one_of_two_racing_standbys_is_promoted(lab: Lab, etcd: Member) -> None:
    standbys = [lab.standby(etcd), lab.standby(etcd)]

    def attempt(standby: Member) -> bool:
        with suppress(grpc.RpcError):
            return bool(promote(standby))
        return False

    with ThreadPoolExecutor(2) as threads:
        wait_for(lambda: any(list(threads.map(attempt, standbys))), 120, "a promotion")
    phases = sorted(call(each, pb.StatusRequest()).state.phase for each in standbys)
    assert phases == [pb.PRIMARY, pb.FOLLOWING]
    wait_for(lambda: len(corrupt_alarms(etcd)) == 1, CONVERGENCE_TIMEOUT_S, "one fence")
