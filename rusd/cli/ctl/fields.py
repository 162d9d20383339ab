"""etcdctl's `fields` output format: one `"Name" : value` line for each field of a response."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from google.protobuf.message import Message

from rusd.cli.ctl.errors import unsupported
from rusd.config.go_literals import format_bool, quote
from rusd.pb import auth_pb2 as auth
from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc


def lines(answer: Message) -> str:
    """Formats a response. Raises `CommandError` if etcdctl does not support this format for its
    type.
    """
    if type(answer) in _BODIES:
        body = _BODIES[type(answer)](answer)
    elif type(answer) in _HEADERS_ONLY:
        body = iter(())
    else:
        raise unsupported("fields")
    return "".join(f"{each}\n" for each in (*header(answer), *body))


def header(answer: Any) -> Iterator[str]:
    """Yields the lines for a response's header."""
    yield f'"ClusterID" : {answer.header.cluster_id}'
    yield f'"MemberID" : {answer.header.member_id}'
    yield f'"Revision" : {answer.header.revision}'
    yield f'"RaftTerm" : {answer.header.raft_term}'


def _pair(prefix: str, each: kv.KeyValue) -> Iterator[str]:
    yield f'"{prefix}Key" : {quote(each.key)}'
    yield f'"{prefix}CreateRevision" : {each.create_revision}'
    yield f'"{prefix}ModRevision" : {each.mod_revision}'
    yield f'"{prefix}Version" : {each.version}'
    yield f'"{prefix}Value" : {quote(each.value)}'
    yield f'"{prefix}Lease" : {each.lease}'


def _pairs(prefix: str, pairs: Iterable[kv.KeyValue]) -> Iterator[str]:
    for each in pairs:
        yield from _pair(prefix, each)


def _range(answer: rpc.RangeResponse) -> Iterator[str]:
    yield from _pairs("", answer.kvs)
    yield f'"More" : {format_bool(answer.more)}'
    yield f'"Count" : {answer.count}'


def _put(answer: rpc.PutResponse) -> Iterator[str]:
    if answer.HasField("prev_kv"):
        yield from _pair("Prev", answer.prev_kv)


def _delete(answer: rpc.DeleteRangeResponse) -> Iterator[str]:
    yield f'"Deleted" : {answer.deleted}'
    yield from _pairs("Prev", answer.prev_kvs)


def _txn(answer: rpc.TxnResponse) -> Iterator[str]:
    yield f'"Succeeded" : {format_bool(answer.succeeded)}'
    for each in answer.responses:
        inner = getattr(each, each.WhichOneof("response") or "")
        yield from header(inner)
        yield from _BODIES[type(inner)](inner)


def _watch(answer: rpc.WatchResponse) -> Iterator[str]:
    for event in answer.events:
        yield f'"Type" : {kv.Event.EventType.Name(event.type)}'
        if event.HasField("prev_kv"):
            yield from _pair("Prev", event.prev_kv)
        yield from _pair("", event.kv)


def _grant(answer: rpc.LeaseGrantResponse | rpc.LeaseKeepAliveResponse) -> Iterator[str]:
    yield f'"ID" : {answer.ID}'
    yield f'"TTL" : {answer.TTL}'


def _time_to_live(answer: rpc.LeaseTimeToLiveResponse) -> Iterator[str]:
    yield f'"ID" : {answer.ID}'
    yield f'"TTL" : {answer.TTL}'
    yield f'"GrantedTTL" : {answer.grantedTTL}'
    for key in answer.keys:
        yield f'"Key" : {quote(key)}'


def _leases(answer: rpc.LeaseLeasesResponse) -> Iterator[str]:
    return (f'"ID" : {each.ID}' for each in answer.leases)


def _members(answer: rpc.MemberListResponse) -> Iterator[str]:
    for each in answer.members:
        yield f'"ID" : {each.ID}'
        yield f'"Name" : {quote(each.name)}'
        yield from (f'"PeerURL" : {quote(url)}' for url in each.peerURLs)
        yield from (f'"ClientURL" : {quote(url)}' for url in each.clientURLs)
        yield f'"IsLearner" : {format_bool(each.isLearner)}'
        yield ""


def _alarms(answer: rpc.AlarmResponse) -> Iterator[str]:
    for each in answer.alarms:
        yield f'"MemberID" : {each.memberID}'
        yield f'"AlarmType" : {rpc.AlarmType.Name(each.alarm)}'
        yield ""


def _role(answer: rpc.AuthRoleGetResponse) -> Iterator[str]:
    for each in answer.perm:
        yield f'"PermType" :  {auth.Permission.Type.Name(each.permType)}'
        yield f'"Key" : {quote(each.key)}'
        yield f'"RangeEnd" : {quote(each.range_end)}'


def _roles(answer: rpc.AuthRoleListResponse) -> Iterator[str]:
    yield '"Roles" :' + "".join(f" {quote(each)}" for each in answer.roles)


_BODIES: Final[dict[type[Message], Callable[[Any], Iterator[str]]]] = {
    rpc.RangeResponse: _range,
    rpc.PutResponse: _put,
    rpc.DeleteRangeResponse: _delete,
    rpc.TxnResponse: _txn,
    rpc.WatchResponse: _watch,
    rpc.LeaseGrantResponse: _grant,
    rpc.LeaseKeepAliveResponse: _grant,
    rpc.LeaseTimeToLiveResponse: _time_to_live,
    rpc.LeaseLeasesResponse: _leases,
    rpc.MemberListResponse: _members,
    rpc.AlarmResponse: _alarms,
    rpc.AuthRoleGetResponse: _role,
    rpc.AuthRoleListResponse: _roles,
}
_HEADERS_ONLY: Final = frozenset(
    (
        rpc.LeaseRevokeResponse,
        rpc.AuthRoleAddResponse,
        rpc.AuthRoleDeleteResponse,
        rpc.AuthRoleGrantPermissionResponse,
        rpc.AuthRoleRevokePermissionResponse,
        rpc.AuthUserAddResponse,
        rpc.AuthUserDeleteResponse,
        rpc.AuthUserChangePasswordResponse,
        rpc.AuthUserGrantRoleResponse,
        rpc.AuthUserRevokeRoleResponse,
    )
)
