"""The client's key-value, transaction, lease, cluster and maintenance requests."""

import hashlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from rusd.client import (
    Alarm,
    Client,
    ClientClosedError,
    CompactedError,
    Compare,
    Delete,
    DeleteResult,
    Get,
    KeyValue,
    LeaseNotFoundError,
    NoSpaceError,
    OutcomeUnknownError,
    Put,
    PutResult,
    RangeResult,
    RejectedError,
    Txn,
    TxnResult,
    UnavailableError,
    clock,
    store,
)
from rusd.client.transport import Transport
from tests.integration.client.conftest import LONG_TTL, WAIT_S, ClientFactory
from tests.support.members import Member, free_ports

pytestmark = pytest.mark.quick


def value_of(db: Client, key: str) -> bytes | None:
    item = db.get(key)
    return None if item is None else item.value


def test_put_get_and_delete(db: Client) -> None:
    assert db.get("k") is None
    first = db.put("k", "ä").revision
    second = db.put(b"k", b"\xff", previous=True)
    assert second.previous == KeyValue(b"k", "ä".encode(), first, first, 1, 0)
    assert db.get("k") == KeyValue(b"k", b"\xff", first, second.revision, 2, 0)
    assert db.get("k", revision=first, serializable=True) == second.previous
    deleted = db.delete("k", previous=True)
    assert (deleted.deleted, [each.value for each in deleted.previous]) == (1, [b"\xff"])
    assert db.delete("k").deleted == 0
    with pytest.raises(RejectedError, match="future revision"):
        db.get("k", revision=first + 10**6)


def test_ranges_are_sorted_limited_and_counted(db: Client) -> None:
    for key, value in (("a/2", "x"), ("a/1", "z"), ("a/3", "y"), ("b", "w")):
        revision = db.put(key, value).revision

    def keys(result: RangeResult) -> str:
        return " ".join(item.key.decode() for item in result)

    assert keys(db.get_prefix("a/")) == "a/1 a/2 a/3"
    assert keys(db.get_prefix("a/", sort="create")) == "a/2 a/1 a/3"
    assert keys(db.get_prefix("a/", sort="value", reverse=True)) == "a/1 a/3 a/2"
    assert keys(db.get_range("a/2", "b")) == "a/2 a/3"
    assert keys(db.get_range("a/3", None, min_mod_revision=revision)) == "b"
    limited = db.get_prefix("", limit=1, keys_only=True)
    assert (limited.items[0].value, limited.count, limited.more) == (b"", 4, True)
    assert db.get_prefix("", revision=revision - 1, count_only=True) == RangeResult(
        (), 3, False, revision - 1
    )


@pytest.mark.parametrize("latest", [0, -1])
def test_scan_reads_all_pages_at_one_revision(db: Client, latest: int) -> None:
    db.txn(success=[Put(f"k{number}", "old") for number in range(7)])
    scan = db.scan("k", revision=latest, page_size=2)
    items = [next(scan)]
    db.txn(success=[Put("k5", "new"), Delete("k6"), Put("k7", "new")])
    items += scan
    assert [(each.key, each.value) for each in items] == [(b"k%d" % n, b"old") for n in range(7)]
    assert [each.key for each in db.scan("k1", end="k3")] == [b"k1", b"k2"]
    scan = db.scan(page_size=1)
    next(scan)
    db.compact(db.put("k0", "").revision)
    with pytest.raises(CompactedError):
        next(scan)


def test_namespace_confines_every_range(db: Client) -> None:
    for key in ("a", "m/", "m/1", "m0", "z"):
        db.put(key, "")
    view = db.namespace("m/")
    assert [each.key for each in view.get_range("", None)] == [b"", b"1"]
    assert view.txn([Compare.exists("1")], [Put("2", "")])
    assert view.delete("1", end="\0").deleted == 2
    assert view.delete("", prefix=True).deleted == 1
    view.close()
    assert [each.key for each in db.get_prefix("")] == [b"a", b"m0", b"z"]


