"""The work queue: order, redelivery, fenced acknowledgements, and the cost of a claim."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from rusd.client import Client, Compare, Get, LockLostError, Put, Txn, queue_keys, queue_search
from rusd.client.key_guard import KeyGuard
from rusd.client.work_queue import AsyncQueue
from tests.integration.client.conftest import LONG_TTL, WAIT_S, ClientFactory
from tests.support.members import wait_for
from tests.support.proxy import FaultProxy


def wait_for_consumers(db: Client, count: int) -> None:
    wait_for(lambda: db.get_prefix("q/.line/").count == count, WAIT_S, f"{count} consumers")


def consume(queue: Any) -> bytes:
    with queue.claim(timeout=WAIT_S) as claim:
        assert claim.ack()
        return bytes(claim.value)


@pytest.mark.parametrize("is_shared", [False, True])
def test_items_are_delivered_by_priority_and_age_and_leave_no_keys(
    db: Client, is_shared: bool
) -> None:
    queue = db.queue("q", LONG_TTL, session=db.session(LONG_TTL) if is_shared else None)
    for value, priority in ("a", 100), ("b", 100), ("last", 999), ("first", 9), ("", 100):
        queue.put(value, priority=priority)
    assert queue.size() == 5
    assert [consume(queue) for _ in range(5)] == [b"first", b"a", b"b", b"", b"last"]
    with pytest.raises(TimeoutError, match="no item"), queue.claim(timeout=0.01):
        pass
    assert not db.get_prefix("")


def test_nested_queue_is_separate_and_bad_arguments_are_rejected(db: Client) -> None:
    db.queue("q/ready").put("nested")
    assert not db.queue("q", LONG_TTL).claim().acquire(blocking=False)
    with pytest.raises(ValueError, match="internal keys"):
        db.queue("q/.ready")
    with pytest.raises(ValueError, match="priority"):
        db.queue("q").put("", priority=1000)


def test_marker_without_an_item_does_not_block_the_queue(db: Client) -> None:
    queue = db.queue("q", LONG_TTL)
    claimed, given_up, _ = (queue.put(value) for value in ("claimed", "given up", "next"))
    with queue.claim() as claim:
        with queue.claim():
            pass
        # A restore of the prefix brings this marker back.
        db.put(f"q/.ready/{claimed}", "")
        assert claim.ack()
    db.delete(f"q/.items/{given_up}")
    assert consume(queue) == b"next"
    assert not db.get_prefix("")


def test_restored_ready_marker_does_not_deliver_a_claimed_item_again(db: Client) -> None:
    queue = db.queue("q", LONG_TTL)
    claimed = queue.put("claimed")
    queue.put("next")
    with queue.claim() as claim:
        db.put(f"q/.ready/{claimed}", "")
        assert consume(queue) == b"next"
        assert claim.ack()
    assert not db.get_prefix("")


@pytest.mark.parametrize("is_shared", [False, True])
def test_item_that_a_restore_gives_two_owners_is_acknowledged_once(db, is_shared) -> None:
    queue = db.queue("q", LONG_TTL, session=db.session(LONG_TTL) if is_shared else None)
    item = queue.put("pay")
    first, second = queue.claim(), queue.claim()
    assert first.acquire()
    # A restore to before the claim reverts the markers, but never touches the owner's key.
    db.delete(f"q/.taken/{item}")
    db.put(f"q/.ready/{item}", "")
    assert second.acquire()
    assert second.ack(success=[Put("paid/second", "")])
    with pytest.raises(LockLostError):
        first.ack(success=[Put("paid/first", "")])
    assert [each.key for each in db.get_prefix("")] == [b"paid/second"]


def test_item_of_a_dead_consumer_is_delivered_again_and_only_the_new_claim_can_ack(
    db: Client, background: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The first consumer does not notice its loss, as if it were frozen.
    monkeypatch.setattr(KeyGuard, "watch_after", lambda *_: None)
    monkeypatch.setattr("rusd.client.waiting._REREAD_INTERVAL_S", LONG_TTL)
    queue = db.queue("q", LONG_TTL)
    ids = [queue.put("alive"), queue.put("orphan")]
    alive, dead, heir = (queue.claim() for _ in range(3))
    assert alive.acquire()
    assert dead.acquire()
    waiting = background.submit(heir.acquire)
    wait_for_consumers(db, 1)
    db.revoke_lease(dead.lease)
    assert waiting.result(WAIT_S)
    assert (heir.id, heir.value, heir.deliveries) == (ids[1], b"orphan", 2)
    with pytest.raises(LockLostError):
        dead.ack(success=[Put("result", "dead")])
    assert (db.get("result"), queue.size()) == (None, 2)
    assert heir.ack(success=[Put("result", "heir"), Get("result")]).gets[0].count == 1
    with pytest.raises(LockLostError):
        heir.ack()
    assert queue.size() == 1


def test_failed_comparison_keeps_the_claim_and_a_release_returns_the_item(db: Client) -> None:
    queue = db.queue("q", session=db.session(LONG_TTL))
    queue.put("a")
    queue.put("b")
    with queue.claim() as claim:
        assert not claim.ack([Compare.exists("missing")], [Put("result", "")])
        assert db.txn([claim.is_owner, Compare.missing("result")])
    assert [consume(queue), consume(queue)] == [b"a", b"b"]


def test_item_wakes_only_the_first_consumer(
    db: Client, background: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    searchers = set()
    find_item = queue_search.ItemSearch.next_marker

    async def record(search: Any) -> Any:
        searchers.add(search)
        return await find_item(search)

    monkeypatch.setattr(queue_search.ItemSearch, "next_marker", record)
    queue = db.queue("q", LONG_TTL)
    consumers = []
    for count in range(1, 6):
        consumers.append(background.submit(consume, queue))
        wait_for_consumers(db, count)
    for number, consumer in enumerate(consumers):
        assert len(searchers) <= number + 1
        queue.put(str(number))
        assert consumer.result(WAIT_S) == b"%d" % number


def test_consumers_without_a_turn_claim_each_item_once(
    db: Client, background: ThreadPoolExecutor
) -> None:
    queue = db.queue("q", session=db.session(LONG_TTL))
    ids = [queue.put("") for _ in range(8)]
    db.put("q/.line/frozen", "")
    claims = [queue.claim() for _ in ids]
    assert all(background.map(lambda claim: claim.acquire(blocking=False), claims))
    assert sorted(claim.id for claim in claims) == ids


def test_claim_whose_response_is_lost_keeps_its_item(
    db: Client,
    connect: ClientFactory,
    proxies: tuple[FaultProxy, FaultProxy],
    background: ThreadPoolExecutor,
) -> None:
    first, second = proxies
    item_id = db.queue("q").put("a")
    db.queue("q").put("b")
    claim = connect([first.endpoint, second.endpoint]).queue("q", LONG_TTL).claim()
    first.fail_at(b".taken/" + item_id.encode(), first.hold_responses)
    acquired = background.submit(claim.acquire)
    wait_for(lambda: db.get_prefix("q/.owners/"), WAIT_S, "the claim")
    first.kill()
    assert acquired.result(WAIT_S)
    assert (claim.value, claim.deliveries) == (b"a", 1)
    assert consume(db.queue("q", LONG_TTL)) == b"b"


def test_claim_reads_only_the_front_of_a_long_queue_and_keeps_the_order(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_search, "_WINDOW_REVISIONS", 3)
    visited = []
    move_to = queue_search.Window.move_to

    def record(window: Any, first: Any) -> None:
        visited.append(first.count)
        move_to(window, first)

    monkeypatch.setattr(queue_search.Window, "move_to", record)
    queue = db.queue("q", session=db.session(LONG_TTL))
    queue.put("last", priority=999)
    for number in range(12):
        queue.put(str(number))
    assert [consume(queue) for _ in range(6)] == [b"%d" % number for number in range(6)]
    assert visited[0] == 13
    assert max(visited[1:]) <= 3
    queue.put("urgent", priority=0)
    rest = [b"urgent", *(b"%d" % number for number in range(6, 12)), b"last"]
    assert [consume(queue) for _ in rest] == rest


@pytest.fixture
def wall_clock(monkeypatch):
    """The clock of delays, as a list with one element that the test advances."""
    now = [1e9]
    for module in queue_keys, queue_search:
        monkeypatch.setattr(module, "wall_time", lambda: now[0])
    return now


def is_idle(queue):
    return not queue.claim().acquire(blocking=False)


def test_items_copied_from_a_cluster_with_a_higher_revision_stay_ahead(db):
    for number, value in enumerate(("old 1", "old 2")):
        item_id = f"100-{(1 << 40) + number:016x}-00000000000000ff"
        db.txn(success=[Put(f"q/.items/{item_id}", value), Put(f"q/.ready/{item_id}", "")])
    queue = db.queue("q", LONG_TTL)
    queue.put("new 1")
    db.queue("q").put("new 2")
    assert consume(queue) == b"old 1"
    queue.put("new 3")
    assert [consume(queue) for _ in range(4)] == [b"old 2", b"new 1", b"new 2", b"new 3"]
    assert int(queue.put("").split("-")[1], 16) < 1 << 40


def test_failing_item_is_retried_after_its_delay_and_then_set_aside(db, wall_clock):
    queue = db.queue("q", session=db.session(LONG_TTL), max_deliveries=2)
    bad = queue.put("bad")
    queue.put("good")
    with queue.claim() as claim:
        with pytest.raises(ValueError, match="delay"):
            claim.retry(float("nan"))
        assert claim.retry(delay=60)
    assert consume(queue) == b"good"
    wall_clock[0] += 59
    assert (is_idle(queue), queue.size()) == (True, 1)
    wall_clock[0] += 2
    with queue.claim(timeout=WAIT_S) as claim:
        assert (claim.id, claim.deliveries) == (bad, 2)
        assert not claim.retry(delay=60)
    assert (queue.size(), queue.dead_letters.size()) == (0, 1)
    with queue.dead_letters.claim(timeout=WAIT_S) as claim:
        assert claim.id == bad
        assert claim.ack(success=[queue.prepare_put(claim.value)])
    assert consume(queue) == b"bad"
    assert not db.get_prefix("")


def test_item_that_kills_its_consumers_is_set_aside(db):
    queue = db.queue("q", LONG_TTL, max_deliveries=2)
    queue.put("poison")
    queue.put("next")
    for deliveries in 1, 2:
        claim = queue.claim()
        assert claim.acquire()
        assert (claim.value, claim.deliveries) == (b"poison", deliveries)
        db.revoke_lease(claim.lease)
    assert (consume(queue), consume(queue.dead_letters)) == (b"next", b"poison")
    assert not db.get_prefix("")


def test_lost_claim_can_neither_retry_nor_set_aside(db, monkeypatch):
    monkeypatch.setattr(KeyGuard, "watch_after", lambda *_: None)
    queue = db.queue("q", LONG_TTL)
    queue.put("")
    for method in "retry", "set_aside":
        claim = queue.claim()
        assert claim.acquire()
        db.revoke_lease(claim.lease)
        before = db.get_prefix("").items
        with pytest.raises(LockLostError):
            getattr(claim, method)()
        assert db.get_prefix("").items == before


def test_waiting_consumer_wakes_when_a_delayed_item_is_due(db, background, monkeypatch):
    monkeypatch.setattr("rusd.client.waiting._REREAD_INTERVAL_S", LONG_TTL)
    queue = db.queue("q", LONG_TTL)
    queue.put("much later", delay=LONG_TTL)
    waiting = background.submit(consume, queue)
    wait_for_consumers(db, 1)
    queue.put("soon", delay=0.1)
    assert waiting.result(WAIT_S / 2) == b"soon"


def test_delayed_items_keep_their_priorities(db, wall_clock):
    queue = db.queue("q", session=db.session(LONG_TTL))
    db.txn(success=[queue.prepare_put(str(number), delay=1) for number in range(20)])
    queue.put("urgent", priority=1, delay=2)
    wall_clock[0] += 3
    assert [consume(queue) for _ in range(3)] == [b"urgent", b"0", b"1"]


def test_put_with_an_id_adds_its_item_once_even_after_the_ack(db):
    queue = db.queue("q", LONG_TTL)
    name = "order/17-é"
    assert queue.put("first", id=name) == db.queue("q").put("again", id=name) == name
    with queue.claim() as claim:
        assert (claim.id, claim.value) == (name, b"first")
        assert not claim.ack(success=[queue.prepare_put("in the ack", id=name)]).txns[0]
    queue.put("after the ack", id=name)
    assert is_idle(queue)
    (remembered,) = db.get_prefix("")
    assert db.lease_info(remembered.lease).granted_ttl == 3600


def test_prepared_put_is_atomic_and_stays_in_the_namespace_of_its_queue(db):
    queue = db.namespace("inner/").queue("q", LONG_TTL)
    assert not db.txn([Compare.exists("missing")], [queue.prepare_put("never")])
    assert db.txn(success=[queue.prepare_put(value) for value in "abc"])
    assert [consume(queue) for _ in range(3)] == [b"a", b"b", b"c"]
    assert not db.get_prefix("")


def test_given_up_items_are_found_among_many_claims(db):
    session = db.session(LONG_TTL)
    queue = db.queue("q", session=session)
    ids = [queue.put("", priority=number // 8) for number in range(24)]
    claims = [queue.claim() for _ in ids]
    assert all(each.acquire() for each in claims)
    for indexes in (23,), (0,), (9, 17):
        for index in indexes:
            claims[index].release()
        for index in indexes:
            assert claims[index].acquire(blocking=False)
            assert claims[index].id == ids[index]
    assert is_idle(queue)


@pytest.mark.parametrize("delay", [0, 1])
@pytest.mark.parametrize("given_id", [None, "a.b-c/é"])
def test_retried_item_goes_behind_the_others_of_its_priority(db, wall_clock, delay, given_id):
    queue = db.queue("q", session=db.session(LONG_TTL))
    queue.put("low priority", priority=101)
    failing = queue.put("failing", id=given_id)
    for deliveries in 1, 2, 3:
        queue.put("healthy")
        with queue.claim(timeout=WAIT_S) as claim:
            assert (claim.id, claim.value, claim.deliveries) == (failing, b"failing", deliveries)
            assert claim.retry(delay)
        wall_clock[0] += 2
        assert consume(queue) == b"healthy"
    assert [consume(queue), consume(queue)] == [b"failing", b"low priority"]
    assert all(each.key.startswith(b"q/.ids/") for each in db.get_prefix(""))


def store_backlog(db, write):
    """Runs the writes `write(keys, item_id)` for 400 items of the queue "q"."""
    keys = queue_keys.QueueKeys(b"q")
    for _ in range(10):
        ids = [queue_keys.new_item_id(100, 1, None) for _ in range(40)]
        revision = db.txn(success=[x for each in ids for x in write(keys, each)]).revision
    return revision


def test_claim_leaves_a_backlog_of_due_items_to_later_claims(db, wall_clock):
    queue = db.queue("q", session=db.session(LONG_TTL))
    before = store_backlog(db, lambda keys, x: [Put(keys.items + x, x), keys.marker(x, 1)])
    ids = [each.value for each in db.get_prefix("q/.items/")]
    wall_clock[0] += 2
    with queue.claim(timeout=0) as claim:
        assert claim.ack().revision - before < 16
    assert [claim.value, *(consume(queue) for _ in range(4))] == ids[:5]
    assert (db.get_prefix("q/.scheduled/").count, queue.size()) == (0, 395)


@pytest.mark.parametrize("has_items", [True, False], ids=["exhausted", "stale markers"])
def test_claim_keeps_its_timeout_behind_items_that_cannot_be_delivered(db, has_items):
    queue = db.queue("q", session=db.session(LONG_TTL), max_deliveries=1)
    before = store_backlog(
        db, lambda keys, x: [keys.marker(x, 0, 1), *[Put(keys.items + x, "")] * has_items]
    )
    queue.put("urgent", priority=0)
    assert consume(queue) == b"urgent"
    assert is_idle(queue)
    assert db.put("end", "").revision - before < 20
    db.delete("q/.ready/", end=db.get_prefix("q/.ready/").items[-2].key)
    queue.put("behind two of them")
    assert queue.claim().acquire(blocking=False)


def test_dead_letters_are_listed_with_their_reasons_and_deliveries(db, monkeypatch):
    monkeypatch.setattr("rusd.client.work_queue._DEAD_LETTERS_PER_READ", 2)
    queue = db.queue("q", session=db.session(LONG_TTL), max_deliveries=2)
    # rusd 0.4 stores a dead letter without a cause.
    old = "100-0000000000000001-00000000000000ff"
    db.txn(success=[Put(f"q/.dead/.items/{old}", "old"), Put(f"q/.dead/.ready/{old}", "")])
    for name in "invalid", "abandoned", "failing":
        queue.put(name.upper(), id=name)
    with queue.claim() as claim:
        claim.set_aside(reason="é " * 1000)
    for _ in range(2):
        with queue.claim():
            pass
    for attempt in range(2):
        with queue.claim() as claim:
            claim.retry(reason=f"error {attempt}")
    before = db.get_prefix("").items
    letters = queue.list_dead_letters()
    assert [(x.id, x.value, x.deliveries, x.reason) for x in letters] == [
        (old, b"old", 0, ""),
        ("invalid", b"INVALID", 1, "é " * 500),
        ("abandoned", b"ABANDONED", 2, letters[2].reason),
        ("failing", b"FAILING", 2, "error 1"),
    ]
    assert "without being acknowledged" in letters[2].reason
    assert queue.list_dead_letters(limit=3) == letters[:3]
    assert db.get_prefix("").items == before
    for _ in range(2):
        with queue.dead_letters.claim() as claim:
            claim.retry()
    assert queue.list_dead_letters() == letters[2:] + letters[:2]
    for _ in letters:
        consume(queue.dead_letters)
    assert queue.list_dead_letters() == []
    assert not db.get_prefix("q/.dead/")


def test_dead_letters_are_sent_back_unless_they_are_claimed(db):
    queue = db.queue("q", session=db.session(LONG_TTL), max_deliveries=1)
    ids = [queue.put("", id="a"), queue.put(""), queue.put("", id="ab"), queue.put("", id="d")]
    for _ in ids:
        with queue.claim() as claim:
            assert not claim.retry()
    waiting = queue.put("")
    assert (queue.requeue_dead_letters([]), queue.requeue_dead_letters("ab")) == (0, 1)
    with queue.dead_letters.claim():
        assert queue.requeue_dead_letters() == 2
    assert queue.requeue_dead_letters(["a", "unknown"]) == 1
    for expected in waiting, "ab", ids[1], "d", "a":
        with queue.claim(timeout=WAIT_S) as claim:
            assert (claim.id, claim.deliveries) == (expected, 1)
            claim.ack()
    assert all(each.key.startswith(b"q/.ids/") for each in db.get_prefix(""))


def test_dead_letter_that_is_acknowledged_meanwhile_is_not_sent_back(db, monkeypatch):
    queue = db.queue("q", LONG_TTL)
    queue.put("")
    with queue.claim() as claim:
        claim.set_aside()
    id_at_end = AsyncQueue._id_at_end

    async def remove_first(self, item_id, deadline):
        await self._store.delete("q/.dead/", prefix=True)
        return await id_at_end(self, item_id, deadline)

    monkeypatch.setattr(AsyncQueue, "_id_at_end", remove_first)
    assert (queue.requeue_dead_letters(), queue.size()) == (0, 0)


@pytest.mark.parametrize("is_nested", [False, True])
def test_ack_of_a_dead_letter_can_put_it_back_under_its_own_id_only(db, is_nested):
    queue = db.queue("q", LONG_TTL)
    namesake = db.namespace("other/").queue("q")
    namesake.put("", id="dead")
    for name in "dead", "waiting":
        queue.put(name, id=name)
    with queue.claim() as claim:
        claim.set_aside()
    queue.put("a repeated put", id="dead")
    with queue.dead_letters.claim() as claim:
        puts = [queue.prepare_put("back", id=name) for name in ("dead", "waiting")]
        puts.append(namesake.prepare_put("", id="dead"))
        assert claim.ack(success=[Txn(success=puts)] if is_nested else puts)
    assert (queue.size(), queue.dead_letters.size(), namesake.size()) == (2, 0, 1)
    assert [consume(queue), consume(queue)] == [b"waiting", b"back"]
