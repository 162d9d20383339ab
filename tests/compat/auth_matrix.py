"""The expected result of every gRPC method for each kind of caller, with auth enabled.

`user` has read-write permission on [k, l), which most requests need. `other_user` has it on [x, y)
only. `root` has the root role. A user gets the same results with a certificate as with a token. An
expired token is treated like an invalid one.

The expected results are rusd's. A row's `etcd` field lists where etcd 3.5.30 differs, either
because a later etcd fixed a bug or because rusd checks the token before it validates the request.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TypedDict, Unpack

from google.protobuf.message import Message

from rusd.pb import auth_pb2 as auth
from rusd.pb import election_pb2 as election
from rusd.pb import lock_pb2 as lock
from rusd.pb import rpc_pb2 as rpc
from tests.methods import METHODS

OK = "OK"
NOBODY = "INVALID_ARGUMENT etcdserver: user name is empty"
UNKNOWN_TOKEN = "UNAUTHENTICATED etcdserver: invalid auth token"
DENIED = "PERMISSION_DENIED etcdserver: permission denied"

CALLERS = ("anonymous", "bad_token", "expired_token", "other_user", "user", "root", "certificate")

Step = tuple[str, Message]


@dataclass(frozen=True, slots=True)
class Row:
    """A request and its expected result for each caller: OK, or a status code and message."""

    path: str
    what: str
    request: Message
    other_user: str = DENIED
    user: str = OK
    root: str = OK
    anonymous: str = NOBODY
    bad_token: str = UNKNOWN_TOKEN
    """The result for an invalid or expired token."""
    etcd: Mapping[str, str] = field(default_factory=dict)
    """etcd's results where they differ, by caller. `bad_token` covers expired tokens too."""
    before: tuple[Step, ...] = ()
    """Calls that root makes before the request."""
    after: tuple[Step, ...] = ()
    in_etcd: bool = True
    """False for a method that etcd 3.5 does not have."""

    def expected(self, caller: str) -> str:
        """Returns the result that rusd must give `caller`."""
        found: str = getattr(self, _alike(caller))
        return found

    def expected_of_etcd(self, caller: str) -> str:
        """Returns the result that etcd 3.5.30 gives `caller`."""
        return self.etcd.get(_alike(caller), self.expected(caller))

    def __str__(self) -> str:
        return f"{self.path.rsplit('/', 1)[1]}-{self.what}"


def _alike(caller: str) -> str:
    return {"expired_token": "bad_token", "certificate": "user"}.get(caller, caller)


class _Expected(TypedDict, total=False):
    """The optional fields of a row."""

    path: str
    other_user: str
    user: str
    root: str
    anonymous: str
    bad_token: str
    etcd: Mapping[str, str]
    before: tuple[Step, ...]
    after: tuple[Step, ...]
    in_etcd: bool


# etcd 3.5 does not map these errors to gRPC status codes (etcd pull request 15759).
_BARE = {
    "anonymous": "UNKNOWN auth: user name is empty",
    "bad_token": "UNKNOWN auth: invalid auth token",
    "other_user": "UNKNOWN auth: permission denied",
    "user": "UNKNOWN auth: permission denied",
}
# Lock and Election call KV and Lease on the client's behalf, and report their errors as UNKNOWN.
_THROUGH: _Expected = {
    "anonymous": "UNKNOWN etcdserver: user name is empty",
    "bad_token": "UNKNOWN etcdserver: invalid auth token",
    "other_user": "UNKNOWN etcdserver: permission denied",
}


_BY_REQUEST = {method.request: path for path, method in reversed(METHODS.items())}
"""Maps each request class to the path of the first method that takes it."""


def _row(what: str, request: Message, **expected: Unpack[_Expected]) -> Row:
    return replace(Row(_BY_REQUEST[type(request)], what, request), **expected)


def _watch(what: str, create: rpc.WatchCreateRequest, **expected: Unpack[_Expected]) -> Row:
    return _row(what, rpc.WatchRequest(create_request=create), **expected)