def test_transaction_runs_one_branch_and_returns_its_results(db: Client) -> None:
    before = db.put("k", "1").revision
    nested = Txn([Compare.missing("k")], failure=[Delete("none")])
    outcome = db.txn([Compare("k", "value", "==", "1")], [Get("k"), Put("k", "2"), nested])
    assert outcome
    read, put, inner = outcome.results
    assert isinstance(read, RangeResult)
    assert (read.items[0].value, read.revision) == (b"1", before)
    assert put == PutResult(outcome.revision, None)
    assert inner == TxnResult(False, outcome.revision, (DeleteResult(outcome.revision, 0, ()),))
    assert (outcome.gets, outcome.puts, outcome.txns) == ((read,), (put,), (inner,))
    assert (outcome.deletes, outcome.txns[0].deletes[0].deleted) == ((), 0)
    assert not db.txn([Compare("k", "version", "<", 2)], [Put("k", "3")])
    assert value_of(db, "k") == b"2"
    with pytest.raises(RejectedError, match="duplicate key"):
        db.txn(success=[Put("k", "1"), Put("k", "2")])


def test_update_repeats_after_a_conflict_and_keeps_the_lease(db: Client, member: Member) -> None:
    lease = db.grant_lease(LONG_TTL).id
    db.put("n", "1", lease=lease)
    seen = []
    prefix = db._core._codec.namespace
    with Client(member.endpoint, namespace=prefix, timeout=WAIT_S) as rival:

        def increment(value: bytes | None) -> str:
            seen.append(value)
            if len(seen) == 1:
                rival.put("n", "10", keep_lease=True)
            return str(int(value or 0) + 1)

        assert db.update("n", increment) == b"11"
    assert seen == [b"1", b"10"]
    assert [(each.value, each.lease) for each in db.get_prefix("n")] == [(b"11", lease)]


def test_update_keeps_the_key_if_its_function_returns_nothing(db: Client) -> None:
    db.put("n", "1")
    with pytest.raises(TypeError, match="returned None"):
        db.update("n", lambda _: None)
    assert value_of(db, "n") == b"1"


def test_delete_result_is_true_only_if_a_key_was_deleted(db: Client) -> None:
    db.put("k", "")
    assert db.delete("k")
    assert not db.delete("k")


def test_granted_lease_is_accepted_in_place_of_its_id(db: Client) -> None:
    lease = db.grant_lease(LONG_TTL)
    db.put("a", "", lease=lease)
    assert db.txn([Compare("a", "lease", "==", lease)], [Put("b", "", lease=lease)])
    assert db.renew_lease(lease) == LONG_TTL
    info = db.lease_info(lease, keys=True)
    assert info is not None
    assert (info.id, info.keys) == (lease.id, (b"a", b"b"))
    db.revoke_lease(lease)
    assert not db.get_prefix("")


