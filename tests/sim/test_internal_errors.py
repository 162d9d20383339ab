"""Injects an exception at every line of applying a request, which must fail alone on all members.

Two state machines apply the same log. For each request, both raise an exception at its first line,
then at its second, and so on, until it completes. A third state machine never sees the failed
requests. All three must be identical after each entry, in memory and in their tables, and after a
restart.
"""

import gc
import sys
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any, Final

import pytest

import rusd
from rusd.auth.store import AuthIdentity
from rusd.mvcc.execution.txn import WriteOutcome, WriteResult
from rusd.mvcc.store.backend import scan, scan_prefix
from rusd.mvcc.store.hashing import hash_history
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.limits import KEYSPACE_LIMITS, KeyspaceLimits
from rusd.mvcc.store.metadata import ConsistentIndex
from rusd.pb.auth_pb2 import Permission
from rusd.pb.membership_pb2 import Resolution
from rusd.pb.peer_pb2 import MemberKey
from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest
from rusd.pb.rpc_pb2 import (
    NOSPACE,
    AlarmRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserAddRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseCheckpoint,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    Member,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from rusd.pb.settings_pb2 import SettingChange
from rusd.runtime.replicated_rules import KeyCountRules
from rusd.runtime.steps import Steps, run_to_completion
from rusd.statemachine.alarms import NoSpaceError
from rusd.statemachine.apply import Applier, InternalError, RequestHandler
from rusd.statemachine.entry import EntryRequest, RequestKind, encode, encode_identity
from rusd.statemachine.lessor import ROW_PREFIX, LeaseExpireRequest, Lessor
from rusd.statemachine.membership import Membership
from rusd.storage.engine import Engine
from tests.support.mvcc.keyspace_harness import fresh_directory
from tests.support.mvcc.prefix_quota_recount import tracked_usage
from tests.support.prefix_quota_requests import if_exists

TRACED_PATH_PREFIXES: Final = tuple(
    f"{Path(rusd.__file__).parent}/{path}"
    for path in ("mvcc", "statemachine/lessor.py", "auth", "node")
)
"""The path prefixes of the code in which exceptions are injected. A library's exception acts the
same.
"""


class InjectedError(Exception):
    """The injected exception."""


class StandaloneStateMachine:
    """One member's state machine, with its own database."""

    def __init__(self, directory: Path, limits: KeyspaceLimits = KEYSPACE_LIMITS) -> None:
        self.directory = directory
        self._limits = limits
        self.open()

    def open(self) -> None:
        self.engine = Engine(self.directory)
        state = self.engine.tables.state
        lessor = Lessor(lambda: 0.0)
        lessor.load(scan_prefix(state, ROW_PREFIX))
        keyspace = Keyspace(self.engine.tables, lessor, limits=self._limits)
        keyspace.has_watchers = True
        membership = Membership.load(state)
        if membership is None:
            membership = Membership(1, 1, {1: Member(ID=1)})
            for row in membership.rows():
                keyspace.set_state_row(*row)
            keyspace.state.consistent_index = ConsistentIndex(1, 1)
            keyspace.write()
        self.applier = Applier(keyspace, lessor, membership, lambda *_: None)

    def restart(self) -> None:
        self.engine.close()
        vars(self.applier.keyspace).clear()
        vars(self.engine).clear()
        gc.collect()  # tracebacks refer to the tables, which hold the database's lock
        self.open()

    def apply(
        self, position: int, requests: list[tuple[int, bytes]], fault: "LineFault | None" = None
    ) -> list[Exception]:
        """Applies an entry, injecting the fault into its second-to-last request. Returns the
        errors.
        """
        batch = [EntryRequest(kind, message) for kind, message in requests]
        work = self.applier.decode_entry(1, position, encode(batch, 1, position))
        if fault is not None:
            kind = work.requests[-2].kind
            faulty_request = work.requests[-2].parsed
            handle = self.applier.handlers[kind]
            self.applier.handlers[kind] = lambda request: (
                fault.run_handler(handle, request) if request is faulty_request else handle(request)
            )
        for _ in self.applier.apply(work):
            pass
        self.applier._select_handlers()  # restores the original handler
        return [error for _, _, error in work.failures]

    def memory_state(self) -> dict[str, Any]:
        """Returns the in-memory state, without the tables."""
        applier = self.applier
        keyspace = applier.keyspace
        store = applier.auth_applier.store
        return {
            "revision": (keyspace.revision, keyspace.compacted_revision),
            "index": {key: keyspace.state.meta(key) for key in keyspace.state.index},
            "keys": list(keyspace.state.keys),
            "items": {key: keyspace.get(key) for key in keyspace.state.keys},
            "transactions": [
                (revision, list(made)) for revision, made in keyspace.undelivered_txns
            ],
            "leases": {
                lease.id: (lease.ttl, lease.remaining_ttl, lease.grant_index, set(lease.keys))
                for lease in applier.lessor
            },
            "auth": (store.enabled, store.revision, dict(store._users), dict(store._roles)),
            "quotas": {
                name: tracked_usage(each) for name, each in keyspace.quotas.accounts.items()
            },
            "reserve": applier.reserve.used_bytes,
            "alarms": (applier.alarms.row(), applier.alarms.automatic_row()),
            "level": applier.feature_level.number,
            "members": dict(applier.membership.members),
            "member keys": dict(applier.membership.keys),
        }

    def tables(self) -> dict[str, Any]:
        """Returns all rows except the applied index."""
        tables = self.applier.keyspace.backend
        state = dict(scan(tables.state, b"", None))
        del state[b"applied"]
        return {
            "state": state,
            "latest": dict(scan(tables.latest, b"", None)),
            "events": self.visible_rows(tables.events),
            "history": self.visible_rows(tables.history),
        }

    def visible_rows(self, table: Any) -> dict[bytes, bytes]:
        """Returns a history table's rows, except those that a large delete has written ahead."""
        last = self.applier.keyspace.revision
        of_event = table is self.applier.keyspace.backend.events
        return {
            row: value
            for row, value in scan(table, b"", None)
            if int.from_bytes((row if of_event else value)[:8], "big") <= last
        }


class LineFault:
    """Raises an exception at the nth line that a request executes."""

    def __init__(self, line: int) -> None:
        self.lines_left = line
        self.has_fired = False

    def run_handler(self, handle: RequestHandler, request: Any) -> WriteOutcome:
        sys.settrace(self._trace)
        try:
            outcome = handle(request)
        finally:
            sys.settrace(None)
        return outcome if isinstance(outcome, tuple) else self._steps(outcome)

    def _steps(self, steps: Steps[WriteResult]) -> Steps[WriteResult]:
        while True:
            sys.settrace(self._trace)
            try:
                write = next(steps)
            except StopIteration as finished:
                result: WriteResult = finished.value
                return result
            finally:
                sys.settrace(None)
            yield write

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if not frame.f_code.co_filename.startswith(TRACED_PATH_PREFIXES):
            return None
        if event == "line":
            self.lines_left -= 1
            if not self.lines_left:
                self.has_fired = True
                raise InjectedError
        return self._trace


def op(**request: Any) -> RequestOp:
    return RequestOp(**request)


def requests_of_every_kind(lessor: Lessor) -> Iterator[tuple[int, bytes]]:
    """Yields requests of every kind, in an order in which each finds the data that it needs."""

    def put(key: bytes, **more: Any) -> PutRequest:
        return PutRequest(key=key, value=b"v" * len(key), **more)

    for number in range(5):
        yield RequestKind.PUT, put(b"k%d" % number).SerializeToString()
    for lease in (7, 8, 9):
        yield RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=60).SerializeToString()
    for number in range(3, 9):
        yield RequestKind.PUT, put(b"k%d" % number, lease=7 + number % 3).SerializeToString()
    yield RequestKind.PUT, put(b"k3", prev_kv=True, ignore_lease=True).SerializeToString()
    checkpoint = LeaseCheckpointRequest(
        checkpoints=[LeaseCheckpoint(ID=8, remaining_TTL=9, grant_index=lessor.get(8).grant_index)]
    )
    yield RequestKind.LEASE_CHECKPOINT, checkpoint.SerializeToString()
    nested = TxnRequest(success=[op(request_put=put(b"n", lease=9))])
    writes = TxnRequest(
        compare=[Compare(key=b"k1", target=Compare.VERSION, version=1)],
        success=[
            op(request_put=put(b"t")),
            op(request_delete_range=DeleteRangeRequest(key=b"k0", range_end=b"k2", prev_kv=True)),
            op(request_txn=nested),
            op(request_range=RangeRequest(key=b"k", range_end=b"l")),
            op(request_range=RangeRequest(key=b"k", range_end=b"l", revision=4)),
        ],
    )
    yield RequestKind.TXN, writes.SerializeToString()
    guarded = TxnRequest(
        compare=[Compare(key=b"new", target=Compare.MOD, mod_revision=0)],
        success=[op(request_put=put(b"new"))],
    )
    yield RequestKind.TXN, guarded.SerializeToString()
    yield RequestKind.QUOTA_SET, PrefixQuota(prefix=b"k", max_keys=99).SerializeToString()
    yield RequestKind.QUOTA_COUNT, b""
    yield RequestKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7).SerializeToString()
    yield RequestKind.LEASE_EXPIRE, LeaseExpireRequest(8, lessor.get(8).grant_index).encode()
    yield RequestKind.COMPACT, CompactionRequest(revision=5).SerializeToString()
    yield RequestKind.MEMBER, Member(ID=1, name="a", clientURLs=["http://a"]).SerializeToString()
    yield RequestKind.LEVEL, b"\x04"
    hosts = SettingChange(expected={"name": "hosts"}, setting={"name": "hosts", "origin": "SET"})
    yield RequestKind.SETTING, hosts.SerializeToString()
    yield RequestKind.MEMBER_KEY, MemberKey(member_id=1, public_key=b"k").SerializeToString()
    yield RequestKind.RESOLUTION, Resolution(id=1).SerializeToString()
    yield RequestKind.ROLE_ADD, AuthRoleAddRequest(name="root").SerializeToString()
    for user in ("root", "alice"):
        added = AuthUserAddRequest(name=user, hashedPassword="x")
        yield RequestKind.USER_ADD, added.SerializeToString()
        granted = AuthUserGrantRoleRequest(user=user, role="root")
        yield RequestKind.USER_GRANT_ROLE, granted.SerializeToString()
    permission = Permission(key=b"a", range_end=b"z", permType=Permission.READWRITE)
    yield RequestKind.ROLE_ADD, AuthRoleAddRequest(name="r").SerializeToString()
    grant = AuthRoleGrantPermissionRequest(name="r", perm=permission)
    yield RequestKind.ROLE_GRANT_PERMISSION, grant.SerializeToString()
    yield RequestKind.AUTH_ENABLE, AuthEnableRequest().SerializeToString()
    yield RequestKind.PUT, put(b"k").SerializeToString()
    yield RequestKind.USER_DELETE, AuthUserDeleteRequest(name="alice").SerializeToString()
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE)
    yield RequestKind.AUTOMATIC_ALARM, alarm.SerializeToString()
    yield RequestKind.ALARM, alarm.SerializeToString()
    yield RequestKind.TXN, if_exists(b"k", put(b"k")).SerializeToString()
    yield RequestKind.QUOTA_DELETE, QuotaDeleteRequest(prefix=b"k").SerializeToString()
    yield (
        RequestKind.DELETE_RANGE,
        DeleteRangeRequest(key=b"a", range_end=b"\0").SerializeToString(),
    )