def _root(what: str, request: Message, **expected: Unpack[_Expected]) -> Row:
    """Returns a row for a call that only root may make."""
    return replace(_row(what, request, user=DENIED), **expected)


def _any(what: str, request: Message, **expected: Unpack[_Expected]) -> Row:
    """Returns a row for a call that any authenticated user may make."""
    return replace(_row(what, request, other_user=OK), **expected)


def _through(what: str, request: Message, **expected: Unpack[_Expected]) -> Row:
    """Returns a row for a call to the Lock or Election service."""
    return replace(_row(what, request, **_THROUGH), **expected)


def _txn(*operations: rpc.RequestOp, otherwise: tuple[rpc.RequestOp, ...] = ()) -> rpc.TxnRequest:
    return rpc.TxnRequest(success=operations, failure=otherwise)


def _range(key: bytes, end: bytes = b"") -> rpc.RequestOp:
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=key, range_end=end))


def _put(key: bytes, lease: int = 0, prev_kv: bool = False) -> rpc.RequestOp:
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, lease=lease, prev_kv=prev_kv))


def _delete(key: bytes, prev_kv: bool = False) -> rpc.RequestOp:
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key, prev_kv=prev_kv))


def _compare(key: bytes, end: bytes = b"") -> rpc.TxnRequest:
    return rpc.TxnRequest(compare=[rpc.Compare(key=key, range_end=end)])


# Lease 10 has no keys, and 11 has k-leased. Lease 12 has z-leased, and is granted per row.
_OTHERS_LEASE: tuple[Step, ...] = (
    ("LeaseGrant", rpc.LeaseGrantRequest(ID=12, TTL=9000)),
    ("Put", rpc.PutRequest(key=b"z-leased", lease=12)),
)
_NO_OTHERS_LEASE: tuple[Step, ...] = (("LeaseRevoke", rpc.LeaseRevokeRequest(ID=12)),)
_LEASE_EXISTS = "FAILED_PRECONDITION etcdserver: lease already exists"
_NO_SUCH_LEASE = "NOT_FOUND etcdserver: requested lease not found"
_NO_SUCH_MEMBER = "NOT_FOUND etcdserver: member not found"
_NO_SUCH_USER = "FAILED_PRECONDITION etcdserver: user name not found"
_NO_SUCH_ROLE = "FAILED_PRECONDITION etcdserver: role name not found"
_NO_KEY = "INVALID_ARGUMENT etcdserver: key is not provided"
_BAD_MANAGEMENT = "INVALID_ARGUMENT etcdserver: invalid auth management"
_FUTURE = "OUT_OF_RANGE etcdserver: mvcc: required revision is a future revision"
_BAD_URLS = "INVALID_ARGUMENT etcdserver: given member URLs are invalid"

_RANGE_STREAM = "/etcdserverpb.KV/RangeStream"
_LEADER_KEY = election.LeaderKey(name=b"k-election", key=b"k-election/a", rev=1, lease=10)
_CAMPAIGN = election.CampaignRequest(name=b"k-election", lease=10, value=b"v")
_LEADS: tuple[Step, ...] = (("Campaign", _CAMPAIGN),)