def test_update_gives_up_unapplied_if_conflicts_last_until_its_deadline(
    db: Client, member: Member, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Client(member.endpoint, namespace=namespace, timeout=WAIT_S) as other:

        def conflict(_: object) -> str:
            other.put("k", "other")
            times.append(times[-1] + WAIT_S / 2)
            return "own"

        times = [clock.monotonic()]
        monkeypatch.setattr(store, "monotonic", lambda: times[-1])
        with pytest.raises(UnavailableError, match="conflicts"):
            db.update("k", conflict)
        assert [item.value for item in other.get_prefix("k")] == [b"other"]


def test_concurrent_updates_lose_nothing(db: Client, background: ThreadPoolExecutor) -> None:
    list(background.map(lambda _: db.update("n", lambda n: str(int(n or 0) + 1)), range(16)))
    assert value_of(db, "n") == b"16"


def test_lease_grant_renew_and_revoke(db: Client) -> None:
    lease = db.grant_lease(LONG_TTL)
    db.put("k", "v", lease=lease.id)
    assert db.renew_lease(lease.id) == lease.ttl == LONG_TTL
    info = db.lease_info(lease.id, keys=True)
    assert info is not None
    assert (info.granted_ttl, info.keys) == (LONG_TTL, (b"k",))
    assert lease.id in db.leases()
    with pytest.raises(RejectedError, match="already exists"):
        db.grant_lease(LONG_TTL, lease=lease.id)
    db.revoke_lease(lease.id)
    db.revoke_lease(lease.id)
    assert (db.get("k"), db.lease_info(lease.id)) == (None, None)
    with pytest.raises(LeaseNotFoundError):
        db.renew_lease(lease.id)
    with pytest.raises(LeaseNotFoundError):
        db.put("k", "v", lease=lease.id)


def test_cluster_and_maintenance_requests(db: Client, member: Member) -> None:
    revision = db.put("k", "v").revision
    status = db.maintenance.status(member.endpoint)
    (listed,) = db.cluster.members()
    assert listed.id == status.member_id == status.leader_id
    assert listed.client_urls == (member.client_url,)
    db.cluster.update_member(listed.id, listed.peer_urls)
    db.maintenance.move_leader(listed.id)
    learner = db.cluster.add_member([f"http://127.0.0.1:{free_ports(1)[0]}"], learner=True)
    try:
        assert learner in db.cluster.members(serializable=True)
        with pytest.raises(RejectedError, match="in sync with leader"):
            db.cluster.promote_member(learner.id)
    finally:
        db.cluster.remove_member(learner.id)
    assert db.maintenance.hash_kv(revision=revision).revision == revision
    assert db.maintenance.hash() >= 0
    db.maintenance.defragment(member.endpoint)
    snapshot = b"".join(db.maintenance.snapshot())
    assert hashlib.sha256(snapshot[:-32]).digest() == snapshot[-32:]


def test_full_database_is_an_unknown_outcome(db: Client) -> None:
    alarm = Alarm(db.maintenance.status().member_id, "NOSPACE")
    db.maintenance.activate_alarm(alarm)
    try:
        assert db.maintenance.alarms() == [alarm]
        with pytest.raises(NoSpaceError) as raised:
            db.put("k", "v")
        assert isinstance(raised.value, OutcomeUnknownError)
    finally:
        db.maintenance.disarm_alarm(alarm)


def test_size_limits_distinguish_request_from_response(
    connect: ClientFactory, member: Member
) -> None:
    db = connect(member.endpoint, max_request_bytes=5000, max_response_bytes=1000)
    with pytest.raises(RejectedError):
        db.put("k", "x" * 5000)
    db.put("k", "x" * 2000)
    with pytest.raises(OutcomeUnknownError):
        db.put("k", "applied", previous=True)
    assert value_of(db, "k") == b"applied"
    with pytest.raises(RejectedError):
        connect(member.endpoint).put("k", "x" * 3_000_000)


def test_closed_client_rejects_calls(db: Client) -> None:
    db.put("k", "v")
    db.close()
    with pytest.raises(ClientClosedError):
        db.get("k")
    with pytest.raises(ClientClosedError):
        db.watch("k")


def test_put_with_a_ttl_attaches_a_new_lease(db: Client) -> None:
    db.put("k", "v", ttl=LONG_TTL)
    (item,) = db.get_prefix("k")
    assert db.renew_lease(item.lease) == LONG_TTL
    with pytest.raises(ValueError, match="excludes"):
        db.put("k", "v", ttl=1, lease=item.lease)
    with pytest.raises(ValueError, match="at least 1"):
        db.put("k", "v", ttl=0)


def test_common_mistakes_name_the_right_spelling(db: Client) -> None:
    with pytest.raises(TypeError, match="get_prefix"):
        db.get("k", prefix=True)
    with pytest.raises(ValueError, match="use one of ==, !="):
        db.txn([Compare("k", "value", "=", "v")])
    with pytest.raises(ValueError, match="use one of value, version"):
        db.txn([Compare("k", "mod", "==", 1)])


def test_update_many_backs_off_and_repeats_if_a_key_that_it_only_read_changes(
    db: Client, member: Member, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    async def sleep(_: Transport, seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(Transport, "sleep", sleep)
    db.put("old", "")
    with Client(member.endpoint, namespace=namespace, timeout=WAIT_S) as rival:

        def copy(values: dict[str, bytes | None]) -> dict[str, bytes | None]:
            if values["from"] is None:
                rival.put("from", "1")
            return {"to": values["from"], "old": None}

        result = db.update_many(["from", "to", "old"], copy)
    assert result == {"from": b"1", "to": b"1", "old": None}
    assert {key: value_of(db, key) for key in result} == result
    assert [each > 0 for each in pauses] == [True]
    with pytest.raises(ValueError, match="not among the keys"):
        db.update_many(["from"], lambda _: {"to": ""})
