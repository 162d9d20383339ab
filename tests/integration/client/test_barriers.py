"""Read-write locks and barriers."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from rusd.client import AsyncDoubleBarrier, Client, UnavailableError
from rusd.client import lock as locks
from tests.integration.client.conftest import LONG_TTL, WAIT_S, ClientFactory
from tests.integration.client.test_recipes import wait_for_contenders
from tests.support.members import wait_for
from tests.support.proxy import FaultProxy


@pytest.fixture(autouse=True)
def only_watches_wake_waiters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rusd.client.waiting._REREAD_INTERVAL_S", LONG_TTL)
    monkeypatch.setattr("rusd.client.double_barrier._MIN_ROLL_CALL_S", WAIT_S)


def test_readers_share_the_lock_and_wait_behind_an_earlier_writer(
    db: Client, background: ThreadPoolExecutor
) -> None:
    lock = db.read_write_lock("q", LONG_TTL)
    early = [lock.read() for _ in range(3)]
    assert all(each.acquire(blocking=False) for each in early)
    assert (lock.read().locked(), lock.write().locked()) == (False, True)
    writer = lock.write()
    waiting = []
    for each in writer, lock.read(), lock.read():
        waiting.append(background.submit(each.acquire))
        wait_for_contenders(db, len(early) + len(waiting))
    assert not lock.read().acquire(blocking=False)
    for each in reversed(early):
        assert not any(future.done() for future in waiting)
        each.release()
    assert waiting[0].result(WAIT_S)
    assert not lock.read().acquire(timeout=0.01)
    assert not any(future.done() for future in waiting[1:])
    writer.release()
    assert all(future.result(WAIT_S) for future in waiting)


def test_reader_keeps_waiting_for_the_holder_after_a_nearer_writer_has_left(
    db: Client, background: ThreadPoolExecutor
) -> None:
    lock = db.read_write_lock("q", LONG_TTL)
    with db.lock("q", LONG_TTL):
        db.put("q/writer", "")
        waiting = background.submit(lock.read().acquire)
        wait_for_contenders(db, 3)
        db.delete("q/writer")
        assert not lock.read().acquire(timeout=0.05)
        assert not waiting.done()
    assert waiting.result(WAIT_S)


def test_barrier_blocks_while_held_and_a_brief_release_counts(
    db: Client,
    connect: ClientFactory,
    proxies: tuple[FaultProxy, FaultProxy],
    background: ThreadPoolExecutor,
) -> None:
    proxy, _ = proxies
    barrier = db.barrier("gate")
    assert barrier.wait(0)
    assert (barrier.hold(), barrier.hold(), barrier.wait(0.01)) == (True, False, False)
    waiting = background.submit(connect(proxy.endpoint).barrier("gate").wait)
    wait_for(lambda: b"Watch/Watch" in proxy.sent, WAIT_S, "the watch")
    proxy.freeze()
    assert (barrier.release(), barrier.release(), barrier.hold()) == (True, False, True)
    proxy.thaw()
    assert waiting.result(WAIT_S)
    proxy.kill()
    with pytest.raises(UnavailableError):
        connect(proxy.endpoint, timeout=0.05).barrier("gate").wait(0)


def test_group_enters_and_leaves_together_and_a_further_party_waits(
    db: Client, background: ThreadPoolExecutor
) -> None:
    parties = [db.double_barrier("q", 3, LONG_TTL) for _ in range(3)]
    entering = [background.submit(each.acquire) for each in parties[:2]]
    wait_for_contenders(db, 2)
    with pytest.raises(ValueError, match="agree"):
        db.double_barrier("q", 2, LONG_TTL).acquire()
    assert not any(each.done() for each in entering)
    assert parties[2].acquire(blocking=False)
    assert all(each.result(WAIT_S) for each in entering)
    with pytest.raises(TimeoutError), db.double_barrier("q", 3, LONG_TTL, timeout=0.01):
        pass
    leaving = background.submit(parties[0].leave)
    assert not parties[2].leave(0.01)
    assert not leaving.done()
    db.revoke_lease(parties[1].lease)
    assert leaving.result(WAIT_S)
    assert not db.get_prefix("")


@pytest.mark.parametrize("leaving", [0, 1])
def test_group_leaves_without_waiting_for_another_group(
    db, connect, proxies, background, monkeypatch, leaving
) -> None:
    """One party learns of its admission only after the second group has been admitted."""
    proxy, _ = proxies
    slow = connect(proxy.endpoint).double_barrier("q", 2, LONG_TTL)
    partner, third, fourth = (db.double_barrier("q", 2, LONG_TTL) for _ in range(3))
    touch = AsyncDoubleBarrier._touch

    async def answer_and_freeze(party, *arguments):
        revision = await touch(party, *arguments)
        if party is slow._core:
            proxy.freeze()
        return revision

    monkeypatch.setattr(AsyncDoubleBarrier, "_touch", answer_and_freeze)
    first = background.submit(partner.acquire)
    wait_for_contenders(db, 1)
    entering = background.submit(slow.acquire)
    assert first.result(WAIT_S)
    entering_too = background.submit(third.acquire)
    assert fourth.acquire(timeout=WAIT_S)
    assert entering_too.result(WAIT_S)
    proxy.thaw()
    assert entering.result(WAIT_S)
    last, other = ((slow, partner), (third, fourth))[leaving]
    assert not other.leave(0)
    assert last.leave(0)


def test_admission_lists_only_the_groups_that_are_inside(db: Client) -> None:
    staying = db.double_barrier("q", 1, LONG_TTL)
    assert staying.acquire()
    for _ in range(5):
        with db.double_barrier("q", 1, LONG_TTL, timeout=WAIT_S) as passing:
            assert db.get("q/.admitted/").value == b"%d %d" % (staying.token, passing.token)


def test_admission_copied_from_another_cluster_admits_no_party(db: Client) -> None:
    db.put("q/.admitted/", str(1 << 40))
    assert not db.double_barrier("q", 2, LONG_TTL).acquire(blocking=False)
    assert db.double_barrier("q", 1, LONG_TTL).acquire(blocking=False)


def test_double_barrier_keeps_the_rounds_of_its_parties_apart(
    db: Client, background: ThreadPoolExecutor
) -> None:
    rounds = []

    def work(_: int) -> None:
        for number in range(4):
            with db.double_barrier("q", 3, LONG_TTL, timeout=WAIT_S):
                rounds.append(number)

    list(background.map(work, range(3)))
    assert rounds == sorted(rounds)
    assert len(rounds) == 12


def test_answer_to_an_earlier_roll_call_does_not_count(db, background):
    """The test plays two parties: one that never answers, and one that answers once and dies."""
    entering = [background.submit(db.double_barrier("q", 3, LONG_TTL).acquire)]
    wait_for_contenders(db, 1)
    for name in "silent", "dies":
        db.put(f"q/{name}-00", "parties=3")
    first_call = wait_for(lambda: db.get("q/.admitted/call"), WAIT_S, "the roll call")
    db.put("q/dies-00", "parties=3")
    db.delete("q/silent-00")
    entering.append(background.submit(db.double_barrier("q", 3, LONG_TTL).acquire))
    wait_for(lambda: db.get("q/.admitted/call") != first_call, WAIT_S, "the next roll call")
    assert db.get("q/.admitted/") is None
    db.delete("q/dies-00")
    entering.append(background.submit(db.double_barrier("q", 3, LONG_TTL).acquire))
    assert all(each.result(WAIT_S) for each in entering)


def test_reader_waits_for_the_nearest_of_several_writers(db, background, monkeypatch):
    awaited = []
    wait = locks.wait_for_deletion

    async def record(store, session, item, *arguments):
        awaited.append(item.key)
        await wait(store, session, item, *arguments)

    monkeypatch.setattr(locks, "wait_for_deletion", record)
    for number, value in enumerate(
        ("", "shared=read", "zed", "m", "shared=read ann", "shared=read")
    ):
        db.put(f"q/{number}", value)
        db.put(f"q/nested/{number}", "")
    waiting = background.submit(db.read_write_lock("q", LONG_TTL).read().acquire)
    for count, writer in enumerate((b"q/3", b"q/2", b"q/0"), 1):
        wait_for(lambda count=count: len(awaited) == count, WAIT_S, "the wait")
        assert awaited[-1] == writer
        db.delete(writer)
    assert waiting.result(WAIT_S)