ROWS: tuple[Row, ...] = (
    _row("own key", rpc.RangeRequest(key=b"k1")),
    _row("own key serializable", rpc.RangeRequest(key=b"k1", serializable=True)),
    _row("own range", rpc.RangeRequest(key=b"k", range_end=b"l")),
    _row("range exceeds permission", rpc.RangeRequest(key=b"k", range_end=b"m"), user=DENIED),
    _row("from-key", rpc.RangeRequest(key=b"k", range_end=b"\0"), user=DENIED),
    _row("count", rpc.RangeRequest(key=b"z", count_only=True), user=DENIED),
    _row(
        "future revision", rpc.RangeRequest(key=b"k1", revision=10**6), user=_FUTURE, root=_FUTURE
    ),
    _row(
        "no key",
        rpc.RangeRequest(),
        anonymous=_NO_KEY,
        other_user=_NO_KEY,
        user=_NO_KEY,
        root=_NO_KEY,
        etcd={"bad_token": _NO_KEY},
    ),
    _row(
        "own range", rpc.RangeRequest(key=b"k", range_end=b"l"), path=_RANGE_STREAM, in_etcd=False
    ),
    _row(
        "from-key",
        rpc.RangeRequest(key=b"k", range_end=b"\0"),
        user=DENIED,
        path=_RANGE_STREAM,
        in_etcd=False,
    ),
    _row("own key", rpc.PutRequest(key=b"k2")),
    _row("prev_kv", rpc.PutRequest(key=b"k2", prev_kv=True)),
    _row("other key", rpc.PutRequest(key=b"z"), user=DENIED),
    _row("own lease", rpc.PutRequest(key=b"k2", lease=11)),
    _row(
        "others' lease",
        rpc.PutRequest(key=b"k2", lease=12),
        user=DENIED,
        before=_OTHERS_LEASE,
        after=(("Put", rpc.PutRequest(key=b"k2")), *_NO_OTHERS_LEASE),
    ),
    _row(
        "no such lease",
        rpc.PutRequest(key=b"k2", lease=99),
        user=_NO_SUCH_LEASE,
        root=_NO_SUCH_LEASE,
    ),
    _row("own key", rpc.DeleteRangeRequest(key=b"k9")),
    _row("prev_kv", rpc.DeleteRangeRequest(key=b"k9", prev_kv=True)),
    _row(
        "range exceeds permission", rpc.DeleteRangeRequest(key=b"k9", range_end=b"m"), user=DENIED
    ),
    _row("from-key", rpc.DeleteRangeRequest(key=b"zz", range_end=b"\0"), user=DENIED),
    # An empty transaction needs no permission.
    _row("empty", rpc.TxnRequest(), anonymous=OK, other_user=OK),
    _row("compare", _compare(b"k1")),
    _row("compare other key", _compare(b"z"), user=DENIED),
    _row("compare from-key", _compare(b"k", b"\0"), user=DENIED),
    _row("range", _txn(_range(b"k1"))),
    _row("range from-key", _txn(_range(b"k", b"\0")), user=DENIED),
    _row("put", _txn(_put(b"k1", prev_kv=True))),
    _row("delete", _txn(_delete(b"k9", prev_kv=True))),
    _row("branch not taken", _txn(_put(b"k1"), otherwise=(_put(b"z"),)), user=DENIED),
    _row("nested", _txn(rpc.RequestOp(request_txn=_txn(_range(b"k1"))))),
    _row("nested other", _txn(rpc.RequestOp(request_txn=_txn(_range(b"z")))), user=DENIED),
    _row(
        "others' lease",
        _txn(_put(b"k2", lease=12)),
        user=DENIED,
        before=_OTHERS_LEASE,
        after=(("Put", rpc.PutRequest(key=b"k2")), *_NO_OTHERS_LEASE),
    ),
    _row("to 1", rpc.CompactionRequest(revision=10**6), user=DENIED, root=_FUTURE),
    _watch("own key", rpc.WatchCreateRequest(key=b"k1")),
    _watch("own range", rpc.WatchCreateRequest(key=b"k", range_end=b"l")),
    _watch(
        "range exceeds permission", rpc.WatchCreateRequest(key=b"k", range_end=b"m"), user=DENIED
    ),
    # GHSA-xg4h-6gfc-h4m8: fixed in etcd 3.5.33.
    _watch(
        "from-key",
        rpc.WatchCreateRequest(key=b"k", range_end=b"\0"),
        user=DENIED,
        etcd={"user": OK},
    ),
    _watch("everything", rpc.WatchCreateRequest(key=b"\0", range_end=b"\0"), user=DENIED),
    _watch("no key", rpc.WatchCreateRequest(), user=DENIED),
    _any(
        "id in use",
        rpc.LeaseGrantRequest(TTL=9, ID=10),
        other_user=_LEASE_EXISTS,
        user=_LEASE_EXISTS,
        root=_LEASE_EXISTS,
    ),
    _any("new", rpc.LeaseGrantRequest(TTL=9)),
    _row(
        "own",
        rpc.LeaseRevokeRequest(ID=13),
        before=(
            ("LeaseGrant", rpc.LeaseGrantRequest(ID=13, TTL=9000)),
            ("Put", rpc.PutRequest(key=b"k-13", lease=13)),
        ),
    ),
    _row(
        "others'",
        rpc.LeaseRevokeRequest(ID=12),
        user=DENIED,
        before=_OTHERS_LEASE,
        after=_NO_OTHERS_LEASE,
    ),
    _row(
        "none",
        rpc.LeaseRevokeRequest(ID=99),
        other_user=_NO_SUCH_LEASE,
        user=_NO_SUCH_LEASE,
        root=_NO_SUCH_LEASE,
    ),
    _row("own", rpc.LeaseKeepAliveRequest(ID=11)),
    _row(
        "others'",
        rpc.LeaseKeepAliveRequest(ID=12),
        user=DENIED,
        before=_OTHERS_LEASE,
        after=_NO_OTHERS_LEASE,
    ),
    _any("without keys", rpc.LeaseKeepAliveRequest(ID=10)),
    _any("none", rpc.LeaseKeepAliveRequest(ID=99)),
    _any("time", rpc.LeaseTimeToLiveRequest(ID=11)),
    _any("none", rpc.LeaseTimeToLiveRequest(ID=99, keys=True)),
    _row("own keys", rpc.LeaseTimeToLiveRequest(ID=11, keys=True)),
    _row(
        "others' keys",
        rpc.LeaseTimeToLiveRequest(ID=12, keys=True),
        user=DENIED,
        before=_OTHERS_LEASE,
        after=_NO_OTHERS_LEASE,
    ),
    _row("with own keys", rpc.LeaseLeasesRequest()),
    _row(
        "with others' keys",
        rpc.LeaseLeasesRequest(),
        user=DENIED,
        before=_OTHERS_LEASE,
        after=_NO_OTHERS_LEASE,
    ),
    _any("plain", rpc.MemberListRequest()),
    _any("linearizable", rpc.MemberListRequest(linearizable=True)),
    _root(
        "no URL",
        rpc.MemberAddRequest(),
        root=_BAD_URLS,
        etcd=dict.fromkeys(("anonymous", "bad_token", "other_user", "user"), _BAD_URLS),
    ),
    _root("none", rpc.MemberRemoveRequest(ID=5), root=_NO_SUCH_MEMBER),
    _root(
        "none", rpc.MemberUpdateRequest(ID=5, peerURLs=["http://127.0.0.1:1"]), root=_NO_SUCH_MEMBER
    ),
    _root("none", rpc.MemberPromoteRequest(ID=5), root=_NO_SUCH_MEMBER),
    _any("get", rpc.AlarmRequest()),
    _root("deactivate", rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, alarm=rpc.NOSPACE)),
    _root(
        "activate",
        rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.CORRUPT, memberID=5),
        after=(
            (
                "Alarm",
                rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, alarm=rpc.CORRUPT, memberID=5),
            ),
        ),
    ),
    # Open to any user since etcd 3.5.32 and 3.6.13 (etcd's pull request 21666).
    _any("plain", rpc.StatusRequest(), etcd={"other_user": DENIED, "user": DENIED}),
    _root("plain", rpc.DefragmentRequest(), etcd=_BARE),
    _root("plain", rpc.HashRequest(), etcd=_BARE),
    _root("plain", rpc.HashKVRequest(), etcd=_BARE),
    _root("plain", rpc.SnapshotRequest(), etcd=_BARE),
    _root(
        "to none",
        rpc.MoveLeaderRequest(targetID=5),
        root="FAILED_PRECONDITION etcdserver: bad leader transferee",
    ),
    _root(
        "cancel",
        rpc.DowngradeRequest(action=rpc.DowngradeRequest.CANCEL),
        root="FAILED_PRECONDITION etcdserver: no inflight downgrade job",
    ),
    _root("again", rpc.AuthEnableRequest()),
    _root("plain", rpc.AuthDisableRequest(), after=(("AuthEnable", rpc.AuthEnableRequest()),)),
    _row(
        "plain",
        rpc.AuthStatusRequest(),
        anonymous=OK,
        other_user=OK,
        etcd={"anonymous": NOBODY, "other_user": DENIED, "user": DENIED},
    ),
    _row(
        "right password",
        rpc.AuthenticateRequest(name="user", password="password of user"),
        anonymous=OK,
        bad_token=OK,
        other_user=OK,
    ),
    _root(
        "exists",
        rpc.AuthUserAddRequest(name="user"),
        root="FAILED_PRECONDITION etcdserver: user name already exists",
    ),
    _root("no name", rpc.AuthUserAddRequest(), root=NOBODY),
    _row("oneself", rpc.AuthUserGetRequest(name="user")),
    _root("other", rpc.AuthUserGetRequest(name="root")),
    _root("none", rpc.AuthUserGetRequest(name="none"), root=_NO_SUCH_USER),
    _root("plain", rpc.AuthUserListRequest()),
    _root("none", rpc.AuthUserDeleteRequest(name="none"), root=_NO_SUCH_USER),
    _root("root", rpc.AuthUserDeleteRequest(name="root"), root=_BAD_MANAGEMENT),
    _root("none", rpc.AuthUserChangePasswordRequest(name="none", password="x"), root=_NO_SUCH_USER),
    _root("none", rpc.AuthUserGrantRoleRequest(user="none", role="none"), root=_NO_SUCH_USER),
    _root("root's", rpc.AuthUserRevokeRoleRequest(name="root", role="root"), root=_BAD_MANAGEMENT),
    _root(
        "exists",
        rpc.AuthRoleAddRequest(name="own"),
        root="FAILED_PRECONDITION etcdserver: role name already exists",
    ),
    _row("own", rpc.AuthRoleGetRequest(role="own")),
    _root("other", rpc.AuthRoleGetRequest(role="root")),
    _root("none", rpc.AuthRoleGetRequest(role="none"), root=_NO_SUCH_ROLE),
    _root("plain", rpc.AuthRoleListRequest()),
    _root("none", rpc.AuthRoleDeleteRequest(role="none"), root=_NO_SUCH_ROLE),
    _root("root", rpc.AuthRoleDeleteRequest(role="root"), root=_BAD_MANAGEMENT),
    _root(
        "none",
        rpc.AuthRoleGrantPermissionRequest(name="none", perm=auth.Permission(key=b"a")),
        root=_NO_SUCH_ROLE,
    ),
    _root("none", rpc.AuthRoleRevokePermissionRequest(role="none", key=b"a"), root=_NO_SUCH_ROLE),
    _through("own", lock.LockRequest(name=b"k-lock", lease=10)),
    _through(
        "other",
        lock.LockRequest(name=b"z-lock", lease=14),
        user=_THROUGH["other_user"],
        before=(("LeaseGrant", rpc.LeaseGrantRequest(ID=14, TTL=9000)),),
        after=(("LeaseRevoke", rpc.LeaseRevokeRequest(ID=14)),),
    ),
    _through("own", lock.UnlockRequest(key=b"k-lock/a")),
    _through("own", _CAMPAIGN),
    _through(
        "not leader",
        election.ProclaimRequest(leader=_LEADER_KEY, value=b"2"),
        user="UNKNOWN election: not leader",
        root="UNKNOWN election: not leader",
    ),
    _through("own", election.LeaderRequest(name=b"k-election"), before=_LEADS),
    _through("own", election.ResignRequest(leader=_LEADER_KEY)),
    # etcd closes the stream without an error.
    _through(
        "own",
        election.LeaderRequest(name=b"k-election"),
        path="/v3electionpb.Election/Observe",
        before=_LEADS,
        etcd=dict.fromkeys(("anonymous", "bad_token", "other_user"), "END"),
    ),
)
