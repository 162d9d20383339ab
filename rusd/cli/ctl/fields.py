"""etcdctl's `fields` output format: one `"Name" : value` line for each field of a response."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from google.protobuf.message import Message

from rusd.cli.ctl.errors import unsupported_format_error
from rusd.config.go_literals import format_bool, quote
from rusd.pb import auth_pb2 as auth
from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc


def format_response(response: Message) -> str:
    """Formats a response in etcdctl's `fields` output format. Raises `CommandError` for a response
    type that etcdctl cannot print in that format.
    """
    if type(response) in _BODY_FORMATTERS:
        body = _BODY_FORMATTERS[type(response)](response)
    elif type(response) in _HEADER_ONLY_RESPONSES:
        body = iter(())
    else:
        raise unsupported_format_error("fields")
    return "".join(f"{each}\n" for each in (*header_lines(response), *body))


def header_lines(response: Any) -> Iterator[str]:
    """Yields the lines for a response's header."""
    yield f'"ClusterID" : {response.header.cluster_id}'
    yield f'"MemberID" : {response.header.member_id}'
    if response.HasField("header"):
        yield f'"Revision" : {response.header.revision}'
    yield f'"RaftTerm" : {response.header.raft_term}'


def _key_value_lines(prefix: str, key_value: kv.KeyValue) -> Iterator[str]:
    yield f'"{prefix}Key" : {quote(key_value.key)}'
    yield f'"{prefix}CreateRevision" : {key_value.create_revision}'
    yield f'"{prefix}ModRevision" : {key_value.mod_revision}'
    yield f'"{prefix}Version" : {key_value.version}'
    yield f'"{prefix}Value" : {quote(key_value.value)}'
    yield f'"{prefix}Lease" : {key_value.lease}'


def _key_values_lines(prefix: str, pairs: Iterable[kv.KeyValue]) -> Iterator[str]:
    for each in pairs:
        yield from _key_value_lines(prefix, each)


def _range_lines(response: rpc.RangeResponse) -> Iterator[str]:
    yield from _key_values_lines("", response.kvs)
    yield f'"More" : {format_bool(response.more)}'
    yield f'"Count" : {response.count}'


def _put_lines(response: rpc.PutResponse) -> Iterator[str]:
    if response.HasField("prev_kv"):
        yield from _key_value_lines("Prev", response.prev_kv)


def _delete_lines(response: rpc.DeleteRangeResponse) -> Iterator[str]:
    yield f'"Deleted" : {response.deleted}'
    yield from _key_values_lines("Prev", response.prev_kvs)


def _txn_lines(response: rpc.TxnResponse) -> Iterator[str]:
    yield f'"Succeeded" : {format_bool(response.succeeded)}'
    for each in response.responses:
        inner = getattr(each, each.WhichOneof("response") or "")
        yield from header_lines(inner)
        yield from _BODY_FORMATTERS[type(inner)](inner)


def _watch_lines(response: rpc.WatchResponse) -> Iterator[str]:
    for event in response.events:
        yield f'"Type" : {kv.Event.EventType.Name(event.type)}'
        if event.HasField("prev_kv"):
            yield from _key_value_lines("Prev", event.prev_kv)
        yield from _key_value_lines("", event.kv)


def _lease_lines(response: rpc.LeaseGrantResponse | rpc.LeaseKeepAliveResponse) -> Iterator[str]:
    yield f'"ID" : {response.ID}'
    yield f'"TTL" : {response.TTL}'


def _time_to_live_lines(response: rpc.LeaseTimeToLiveResponse) -> Iterator[str]:
    yield f'"ID" : {response.ID}'
    yield f'"TTL" : {response.TTL}'
    yield f'"GrantedTTL" : {response.grantedTTL}'
    for key in response.keys:
        yield f'"Key" : {quote(key)}'


def _lease_list_lines(response: rpc.LeaseLeasesResponse) -> Iterator[str]:
    return (f'"ID" : {each.ID}' for each in response.leases)


def _member_list_lines(response: rpc.MemberListResponse) -> Iterator[str]:
    for each in response.members:
        yield f'"ID" : {each.ID}'
        yield f'"Name" : {quote(each.name)}'
        yield from (f'"PeerURL" : {quote(url)}' for url in each.peerURLs)
        yield from (f'"ClientURL" : {quote(url)}' for url in each.clientURLs)
        yield f'"IsLearner" : {format_bool(each.isLearner)}'
        yield ""


def _alarm_lines(response: rpc.AlarmResponse) -> Iterator[str]:
    for each in response.alarms:
        yield f'"MemberID" : {each.memberID}'
        yield f'"AlarmType" : {rpc.AlarmType.Name(each.alarm)}'
        yield ""


def _role_lines(response: rpc.AuthRoleGetResponse) -> Iterator[str]:
    for each in response.perm:
        yield f'"PermType" :  {auth.Permission.Type.Name(each.permType)}'
        yield f'"Key" : {quote(each.key)}'
        yield f'"RangeEnd" : {quote(each.range_end)}'


def _role_list_lines(response: rpc.AuthRoleListResponse) -> Iterator[str]:
    yield '"Roles" :' + "".join(f" {quote(each)}" for each in response.roles)


_BODY_FORMATTERS: Final[dict[type[Message], Callable[[Any], Iterator[str]]]] = {
    rpc.RangeResponse: _range_lines,
    rpc.PutResponse: _put_lines,
    rpc.DeleteRangeResponse: _delete_lines,
    rpc.TxnResponse: _txn_lines,
    rpc.WatchResponse: _watch_lines,
    rpc.LeaseGrantResponse: _lease_lines,
    rpc.LeaseKeepAliveResponse: _lease_lines,
    rpc.LeaseTimeToLiveResponse: _time_to_live_lines,
    rpc.LeaseLeasesResponse: _lease_list_lines,
    rpc.MemberListResponse: _member_list_lines,
    rpc.AlarmResponse: _alarm_lines,
    rpc.AuthRoleGetResponse: _role_lines,
    rpc.AuthRoleListResponse: _role_list_lines,
}
_HEADER_ONLY_RESPONSES: Final = frozenset(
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
