"""Logs administrative changes as each member applies them, with etcd's messages and field names."""

from typing import Any, Final

from rusd.pb.auth_pb2 import Permission
from rusd.pb.rpc_pb2 import AlarmRequest, AlarmType
from rusd.runtime.log import Logger
from rusd.runtime.log.logger import MAX_FIELD_BYTES
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.membership import MemberAction, MemberChange
from rusd.wire.service import AuthIdentity

_USER: Final = {"user_name": "name"}
_ROLE: Final = {"role_name": "name"}

LINES_BY_KIND: Final[dict[int, tuple[str, dict[str, str]]]] = {
    RequestKind.AUTH_ENABLE: ("enabled authentication", {}),
    RequestKind.AUTH_DISABLE: ("disabled authentication", {}),
    RequestKind.USER_ADD: ("added a user", _USER),
    RequestKind.USER_DELETE: ("deleted a user", _USER),
    RequestKind.USER_CHANGE_PASSWORD: ("changed a password of a user", _USER),
    RequestKind.USER_GRANT_ROLE: (
        "granted a role to a user",
        {"user_name": "user", "added_role_name": "role"},
    ),
    RequestKind.USER_REVOKE_ROLE: (
        "revoked a role from a user",
        {**_USER, "revoked_role_name": "role"},
    ),
    RequestKind.ROLE_ADD: ("created a role", _ROLE),
    RequestKind.ROLE_DELETE: ("deleted a role", {"role_name": "role"}),
    RequestKind.ROLE_GRANT_PERMISSION: ("granted/updated a permission to a role", _ROLE),
    RequestKind.ROLE_REVOKE_PERMISSION: (
        "revoked a permission on range",
        {"role_name": "role", "key": "key", "range_end": "range_end"},
    ),
    RequestKind.QUOTA_SET: ("set a prefix quota", {"prefix": "prefix"}),
    RequestKind.QUOTA_DELETE: ("deleted a prefix quota", {"prefix": "prefix"}),
    RequestKind.ALARM: ("alarm raised", {}),
}
"""The message for each kind of request, and the request's attribute for each logged field."""

_MEMBER_MESSAGES: Final = {
    MemberAction.ADD: "added member",
    MemberAction.ADD_LEARNER: "added member as a learner",
    MemberAction.PROMOTE: "promoted member",
    MemberAction.PROMOTE_READ_REPLICA: "promoted member",
    MemberAction.UPDATE: "updated member",
    MemberAction.REMOVE: "removed member",
}
_PERMISSION_NAMES: Final = {number: name for name, number in Permission.Type.items()}
_ALARM_NAMES: Final = {number: name for name, number in AlarmType.items()}


def log_administrative_changes(applier: Applier, log: Logger) -> None:
    """Writes a line to `log` for each administrative change that `applier` applies from now on."""

    def on_change(kind: int, request: Any, identity: AuthIdentity | None) -> None:
        message, fields = _describe(kind, request)
        if identity is not None and identity.user:
            fields["changed_by"] = identity.user
        for name, value in fields.items():
            # Truncate texts that a client chose, such as a user name. The logger drops a line that
            # does not fit into its buffer, so a huge name would let the change go unrecorded.
            if isinstance(value, str):
                fields[name] = value[:MAX_FIELD_BYTES]
        log.info(message, **fields, index=applier.keyspace.consistent_index.log_index + 1)

    applier.on_administrative_change.append(on_change)


def _describe(kind: int, request: Any) -> tuple[str, dict[str, object]]:
    if isinstance(request, MemberChange):
        member = request.member
        urls = {"peer_urls": ",".join(member.peerURLs)} if member.peerURLs else {}
        return _MEMBER_MESSAGES[request.action], {"member_id": f"{member.ID:x}", **urls}
    message, attributes = LINES_BY_KIND[kind]
    fields = {name: getattr(request, attribute) for name, attribute in attributes.items()}
    if kind == RequestKind.ROLE_GRANT_PERMISSION:
        permission = request.perm
        fields["permission_name"] = _PERMISSION_NAMES.get(permission.permType)
        fields.update(key=permission.key, range_end=permission.range_end)
    elif kind == RequestKind.QUOTA_SET:
        fields.update({field.name: value for field, value in request.ListFields()})
    elif kind == RequestKind.ALARM:
        fields.update(alarm=_ALARM_NAMES.get(request.alarm), member_id=f"{request.memberID:x}")
        if request.action == AlarmRequest.DEACTIVATE:
            message = "alarm disarmed"
    return message, fields
