"""Applies log entries to a state machine without a member around it."""

from typing import Any, Final

from rusd.auth.simple_tokens import TokenRecord
from rusd.auth.store import AuthIdentity
from rusd.mvcc.store.backend import Backend, scan, scan_prefix
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.settings_pb2 import SettingChange
from rusd.runtime.steps import run_to_completion
from rusd.statemachine.apply import REQUEST_PARSERS, Applier, ApplyContext
from rusd.statemachine.archive import ArchiveUpdate
from rusd.statemachine.entry import EntryRequest, RequestKind, encode, encode_identity
from rusd.statemachine.lessor import ROW_PREFIX, LeaseExpireRequest, Lessor
from rusd.statemachine.membership import Membership
from tests.support.limits import limits_with_rules

TERM: Final = 3
MAX_SMALL_KEYS: Final = 4
"""A request that covers more keys runs in steps."""
ROOT: Final = AuthIdentity("root", 1000)
APP: Final = AuthIdentity("app", 1000)
"""May read and write the keys that start with `a`. No auth change outdates these identities."""
ENABLE_AUTH: Final = (
    rpc.AuthUserAddRequest(name="root"),
    rpc.AuthUserGrantRoleRequest(user="root", role="root"),
    rpc.AuthUserAddRequest(name="app"),
    rpc.AuthRoleAddRequest(name="app"),
    rpc.AuthRoleGrantPermissionRequest(
        name="app", perm={"permType": "READWRITE", "key": b"a", "range_end": b"b"}
    ),
    rpc.AuthUserGrantRoleRequest(user="app", role="app"),
    rpc.AuthEnableRequest(),
)

_LIMITS: Final = limits_with_rules(max_small_request_keys=MAX_SMALL_KEYS, max_unprepared_keys=1)
_KINDS: Final[dict[object, int]] = {
    **{getattr(parse, "__self__", None): kind for kind, parse in REQUEST_PARSERS.items()},
    rpc.AlarmRequest: RequestKind.ALARM,
    rpc.PutRequest: RequestKind.PUT,
    rpc.TxnRequest: RequestKind.TXN,
    LeaseExpireRequest: RequestKind.LEASE_EXPIRE,
    ArchiveUpdate: RequestKind.ARCHIVE,
    SettingChange: RequestKind.SETTING,
    TokenRecord: RequestKind.AUTHENTICATE,
}
"""The kind of each request type. A protobuf class is found through its `FromString`."""


def entry_request(request: Any) -> EntryRequest:
    """Serializes a request. An identity, or None, names the user of the following ones."""
    if isinstance(request, EntryRequest):
        return request
    if request is None or isinstance(request, AuthIdentity):
        return EntryRequest(RequestKind.IDENTITY, encode_identity(request))
    message = request.encode() if hasattr(request, "encode") else request.SerializeToString()
    return EntryRequest(_KINDS[type(request)], message)


def memory_of(applier: Applier) -> dict[str, object]:
    """Returns the replicated state that a state machine has in memory."""
    keyspace = applier.keyspace
    auth = applier.authorizer.store
    return {
        "position": (keyspace.consistent_index, keyspace.revision, keyspace.compacted_revision),
        "keys": {key: keyspace.get(key) for key in keyspace.live_keys(b"", None)},
        "quotas": {prefix: each.quota for prefix, each in keyspace.quotas.accounts.items()},
        "leases": {
            each.id: (each.ttl, each.remaining_ttl, each.grant_index, each.keys)
            for each in applier.lessor
        },
        "membership": applier.membership,
        "auth": (auth.enabled, auth.revision),
        "users": {name: auth.find_user(name) for name in auth.users()},
        "roles": {name: auth.permissions(name) for name in auth.roles()},
        "alarms": (applier.alarms.active(), applier.alarms.automatic),
        "reserve": applier.reserve.used_bytes,
        "level": applier.feature_level.number,
        "archive": (applier.archive.values, keyspace.journal is None),
        "setting": applier.settings.row("hosts"),
        "role": (applier.role.state, applier.role.is_standby, applier.role.is_writable),
    }


class StateMachine:
    """The state machine of member 1, which is the only one. Its clock is frozen."""

    def __init__(self, tables: Backend) -> None:
        self.tables = tables
        self.internal_errors: list[tuple[type[Exception], int, bytes]] = []
        """The type of each reported error, with the kind and message of its request."""
        self.clear()

    def clear(self) -> None:
        """Deletes all data, which is much faster than opening another database."""
        for table in self.tables.by_name().values():
            for name, _ in list(scan(table, b"", None)):
                table.delete(name)
        for name, row in Membership(1, 1, {1: rpc.Member(ID=1)}).rows():
            self.tables.state.put(name, row)
        self.restart()

    def load(self) -> Applier:
        """Builds another state machine from the tables alone."""
        lessor = Lessor(lambda: 0.0)
        lessor.load(scan_prefix(self.tables.state, ROW_PREFIX))
        keyspace = Keyspace(self.tables, lessor, 1 << 20, lambda: 0.0, _LIMITS)
        membership = Membership.load(self.tables.state)
        assert membership is not None
        return Applier(keyspace, lessor, membership, self._record_error)

    def _record_error(self, error: Exception, kind: int, message: bytes) -> None:
        self.internal_errors.append((type(error), kind, message))

    def restart(self) -> None:
        self.applier = self.load()

    @property
    def keyspace(self) -> Keyspace:
        return self.applier.keyspace

    def decode(self, *requests: Any) -> ApplyContext:
        """Returns the next entry, for which clients wait. Each request's tag is its position."""
        index = self.keyspace.consistent_index.log_index + 1
        data = encode([entry_request(each) for each in requests], 1, index)
        context = self.applier.decode_entry(TERM, index, data)
        context.is_awaited = True
        for number, request in enumerate(context.requests):
            request.tag = number
        return context

    def apply(self, *requests: Any) -> list[Any]:
        """Applies an entry, and checks that a restart would lose none of it. Returns the revision
        and the response body, or the error's type, for each request other than an identity.
        """
        context = self.decode(*requests)
        run_to_completion(self.applier.apply(context))
        self.assert_stored()
        outcomes: list[tuple[int, object]] = [
            *((tag, (revision, body)) for _, tag, revision, body in context.results),
            *((tag, type(error)) for _, tag, error in context.failures),
        ]
        outcomes.sort(key=lambda each: each[0])
        assert [tag for tag, _ in outcomes] == list(range(len(requests)))
        return [
            each for tag, each in outcomes if context.requests[tag].kind != RequestKind.IDENTITY
        ]

    def assert_stored(self) -> None:
        assert memory_of(self.applier) == memory_of(self.load())

    def rows(self, prefix: bytes) -> dict[bytes, bytes]:
        """Returns the state table's rows below a prefix, which must end in a slash."""
        return dict(scan_prefix(self.tables.state, prefix))

    def keys(self) -> list[bytes]:
        return list(self.keyspace.live_keys(b"", None))