@pytest.fixture
def directory() -> Iterator[Path]:
    with fresh_directory() as path:
        yield path


@pytest.mark.timeout(600)  # about 4,000 injections, each with a comparison
@pytest.mark.parametrize(
    ("large", "stride"),
    [pytest.param(10**6, 1, marks=pytest.mark.slow), (1, 5)],
    ids=["one step", "incremental"],
)
@pytest.mark.interpreted
def test_exception_at_any_line_of_a_request_changes_no_state(
    large: int, stride: int, directory: Path
) -> None:
    limits = KeyspaceLimits(KeyCountRules(max_small_request_keys=large, staged_keys_per_step=2))
    first, second, other = members = [
        StandaloneStateMachine(directory / name, limits) for name in "abc"
    ]
    identity = RequestKind.IDENTITY, encode_identity(AuthIdentity("root", 99))
    before, after = (
        (RequestKind.PUT, PutRequest(key=key, value=b"1").SerializeToString())
        for key in (b"b", b"a")
    )
    position = 1
    for request in requests_of_every_kind(other.applier.lessor):
        line = 1 - stride
        has_fired = True
        while has_fired:
            line += stride
            position += 1
            # Most entries have no other requests, so that there is little to compare.
            neighbours = [before] if line % 150 == 1 else []
            entry = [identity, *neighbours, request, after if neighbours else identity]
            faults = LineFault(line), LineFault(line)
            for member, fault in zip((first, second), faults, strict=True):
                errors = member.apply(position, entry, fault)
                # The other requests are rejected once an alarm is active.
                own = [type(each) for each in errors if type(each) is not NoSpaceError]
                assert own == [InternalError] * fault.has_fired
            has_fired = faults[0].has_fired
            other.apply(position, [each for each in entry if each is not request or not has_fired])
            where = RequestKind(request[0]).name, line
            assert first.memory_state() == second.memory_state() == other.memory_state(), where
            if neighbours or not has_fired:
                assert first.tables() == second.tables() == other.tables(), where
            for member in members:
                member.applier.keyspace.undelivered_txns.clear()
    for member in members:
        member.restart()
    assert first.memory_state() == second.memory_state() == other.memory_state()
    assert first.tables() == second.tables() == other.tables()
    hashes = {run_to_completion(hash_history(member.applier.keyspace, 0)) for member in members}
    assert len(hashes) == 1
    for member in members:
        member.engine.close()  # else RocksDB may still write while the directory is removed
