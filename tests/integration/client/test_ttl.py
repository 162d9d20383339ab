"""`put(..., ttl=)`: its leases are bounded by keys, and no key expires early."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from rusd import testing
from rusd.client import Client, LeaseNotFoundError, store
from tests.integration.client.conftest import LONG_TTL, WAIT_S, ClientFactory
from tests.support.members import Member, wait_for

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def _one_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "wall_time", lambda: 0.0)


def _put(db: Client, ttl: int, key: str = "k") -> int:
    """Writes a key, and returns its lease."""
    db.put(key, "v", ttl=ttl)
    (item,) = db.get_prefix(key)
    return item.lease


def _remaining_ttl(db: Client, lease: int) -> int:
    info = db.lease_info(lease)
    assert info is not None
    return info.remaining_ttl


def test_ttl_puts_of_concurrent_clients_leave_one_lease(
    db: Client, connect: ClientFactory, member: Member, background: ThreadPoolExecutor
) -> None:
    before = set(db.leases())
    clients = [connect(member.endpoint) for _ in range(4)]
    used = set(background.map(_put, clients * 5, [LONG_TTL] * 20))
    db.delete("k")
    assert used == {_put(db, LONG_TTL)} == set(db.leases()) - before


@pytest.mark.medium
def test_varying_ttls_share_leases_that_are_never_too_short(db: Client) -> None:
    leases = set()
    for ttl in (*range(86_010, 87_001, 90), *range(86_999, 86_000, -90), 3001, 86_500, 3000):
        leases.add(lease := _put(db, ttl))
        assert ttl <= db.renew_lease(lease) <= ttl * 1.1
    assert len(leases) == 4


def test_shortest_ttl_is_raised_by_the_server_and_reuses_its_lease(
    rusd_shared_server: testing.Member,
) -> None:
    with rusd_shared_server.client(timeout=WAIT_S) as db:
        for _ in range(10):
            with suppress(LeaseNotFoundError):  # the machine has stalled
                db.put("k", "v", ttl=1)
        assert len(db.leases()) <= 3


def test_ttl_put_restarts_its_own_key_only(db: Client) -> None:
    lease = _put(db, LONG_TTL)
    other = _put(db, LONG_TTL, "other")
    wait_for(lambda: _remaining_ttl(db, other) < LONG_TTL - 1, WAIT_S, "the leases to age")
    assert _put(db, LONG_TTL) == lease
    assert _remaining_ttl(db, lease) > _remaining_ttl(db, other)
    db.revoke_lease(lease)
    assert [item.key for item in db.get_prefix("")] == [b"other"]


def test_ttl_put_leaves_the_previous_lease_and_its_keys_alone(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = _put(db, LONG_TTL)
    db.put("attached", "v", lease=lease)
    assert _put(db, LONG_TTL // 2) != lease
    monkeypatch.setattr(store, "wall_time", lambda: float(LONG_TTL))
    assert _put(db, LONG_TTL) != lease  # the ID of a lease that may have expired is not reused
    assert db.get("attached") is not None


@pytest.mark.parametrize("foreign_ttl", [LONG_TTL - 1, LONG_TTL + 1])
def test_ttl_put_avoids_foreign_leases_with_its_ids(db: Client, foreign_ttl: int) -> None:
    for _ in range(3):
        lease = _put(db, LONG_TTL)
        assert db.renew_lease(lease) == LONG_TTL
        db.revoke_lease(lease)
        db.grant_lease(foreign_ttl, lease=lease)


def test_ttl_put_uses_the_lease_that_another_client_has_just_granted(db: Client) -> None:
    lease = _put(db, LONG_TTL)

    async def miss_once(*_: Any, **__: Any) -> int:
        del vars(db._core)["renew_lease"]
        raise LeaseNotFoundError("")

    vars(db._core)["renew_lease"] = miss_once
    assert _put(db, LONG_TTL) == lease
