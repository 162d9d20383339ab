"""Small requests are applied at once, and no write batch boundary changes what an entry does."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.errors import BackendError
from rusd.pb import rpc_pb2 as rpc
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import EntryRequest, RequestKind, encode
from rusd.statemachine.membership import Membership
from tests.support.limits import limits_with_rules
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.prefix_quota_requests import put, txn

_LEASE = 7
_SMALL_KEYS = 6
_DELETE = rpc.DeleteRangeRequest(key=b"k", range_end=b"l")
_DELETES = {
    "range": EntryRequest(RequestKind.DELETE_RANGE, _DELETE.SerializeToString()),
    "txn": EntryRequest(RequestKind.TXN, txn(put(b"z"), _DELETE).SerializeToString()),
    "lease": EntryRequest(
        RequestKind.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=_LEASE).SerializeToString()
    ),
}
_PUT = EntryRequest(RequestKind.PUT, put(b"a").SerializeToString())
_LIMITS = limits_with_rules(max_small_request_keys=_SMALL_KEYS, max_unprepared_keys=1)


def member_with(directory: Path, key_count: int) -> KeyspaceHarness:
    member = KeyspaceHarness(directory, (_LEASE,), limits=_LIMITS)
    for number in range(key_count):
        member.execute(rpc.PutRequest(key=b"k%d" % number, lease=_LEASE))
    member.keyspace.write()
    return member


def apply(member: KeyspaceHarness, *requests: EntryRequest) -> Iterator[object]:
    applier = Applier(member.keyspace, member.leases, Membership(1, 1), lambda *_: None)
    context = applier.decode_entry(1, 1, encode(list(requests), 1, 1))
    yield from applier.apply(context)
    assert not context.failures


def stored_rows(member: KeyspaceHarness) -> list[list[tuple[bytes, bytes]]]:
    return [list(scan(table, b"", None)) for table in member.keyspace.backend.by_name().values()]


@pytest.mark.medium
@pytest.mark.parametrize("name", _DELETES)
@pytest.mark.parametrize("key_count", [_SMALL_KEYS, _SMALL_KEYS + 1])
def test_only_a_large_request_yields(tmp_path: Path, name: str, key_count: int) -> None:
    with closing(member_with(tmp_path, key_count)) as member:
        assert bool(list(apply(member, _DELETES[name]))) == (key_count > _SMALL_KEYS)


@pytest.mark.medium
@pytest.mark.parametrize("name", _DELETES)
def test_large_request_is_prepared_in_several_steps(tmp_path: Path, name: str) -> None:
    """A single pause would only postpone it to the next batch."""
    with closing(member_with(tmp_path, _LIMITS.rules.staged_keys_per_step + 1)) as member:
        assert len(list(apply(member, _DELETES[name]))) > 1


@pytest.mark.medium
@pytest.mark.parametrize("name", _DELETES)
@pytest.mark.parametrize("key_count", [_SMALL_KEYS, _SMALL_KEYS + 1])
def test_replay_from_any_step_writes_the_same_rows(
    tmp_path: Path, name: str, key_count: int
) -> None:
    """The first put leaves no room in the batch, but is not part of it in the replay."""
    entry = _PUT, _DELETES[name], _PUT
    crashes = []
    with closing(member_with(tmp_path / "member", key_count)) as member:
        for step, _ in enumerate(apply(member, *entry)):
            directory = tmp_path / str(step)
            directory.mkdir()
            member.engine.checkpoint(directory / "keyspace")
            crashes.append(directory)
        expected = stored_rows(member)
    assert crashes
    for directory in crashes:
        with closing(KeyspaceHarness(directory, (_LEASE,), limits=_LIMITS)) as restarted:
            list(apply(restarted, *entry))
            assert stored_rows(restarted) == expected


@pytest.mark.parametrize(("earlier_steps", "remaining_keys"), [(0, _SMALL_KEYS + 1), (1, 0)])
def test_large_request_checks_for_a_write_stall_before_and_after_it(
    tmp_path: Path, earlier_steps: int, remaining_keys: int
) -> None:
    """The check is made to fail, because a real stall would block the write that precedes it."""
    with closing(member_with(tmp_path, _SMALL_KEYS + 1)) as member:
        steps = apply(member, _DELETES["range"], _PUT)
        for _ in range(earlier_steps):
            next(steps)
        options: Any = member.keyspace.backend.no_wait_options
        options.sync = True  # invalid without RocksDB's WAL
        with pytest.raises(BackendError):
            list(steps)
        assert len(member.keyspace.state) == remaining_keys
