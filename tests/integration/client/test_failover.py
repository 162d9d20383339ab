"""Which calls are retried when a member fails, and which are reported as unknown."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from rusd.client import Client, Get, OutcomeUnknownError, UnavailableError, attempts
from tests.integration.client.conftest import FAST_FLAGS, WAIT_S, ClientFactory
from tests.support.members import Member, running_cluster, rusd_command, wait_for
from tests.support.proxy import FaultProxy

SHORT_TIMEOUTS = {"keepalive_time": 0.05, "keepalive_timeout": 0.1, "dial_timeout": 0.5}


def test_write_whose_response_is_lost_is_unknown_and_not_repeated(
    db: Client,
    connect: ClientFactory,
    proxies: tuple[FaultProxy, FaultProxy],
    background: ThreadPoolExecutor,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(attempts, "_MAX_SILENCE_BEFORE_WRITE_S", WAIT_S)
    first, second = proxies
    client = connect([first.endpoint, second.endpoint])
    client.get("k")
    first.hold_responses()
    put = background.submit(client.put, "k", "v")
    wait_for(lambda: db.get("k") is not None, WAIT_S, "the write")
    first.kill()
    with pytest.raises(OutcomeUnknownError):
        put.result(WAIT_S)
    assert [item.version for item in client.get_prefix("k")] == [1]


def test_reads_are_retried_at_the_next_member(
    connect: ClientFactory, proxies: tuple[FaultProxy, FaultProxy], background: ThreadPoolExecutor
) -> None:
    first, second = proxies
    client = connect([first.endpoint, second.endpoint])
    client.put("k", "v")
    first.hold_responses()
    get = background.submit(client.get, "plain-read")
    txn = background.submit(client.txn, success=[Get("read-only-txn")])
    wait_for(lambda: b"plain-read" in first.sent and b"only-txn" in first.sent, WAIT_S, "requests")
    first.kill()
    assert get.result(WAIT_S) is None
    assert txn.result(WAIT_S)


def test_write_skips_a_dead_member(
    connect: ClientFactory, proxies: tuple[FaultProxy, FaultProxy]
) -> None:
    first, second = proxies
    first.kill()
    assert connect([first.endpoint, second.endpoint]).put("k", "v").revision


def test_write_is_not_sent_to_a_member_that_froze_while_the_client_was_idle(
    connect: ClientFactory, proxies: tuple[FaultProxy, FaultProxy], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attempts, "_MAX_SILENCE_BEFORE_WRITE_S", 0)
    first, second = proxies
    client = connect([first.endpoint, second.endpoint], dial_timeout=0.2)
    client.get("k")
    first.freeze()
    assert client.put("k", "the-value", timeout=WAIT_S / 2).revision
    assert b"the-value" not in first.sent


def test_read_fails_over_from_a_frozen_member(
    connect: ClientFactory, proxies: tuple[FaultProxy, FaultProxy]
) -> None:
    first, second = proxies
    client = connect([first.endpoint, second.endpoint], **SHORT_TIMEOUTS)
    client.get("k")
    first.freeze()
    assert client.get("k", timeout=WAIT_S / 2) is None


def test_slow_write_is_not_abandoned_unless_another_member_is_healthy(
    connect: ClientFactory,
    proxies: tuple[FaultProxy, FaultProxy],
    background: ThreadPoolExecutor,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(attempts, "_MAX_SILENCE_BEFORE_WRITE_S", WAIT_S)
    first, second = proxies
    second.freeze()
    client = connect(
        [first.endpoint, second.endpoint], **{**SHORT_TIMEOUTS, "dial_timeout": WAIT_S}
    )
    client.get("k")
    first.freeze()
    put = background.submit(client.put, "k", "slow-value")
    wait_for(lambda: b"slow-value" in first.sent and bool(second.sent), WAIT_S, "the health check")
    first.restore()
    assert put.result(WAIT_S).revision


def test_unreachable_cluster_is_unavailable_with_each_reason(
    connect: ClientFactory, proxies: tuple[FaultProxy, FaultProxy]
) -> None:
    for each in proxies:
        each.kill()
    client = connect([each.endpoint for each in proxies])

    def names_both() -> bool:
        with pytest.raises(UnavailableError) as raised:
            client.put("k", "v", timeout=0.1)
        return all(each.endpoint in str(raised.value) for each in proxies)

    wait_for(names_both, WAIT_S, "both reasons")


@pytest.fixture(scope="module")
def leaderless_member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    """A member that has lost its only peer."""
    directory = tmp_path_factory.mktemp("leaderless")
    flags = (*FAST_FLAGS, "--heartbeat-interval=25", "--election-timeout=250")
    with running_cluster(rusd_command(), directory, 2, flags) as cluster:
        isolated, peer = cluster.members
        peer.kill()
        with Client(isolated.endpoint, timeout=WAIT_S) as client:
            wait_for(lambda: not client.maintenance.status().leader_id, WAIT_S, "the quorum loss")
        yield isolated


def test_write_and_watch_fail_over_from_a_leaderless_member(
    connect: ClientFactory, leaderless_member: Member, member: Member
) -> None:
    endpoints = [leaderless_member.endpoint, member.endpoint]
    watch = connect(endpoints).watch("k")
    revision = connect(endpoints).put("k", "v").revision
    assert [event.revision for event in watch.poll(WAIT_S / 2)] == [revision]
    assert connect(leaderless_member.endpoint).get("k", serializable=True) is None
