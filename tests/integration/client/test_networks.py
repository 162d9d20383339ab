"""Slow links, names with several addresses, and `etcd grpc-proxy`."""

import gc
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import product
from pathlib import Path
from typing import Any

import grpc
import pytest

from rusd.client import Client, UnavailableError, attempts, transport
from rusd.client.options import Options
from tests.integration.client.conftest import (
    FAST_FLAGS,
    LONG_TTL,
    WAIT_S,
    ClientFactory,
    ManualSessionClock,
)
from tests.integration.client.test_failover import SHORT_TIMEOUTS
from tests.integration.client.test_watch import wait_for_values
from tests.support.members import Member, free_ports, wait_for
from tests.support.proxy import FaultProxy

Proxies = tuple[FaultProxy, FaultProxy]


def _connect_to_first(connect: ClientFactory, proxies: Proxies) -> Client:
    """Returns an impatient client that cannot reach the second proxy until that is restored."""
    proxies[1].kill()
    client = connect([each.endpoint for each in proxies], **SHORT_TIMEOUTS)
    client.get("k")
    return client


def _wait_for_move(client: Client, proxy: FaultProxy) -> None:
    pool = client._core._transport.pool
    proxy.restore()
    wait_for(lambda: getattr(pool.current, "endpoint", "") == proxy.endpoint, WAIT_S, "the move")


