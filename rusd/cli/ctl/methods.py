"""The methods of etcd's API that `rusd ctl` calls, with their message types."""

from typing import Final, Generic, NamedTuple, TypeVar

from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc

Request = TypeVar("Request", bound=Message)
Response = TypeVar("Response", bound=Message)


class Method(NamedTuple, Generic[Request, Response]):
    """A method: its path, its message types, and whether a call may be repeated."""

    path: str
    request: type[Request]
    response: type[Response]
    repeatable: bool = False
    """Repeating the call does no harm, so it may be retried at another member."""


class Service:
    def __init__(self, name: str) -> None:
        self._name = name

    def __call__(
        self,
        method: str,
        request: type[Request],
        response: type[Response],
        repeatable: bool = False,
    ) -> Method[Request, Response]:
        return Method(f"/{self._name}/{method}", request, response, repeatable)


_kv = Service("etcdserverpb.KV")
RANGE: Final = _kv("Range", rpc.RangeRequest, rpc.RangeResponse, True)
RANGE_STREAM: Final = _kv("RangeStream", rpc.RangeRequest, rpc.RangeStreamResponse, True)
PUT: Final = _kv("Put", rpc.PutRequest, rpc.PutResponse)
DELETE_RANGE: Final = _kv("DeleteRange", rpc.DeleteRangeRequest, rpc.DeleteRangeResponse)
TXN: Final = _kv("Txn", rpc.TxnRequest, rpc.TxnResponse)
COMPACT: Final = _kv("Compact", rpc.CompactionRequest, rpc.CompactionResponse)

WATCH: Final = Service("etcdserverpb.Watch")("Watch", rpc.WatchRequest, rpc.WatchResponse)

_lease = Service("etcdserverpb.Lease")
GRANT: Final = _lease("LeaseGrant", rpc.LeaseGrantRequest, rpc.LeaseGrantResponse)
REVOKE: Final = _lease("LeaseRevoke", rpc.LeaseRevokeRequest, rpc.LeaseRevokeResponse)
KEEP_ALIVE: Final = _lease("LeaseKeepAlive", rpc.LeaseKeepAliveRequest, rpc.LeaseKeepAliveResponse)
TIME_TO_LIVE: Final = _lease(
    "LeaseTimeToLive", rpc.LeaseTimeToLiveRequest, rpc.LeaseTimeToLiveResponse, True
)
LEASES: Final = _lease("LeaseLeases", rpc.LeaseLeasesRequest, rpc.LeaseLeasesResponse, True)

_cluster = Service("etcdserverpb.Cluster")
MEMBER_LIST: Final = _cluster("MemberList", rpc.MemberListRequest, rpc.MemberListResponse, True)
MEMBER_ADD: Final = _cluster("MemberAdd", rpc.MemberAddRequest, rpc.MemberAddResponse)
MEMBER_REMOVE: Final = _cluster("MemberRemove", rpc.MemberRemoveRequest, rpc.MemberRemoveResponse)
MEMBER_UPDATE: Final = _cluster("MemberUpdate", rpc.MemberUpdateRequest, rpc.MemberUpdateResponse)
MEMBER_PROMOTE: Final = _cluster(
    "MemberPromote", rpc.MemberPromoteRequest, rpc.MemberPromoteResponse
)

_maintenance = Service("etcdserverpb.Maintenance")
STATUS: Final = _maintenance("Status", rpc.StatusRequest, rpc.StatusResponse, True)
HASH_KV: Final = _maintenance("HashKV", rpc.HashKVRequest, rpc.HashKVResponse, True)
ALARM: Final = _maintenance("Alarm", rpc.AlarmRequest, rpc.AlarmResponse)
DEFRAGMENT: Final = _maintenance("Defragment", rpc.DefragmentRequest, rpc.DefragmentResponse)
SNAPSHOT: Final = _maintenance("Snapshot", rpc.SnapshotRequest, rpc.SnapshotResponse, True)
MOVE_LEADER: Final = _maintenance("MoveLeader", rpc.MoveLeaderRequest, rpc.MoveLeaderResponse)

_auth = Service("etcdserverpb.Auth")
AUTH_ENABLE: Final = _auth("AuthEnable", rpc.AuthEnableRequest, rpc.AuthEnableResponse)
AUTH_DISABLE: Final = _auth("AuthDisable", rpc.AuthDisableRequest, rpc.AuthDisableResponse)
AUTH_STATUS: Final = _auth("AuthStatus", rpc.AuthStatusRequest, rpc.AuthStatusResponse, True)
AUTHENTICATE: Final = _auth("Authenticate", rpc.AuthenticateRequest, rpc.AuthenticateResponse, True)
USER_ADD: Final = _auth("UserAdd", rpc.AuthUserAddRequest, rpc.AuthUserAddResponse)
USER_GET: Final = _auth("UserGet", rpc.AuthUserGetRequest, rpc.AuthUserGetResponse, True)
USER_LIST: Final = _auth("UserList", rpc.AuthUserListRequest, rpc.AuthUserListResponse, True)
USER_DELETE: Final = _auth("UserDelete", rpc.AuthUserDeleteRequest, rpc.AuthUserDeleteResponse)
USER_CHANGE_PASSWORD: Final = _auth(
    "UserChangePassword", rpc.AuthUserChangePasswordRequest, rpc.AuthUserChangePasswordResponse
)
USER_GRANT_ROLE: Final = _auth(
    "UserGrantRole", rpc.AuthUserGrantRoleRequest, rpc.AuthUserGrantRoleResponse
)
USER_REVOKE_ROLE: Final = _auth(
    "UserRevokeRole", rpc.AuthUserRevokeRoleRequest, rpc.AuthUserRevokeRoleResponse
)
ROLE_ADD: Final = _auth("RoleAdd", rpc.AuthRoleAddRequest, rpc.AuthRoleAddResponse)
ROLE_GET: Final = _auth("RoleGet", rpc.AuthRoleGetRequest, rpc.AuthRoleGetResponse, True)
ROLE_LIST: Final = _auth("RoleList", rpc.AuthRoleListRequest, rpc.AuthRoleListResponse, True)
ROLE_DELETE: Final = _auth("RoleDelete", rpc.AuthRoleDeleteRequest, rpc.AuthRoleDeleteResponse)
ROLE_GRANT: Final = _auth(
    "RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest, rpc.AuthRoleGrantPermissionResponse
)
ROLE_REVOKE: Final = _auth(
    "RoleRevokePermission",
    rpc.AuthRoleRevokePermissionRequest,
    rpc.AuthRoleRevokePermissionResponse,
)
