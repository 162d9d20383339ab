"""Who may call each gRPC method while auth is enabled. An unlisted method requires root."""

from enum import Enum, auto
from typing import Final

from rusd.auth.store import Identity
from rusd.statemachine.authorizer import Rights


class Need(Enum):
    """Who may call a gRPC method, and when that is checked."""

    NOTHING = auto()
    """No login is required, and an invalid token is ignored."""
    READ = auto()
    """Like `PER_REQUEST`, but the token is resolved when the read is served, not on arrival."""
    OWN = auto()
    """Checked for each request, by the service or by the state machine when it applies it."""
    INNER = auto()
    """Any user may call. The calls that the service makes on the user's behalf are checked too."""
    USER = auto()
    """Any user may call."""
    ROOT = auto()
    """Only users with the role root may call."""


# As in etcd since the fixes of CVE-2026-33413: earlier versions let any client list the members,
# raise alarms and compact.
NEEDS: Final = {
    "/etcdserverpb.KV/Range": Need.READ,
    "/etcdserverpb.KV/RangeStream": Need.OWN,
    "/etcdserverpb.KV/Put": Need.OWN,
    "/etcdserverpb.KV/DeleteRange": Need.OWN,
    "/etcdserverpb.KV/Txn": Need.OWN,
    "/etcdserverpb.KV/Compact": Need.OWN,
    "/etcdserverpb.Watch/Watch": Need.OWN,
    "/etcdserverpb.Lease/LeaseGrant": Need.USER,
    "/etcdserverpb.Lease/LeaseRevoke": Need.OWN,
    "/etcdserverpb.Lease/LeaseKeepAlive": Need.USER,
    "/etcdserverpb.Lease/LeaseTimeToLive": Need.USER,
    "/etcdserverpb.Lease/LeaseLeases": Need.USER,
    "/etcdserverpb.Cluster/MemberList": Need.USER,
    "/etcdserverpb.Cluster/MemberAdd": Need.ROOT,
    "/etcdserverpb.Cluster/MemberRemove": Need.ROOT,
    "/etcdserverpb.Cluster/MemberUpdate": Need.ROOT,
    "/etcdserverpb.Cluster/MemberPromote": Need.ROOT,
    # Any user may list alarms. Raising or clearing one requires root, checked when it is applied.
    "/etcdserverpb.Maintenance/Alarm": Need.USER,
    "/etcdserverpb.Maintenance/Status": Need.USER,  # for root only before etcd 3.7.1
    "/etcdserverpb.Maintenance/Defragment": Need.ROOT,
    "/etcdserverpb.Maintenance/Hash": Need.ROOT,
    "/etcdserverpb.Maintenance/HashKV": Need.ROOT,
    "/etcdserverpb.Maintenance/Snapshot": Need.ROOT,
    "/etcdserverpb.Maintenance/MoveLeader": Need.ROOT,
    "/etcdserverpb.Maintenance/Downgrade": Need.ROOT,
    "/rusd.Overview/Members": Need.USER,  # as Status and MemberList
    "/rusd.Overview/Finalize": Need.ROOT,
    "/etcdserverpb.Auth/Authenticate": Need.NOTHING,
    "/etcdserverpb.Auth/AuthEnable": Need.OWN,
    "/etcdserverpb.Auth/AuthDisable": Need.OWN,
    "/etcdserverpb.Auth/AuthStatus": Need.OWN,  # for any client; for root only before etcd 3.6
    "/etcdserverpb.Auth/UserAdd": Need.OWN,
    "/etcdserverpb.Auth/UserGet": Need.OWN,
    "/etcdserverpb.Auth/UserList": Need.OWN,
    "/etcdserverpb.Auth/UserDelete": Need.OWN,
    "/etcdserverpb.Auth/UserChangePassword": Need.OWN,
    "/etcdserverpb.Auth/UserGrantRole": Need.OWN,
    "/etcdserverpb.Auth/UserRevokeRole": Need.OWN,
    "/etcdserverpb.Auth/RoleAdd": Need.OWN,
    "/etcdserverpb.Auth/RoleGet": Need.OWN,
    "/etcdserverpb.Auth/RoleList": Need.OWN,
    "/etcdserverpb.Auth/RoleDelete": Need.OWN,
    "/etcdserverpb.Auth/RoleGrantPermission": Need.OWN,
    "/etcdserverpb.Auth/RoleRevokePermission": Need.OWN,
    # Each requires read permission for the range that it queries.
    "/rusd.Insight/Usage": Need.OWN,
    "/rusd.Insight/Top": Need.OWN,
    "/rusd.Insight/History": Need.OWN,
    "/rusd.Insight/Diff": Need.OWN,
    "/rusd.Insight/Search": Need.OWN,
    "/rusd.Insight/KeysAt": Need.OWN,
    "/rusd.Insight/ArchivedHistory": Need.OWN,
    "/rusd.Insight/RevisionAt": Need.USER,
    "/rusd.Insight/Yaml": Need.USER,
    # These call the services above with the caller's token.
    "/v3lockpb.Lock/Lock": Need.INNER,
    "/v3lockpb.Lock/Unlock": Need.INNER,
    "/v3electionpb.Election/Campaign": Need.INNER,
    "/v3electionpb.Election/Proclaim": Need.INNER,
    "/v3electionpb.Election/Leader": Need.INNER,
    "/v3electionpb.Election/Observe": Need.INNER,
    "/v3electionpb.Election/Resign": Need.INNER,
    # These reveal no stored data.
    "/grpc.health.v1.Health/Check": Need.NOTHING,
    "/grpc.health.v1.Health/Watch": Need.NOTHING,
}


def need(path: str) -> Need:
    """Returns the access level of the gRPC method at `path`."""
    return NEEDS.get(path, Need.ROOT)


def check(rights: Rights, need: Need, identity: Identity | None) -> None:
    """Raises an `AuthError` if the access level requires a user or root, and the caller is
    not one.
    """
    if need in (Need.USER, Need.INNER):
        rights.user(identity)
    elif need is Need.ROOT:
        rights.admin(identity)
