"""Watches deliver every event once and in order, or raise an error."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from rusd.client import (
    AsyncClient,
    Client,
    CompactedError,
    Delete,
    EventType,
    Put,
    RejectedError,
    Watch,
    watch_stream,
)
from tests.integration.client.conftest import WAIT_S, ClientFactory
from tests.integration.client.test_failover import SHORT_TIMEOUTS
from tests.support.client.bridge import LoopThread
from tests.support.members import Member, wait_for
from tests.support.proxy import FaultProxy

pytestmark = pytest.mark.quick


def wait_for_values(watch: Watch, count: int) -> list[bytes]:
    """Waits for at least `count` events, and returns their values."""
    found: list[bytes] = []
    while len(found) < count:
        events = watch.poll(WAIT_S / 2)
        assert events, f"only {len(found)} of {count} events"
        found += [event.value for event in events]
    return found


def test_watch_reports_events_with_their_options(db: Client) -> None:
    watch = db.watch("a/", prefix=True, previous=True)
    deletes = db.watch("a/1", end="a/2", only=EventType.DELETE)
    first = db.put("a/1", "x").revision
    db.put("b", "outside")
    last = db.txn(success=[Delete("a/1"), Put("a/2", "y")]).revision
    events = [next(watch), next(watch)]
    assert watch.revision == last - 1, "the transaction was returned only in part"
    events.append(next(watch))
    assert [(each.type, each.key, each.value, each.revision) for each in events] == [
        ("PUT", b"a/1", b"x", first),
        ("DELETE", b"a/1", b"", last),
        ("PUT", b"a/2", b"y", last),
    ]
    assert [each.previous and each.previous.value for each in events] == [None, b"x", None]
    assert next(deletes).revision == last
    assert wait_for_values(db.watch("a/1", start_revision=first), 2) == [b"x", b""]
    assert watch.poll(0) == []


@pytest.mark.parametrize("close", ["watch", "client"])
def test_closing_stops_a_waiting_iteration(
    db: Client, background: ThreadPoolExecutor, close: str
) -> None:
    watch = db.watch("k")
    iteration = background.submit(lambda: [event for event in watch])  # noqa: C416
    (watch if close == "watch" else db).close()
    assert iteration.result(WAIT_S) == []
    assert watch.closed


def test_watch_without_events_resumes_where_it_started(
    db: Client, connect: ClientFactory, proxies: tuple[FaultProxy, FaultProxy]
) -> None:
    proxy, _ = proxies
    watch = connect(proxy.endpoint).watch("k")
    proxy.kill()
    db.put("k", "while disconnected")
    proxy.restore()
    assert wait_for_values(watch, 1) == [b"while disconnected"]


def test_watches_fail_over_from_a_frozen_member(
    db: Client, connect: ClientFactory, proxies: tuple[FaultProxy, FaultProxy]
) -> None:
    first, second = proxies
    second.kill()  # until the first one is frozen
    client = connect([first.endpoint, second.endpoint], **SHORT_TIMEOUTS)
    watches = [client.watch("k"), client.watch("", prefix=True)]
    db.put("k", "1")
    assert [wait_for_values(watch, 1) for watch in watches] == [[b"1"]] * 2
    first.freeze()
    second.restore()
    db.put("k", "2")
    db.put("k", "3")
    assert [wait_for_values(watch, 2) for watch in watches] == [[b"2", b"3"]] * 2


def test_compaction_raises_instead_of_skipping_events(
    db: Client, connect: ClientFactory, proxies: tuple[FaultProxy, FaultProxy]
) -> None:
    proxy, _ = proxies
    watch = connect(proxy.endpoint).watch("k")
    proxy.kill()
    db.put("k", "lost")
    revision = db.put("k", "kept").revision
    db.compact(revision)
    proxy.restore()
    for _ in range(2):
        with pytest.raises(CompactedError) as raised:
            watch.poll(WAIT_S)
        assert raised.value.compact_revision == revision


def test_quiet_watch_survives_compaction_and_a_failover(
    db: Client,
    connect: ClientFactory,
    proxies: tuple[FaultProxy, FaultProxy],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch_stream, "PROGRESS_INTERVAL_S", 0.02)
    first, second = proxies
    watch = connect([first.endpoint, second.endpoint]).watch("quiet")
    revision = [db.put("busy", "").revision for _ in range(3)][-1]
    wait_for(lambda: not watch.poll(0.01) and watch.revision >= revision, WAIT_S / 2, "progress")
    db.compact(revision)
    first.kill()
    db.put("quiet", "v")
    assert wait_for_values(watch, 1) == [b"v"]


def test_slow_consumer_has_a_bounded_buffer_and_delays_no_other(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_stream, "MAX_BUFFER_BYTES", 20_000)
    slow = db.watch("k")
    fast = db.watch("k")
    written = [b"%d" % number * 2000 for number in range(10, 40)]
    for value in written:
        db.put("k", value)
        assert wait_for_values(fast, 1) == [value]
    subscription = slow._core._subscription
    assert subscription is not None
    assert subscription.buffered_bytes < 20_000 + 6000
    assert wait_for_values(slow, len(written)) == written


def test_abandoned_watch_is_cancelled(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_stream, "PROGRESS_INTERVAL_S", 0.02)
    db.watch("k")
    wait_for(lambda: not db._core._watches._is_running, WAIT_S, "the stream to close")
    watch = db.watch("k")
    db.put("k", "v")
    assert wait_for_values(watch, 1) == [b"v"]


def test_watch_whose_start_was_cancelled_starts_with_the_next_iteration(
    member: Member, namespace: str, loop: LoopThread
) -> None:
    async def main() -> bytes:
        async with AsyncClient(member.endpoint, namespace=namespace, timeout=WAIT_S) as db:
            revision = (await db.put("k", "v")).revision
            watch = db.watch("k", start_revision=revision)
            starting = asyncio.ensure_future(anext(watch))
            await asyncio.sleep(0)
            starting.cancel()
            await asyncio.wait([starting])
            return (await anext(watch)).value

    assert loop.call(main) == b"v"


def test_event_above_the_response_limit_fails_the_watch(
    db: Client, connect: ClientFactory, member: Member
) -> None:
    watch = connect(member.endpoint, max_response_bytes=1000).watch("k")
    db.put("k", "v" * 1000)
    with pytest.raises(RejectedError, match="larger than max"):
        watch.poll(WAIT_S)
