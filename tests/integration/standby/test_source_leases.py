"""A client that renews its lease on the former primary never shares its lock with another."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from tests.support.cluster.calls import CONVERGENCE_TIMEOUT_S
from tests.support.cluster.guards import rusd
from tests.support.members import Member, rusd_command, wait_for
from tests.support.standby.harness import (
    FORWARD,
    Lab,
    call,
    corrupt_alarms,
    grant,
    keys_at,
    promote,
    put,
    refusal,
    renew,
    set_alarm,
    wait_status,
)

_TTL_S = 8


@contextmanager
def _holding(member: Member, key: str, ttl: int = _TTL_S) -> Iterator[int]:
    lease = grant(member, ttl)
    put(member, key, lease=lease)
    must_stop = Event()

    def keep_alive() -> None:
        while not must_stop.wait(0.5):
            assert renew(member, lease) == ttl

    with ThreadPoolExecutor(1) as threads:
        holder = threads.submit(keep_alive)
        try:
            yield lease
        finally:
            must_stop.set()
        holder.result()


def _has_key(member: Member, key: str) -> bool:
    return any(kv.key == key.encode() for kv in keys_at(member))


def _wait_for_expiry(member: Member, key: str) -> None:
    wait_for(lambda: not _has_key(member, key), CONVERGENCE_TIMEOUT_S, f"the expiry of {key}")


def _outlast(member: Member, ttl: int) -> None:
    put(member, "timer", lease=grant(member, ttl))
    _wait_for_expiry(member, "timer")


@pytest.mark.soak
def test_promotion_is_refused_only_for_leases_that_are_renewed_on_etcd(
    lab: Lab, etcd: Member
) -> None:
    rare = grant(etcd, 3600)
    put(etcd, "rare-key", lease=rare)
    put(etcd, "event-key", lease=grant(etcd, 3600))
    standby = lab.cluster(rusd_command(), f"--standby-of={etcd.client_url}", FORWARD)
    first, second = (each for each in standby.members if each is not standby.leader())
    with _holding(second, "moved-key", 60):
        with _holding(etcd, "left-key", 60):
            assert "left-key" in refusal(first, pb.PromoteRequest(dry_run=True))
        (left,) = call(etcd, rpc.RangeRequest(key=b"left-key")).kvs
        call(etcd, rpc.LeaseRevokeRequest(ID=left.lease))
        renew(etcd, rare)
        assert f"source: {rare:x} ('rare-key'). " in refusal(first, pb.PromoteRequest())
        assert not corrupt_alarms(etcd)
        renew(second, rare)
        promote(first)


def test_election_on_etcd_is_not_taken_for_a_renewal(lab: Lab, etcd: Member) -> None:
    put(etcd, "event-key", lease=grant(etcd, 3600))
    standby = lab.standby(etcd)
    call(standby, pb.PromoteRequest(dry_run=True))
    etcd.kill()
    etcd.start()
    with _holding(etcd, "left-key", 60):
        error = refusal(standby, pb.PromoteRequest())
    assert "left-key" in error
    assert "event-key" not in error


@pytest.mark.soak
def test_lease_expires_only_once_it_has_on_the_fenced_etcd(lab: Lab, etcd: Member) -> None:
    standby = lab.standby(etcd)
    command = ("standby", "promote", "--yes", f"--endpoints={standby.endpoint}")
    with _holding(etcd, "lock") as lease:
        with _holding(etcd, "abandoned"):
            assert "is the primary since" in rusd(*command, "--allow-source-clients").stdout
        standby.kill()
        standby.start()
        _outlast(standby, _TTL_S + 3)
        _wait_for_expiry(standby, "abandoned")
        assert _has_key(standby, "lock")
        query = rpc.LeaseTimeToLiveRequest(ID=lease)
        wait_for(lambda: call(standby, query).TTL == 3, CONVERGENCE_TIMEOUT_S, "an aging copy")
        put(standby, "timer", lease=grant(standby, _TTL_S - 1))
    # The last renewal is valid for a whole TTL after etcd has stopped.
    etcd.kill()
    _wait_for_expiry(standby, "lock")
    before_expiry = call(standby, rpc.StatusRequest()).header.revision - 1
    assert [kv.key for kv in keys_at(standby, before_expiry)] == [b"lock"]
    assert not wait_status(standby, lambda x: not x.state.inherited_leases_index).problem


@pytest.mark.soak
def test_lease_expires_if_the_former_source_has_revoked_it(lab: Lab, etcd: Member) -> None:
    standby = lab.standby(etcd)
    with _holding(etcd, "lock") as lease:
        call(standby, pb.PromoteRequest(allow_source_clients=True))
    for fence in corrupt_alarms(etcd):
        set_alarm(etcd, fence, is_raised=False)
    call(etcd, rpc.LeaseRevokeRequest(ID=lease))
    _wait_for_expiry(standby, "lock")


@pytest.mark.soak
def test_client_that_stays_on_rusd_keeps_its_lock_after_a_promotion(lab: Lab) -> None:
    source = lab.member(rusd_command()).start()
    standby = lab.standby(source)
    with _holding(source, "lock"):
        promote(standby)
        _outlast(standby, _TTL_S + 3)
        assert _has_key(standby, "lock")