def test_slow_write_succeeds_after_the_client_has_moved_on(
    connect: ClientFactory,
    proxies: Proxies,
    background: ThreadPoolExecutor,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(attempts, "_MAX_SILENCE_BEFORE_WRITE_S", WAIT_S)
    (first, second), client = proxies, _connect_to_first(connect, proxies)
    first.freeze()
    put = background.submit(client.put, "k", "slow-value")
    wait_for(lambda: b"slow-value" in first.sent, WAIT_S, "the write")
    _wait_for_move(client, second)
    assert client.get("k") is None
    first.restore()
    assert put.result(WAIT_S).revision
    assert b"slow-value" not in second.sent
    (old,) = [x for x, sent in first.sent_by_connection.copy().items() if b"slow-value" in sent]

    def is_closed() -> bool:
        if grpc.__version__.startswith("1.54."):
            gc.collect()  # a finished asyncio call holds its connection until then
        return old.fileno() < 0

    wait_for(is_closed, WAIT_S, "the unused connection to close")


def test_slow_read_wins_against_its_hedge(
    connect: ClientFactory, proxies: Proxies, background: ThreadPoolExecutor
) -> None:
    (first, second), client = proxies, _connect_to_first(connect, proxies)
    first.freeze()
    second.fail_at(b"slow-key", second.freeze)
    get = background.submit(client.get, "slow-key")
    wait_for(lambda: b"slow-key" in first.sent, WAIT_S, "the read")
    first.reject_connections()
    second.restore()
    wait_for(lambda: b"slow-key" in second.sent, WAIT_S, "the hedge")
    first.thaw()
    assert get.result(WAIT_S) is None


def test_replaced_watch_stream_keeps_delivering_without_duplicates(
    db: Client, connect: ClientFactory, proxies: Proxies
) -> None:
    first, second = proxies
    client = connect([first.endpoint, second.endpoint])
    watch = client.watch("slow-key")
    pool = client._core._transport.pool
    subscription = watch._core._subscription
    assert subscription is not None
    assert pool.current is not None
    first.freeze()
    second.fail_at(b"slow-key", second.freeze)
    db.put("slow-key", "1")
    pool.current.is_slow = True
    wait_for(lambda: b"slow-key" in second.sent, WAIT_S, "the second stream")
    first.restore()
    wait_for(lambda: any(each.events for each, _ in list(subscription.buffer)), WAIT_S, "the event")
    second.restore()
    db.put("slow-key", "2")
    assert wait_for_values(watch, 2) == [b"1", b"2"]


def test_connecting_outlasts_the_dial_timeout_and_the_call(
    connect: ClientFactory, proxies: Proxies
) -> None:
    proxy, _ = proxies
    proxy.freeze()
    client = connect(proxy.endpoint, dial_timeout=0.05)
    with pytest.raises(UnavailableError):
        client.put("k", "v", timeout=0.2)
    wait_for(lambda: bool(proxy.sent), WAIT_S, "the connection")
    proxy.reject_connections()
    proxy.thaw()
    assert client.get("k") is None


@pytest.mark.parametrize("connect", ["sync"], indirect=True)
def test_overdue_renewal_is_not_abandoned(
    connect: ClientFactory, proxies: Proxies, clock: ManualSessionClock
) -> None:
    proxy, _ = proxies
    client = connect(proxy.endpoint)
    held = client.session(15)
    proxy.hold_responses()
    proxy.reject_connections()
    clock.now = 6
    with pytest.raises(UnavailableError):
        client.get("k", timeout=3.3)  # more than a fifth of the TTL
    proxy.thaw()
    wait_for(lambda: held.remaining > 13, WAIT_S, "the response")


def test_renewal_is_hedged_at_another_member(
    connect: ClientFactory, proxies: Proxies, clock: ManualSessionClock
) -> None:
    first, second = proxies
    held = connect([first.endpoint, second.endpoint]).session(LONG_TTL)
    first.freeze()
    clock.now = LONG_TTL * 0.4
    wait_for(lambda: b"LeaseKeepAlive" in first.sent, WAIT_S, "the renewal")
    clock.now = LONG_TTL * 0.7
    wait_for(lambda: held.remaining > LONG_TTL * 0.8, WAIT_S / 2, "the hedge")


@pytest.mark.parametrize("is_dead", [False, True])
def test_download_fails_only_if_its_member_stays_silent(
    connect: ClientFactory, proxies: Proxies, monkeypatch: pytest.MonkeyPatch, is_dead: bool
) -> None:
    monkeypatch.setattr(transport, "_MAX_DOWNLOAD_SILENCE_S", 0.2 if is_dead else WAIT_S)
    (first, second), client = proxies, _connect_to_first(connect, proxies)
    client.put("a", b"x" * 1_000_000)
    client.put("b", b"x" * 1_000_000)
    first.freeze_after(1_500_000)
    chunks = client.maintenance.snapshot()
    next(chunks)
    _wait_for_move(client, second)
    if is_dead:
        with pytest.raises(UnavailableError, match="does not respond"):
            b"".join(chunks)
    else:
        first.restore()
        assert b"".join(chunks)


def test_client_fails_over_between_the_addresses_of_one_name(
    connect: ClientFactory, proxies: Proxies, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: Any, **options: Any) -> Any:
        if (host, *arguments) != ("members.test", 2379):
            return resolve(host, *arguments, **options)
        ports = [each.endpoint.rpartition(":")[2] for each in proxies]
        return [resolve("127.0.0.1", port, **options)[0] for port in ports]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    client = connect("members.test", **SHORT_TIMEOUTS)
    for frozen in proxies:
        client.get("k")
        frozen.freeze()
        assert client.get("k", timeout=WAIT_S / 2) is None
        frozen.restore()


def test_client_tries_ipv4_before_ipv6_has_timed_out(
    connect: ClientFactory, proxies: Proxies, monkeypatch: pytest.MonkeyPatch
) -> None:
    frozen, healthy = proxies
    frozen.freeze()
    ports = [each.endpoint.rpartition(":")[2] for each in (frozen, healthy)]
    addresses = [f"[::ffff:127.0.0.1]:{ports[0]}", f"127.0.0.1:{ports[1]}"]
    monkeypatch.setattr("rusd.client.pool.resolve", lambda *_: addresses)
    assert connect("member.test", dial_timeout=600).get("k", timeout=15) is None


@pytest.mark.parametrize(
    ("endpoint", "target"),
    [("a", "a:2379"), ("https://a/", "a:2379"), ("[::1]", "[::1]:2379"), ("[::1]:1", "[::1]:1")],
)
def test_default_port_is_2379(endpoint: str, target: str) -> None:
    assert Options().address(endpoint)[0] == target


@pytest.mark.parametrize("endpoint", ["a:1", "unix://a", "unix:a"])
def test_certificate_turns_on_tls_where_the_scheme_leaves_it_open(endpoint: str) -> None:
    assert not Options().address(endpoint)[1]
    assert Options(cacert="ca.pem").address(endpoint)[1]


def test_unix_socket_is_found_with_each_of_etcds_notations(
    command: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "localhost:1"  # as in etcd's own tests
    member = Member(command, tmp_path, FAST_FLAGS)
    member.flags = (*FAST_FLAGS, f"--listen-client-urls={member.client_url},unix://{name}")
    monkeypatch.chdir(member.directory)
    absolute = f"/proc/self/cwd/{name}" if sys.platform == "linux" else name  # within 108 bytes
    with closing(member.start()):
        for path, prefix in product((name, f"./{name}", absolute), ("unix:", "unix://")):
            with Client(prefix + path, timeout=WAIT_S) as db:
                assert db.get("k") is None


@pytest.fixture
def grpc_proxy(proxies: Proxies, etcd37_command: tuple[str, ...], tmp_path: Path) -> Iterator[str]:
    """The address of an `etcd grpc-proxy` that reaches the member through the first proxy."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = f"--endpoints={proxies[0].endpoint}", f"--listen-addr={address}"
    command = [*etcd37_command, "grpc-proxy", "start", *flags]
    with subprocess.Popen(command, cwd=tmp_path) as process:
        yield address
        process.kill()


def test_leases_and_concurrent_watches_work_through_grpc_proxy(
    connect: ClientFactory, grpc_proxy: str, background: ThreadPoolExecutor
) -> None:
    db = connect(grpc_proxy)
    # A starved proxy can drop its first response. The next one follows after a third of the TTL.
    assert db.renew_lease(db.grant_lease(45).id) == 45
    keys = [b"%d" % number for number in range(40)]
    for key, watch in zip(keys, list(background.map(db.watch, keys)), strict=True):
        db.put(key, key)
        assert wait_for_values(watch, 1) == [key]


def test_watch_is_created_although_grpc_proxy_loses_its_member(
    db: Client, connect: ClientFactory, grpc_proxy: str, proxies: Proxies
) -> None:
    def disconnect() -> None:
        proxies[0].kill()
        proxies[0].restore()

    proxies[0].fail_at(b"watched-key", disconnect)
    watch = connect(grpc_proxy).watch("watched-key")
    db.put("watched-key", "v")
    assert wait_for_values(watch, 1) == [b"v"]
