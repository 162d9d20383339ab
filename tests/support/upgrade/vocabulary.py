"""Lists a release's vocabulary: each entry kind, message, row and field that members store or send.

It includes the replicated rules. Each item is one line, with its number or value. `record_fixtures`
records the list.
"""

from collections.abc import Iterator
from dataclasses import asdict
from typing import Any, Final

from rusd.auth.store import AUTH_ENABLED_ROW, ROLE_PREFIX, USER_PREFIX, VALID_SINCE_PREFIX
from rusd.auth.store import AUTH_REVISION_ROW as AUTH_REVISION_ROW
from rusd.mvcc.store.backend import EVENTS_TABLE, HISTORY_TABLE, LATEST_TABLE
from rusd.mvcc.store.journal import JOURNAL_PREFIX
from rusd.mvcc.store.metadata import (
    COMPACTED_ROW,
    COMPACTION_TARGET_ROW,
    CONSISTENT_INDEX_ROW,
    DURABLE_LOG_POSITION_ROW,
    PHYSICALLY_COMPACTED_ROW,
    REVISION_ROW,
    SETTING_ROW_PREFIX,
)
from rusd.mvcc.store.prefix_quotas import QUOTA_ROW_PREFIX, UNCOUNTED_ROW_PREFIX
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.node.snapshot.protocol import RefusalCode, SnapshotFrame
from rusd.pb import (
    archive_pb2,
    auth_pb2,
    kv_pb2,
    membership_pb2,
    peer_pb2,
    quota_pb2,
    rpc_pb2,
    settings_pb2,
    standby_pb2,
)
from rusd.peers.handshake import RejectReason
from rusd.peers.protocol import ConnectionType, FrameKind, PeerMethod
from rusd.raft.message import EntryKind, MessageKind
from rusd.runtime import replicated_rules
from rusd.statemachine import standby
from rusd.statemachine.alarms import AlarmStore
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.epochs import EPOCH_PREFIX
from rusd.statemachine.feature_level import FeatureLevel
from rusd.statemachine.lessor import ROW_PREFIX
from rusd.statemachine.membership import CLUSTER_ROW, MemberAction
from rusd.statemachine.revision_bump import PENDING_BUMP_ROW
from rusd.statemachine.space_reserve import RESERVE_ROW_PREFIX

WIRE_ENUMS: Final = {
    "entry": RequestKind,
    "raft entry": EntryKind,
    "change": MemberAction,
    "message": MessageKind,
    "call": PeerMethod,
    "purpose": ConnectionType,
    "refusal": RejectReason,
    "frame": FrameKind,
    "snapshot frame": SnapshotFrame,
    "snapshot refusal": RefusalCode,
}
STORED_MESSAGES: Final = (
    rpc_pb2.PutRequest,
    rpc_pb2.DeleteRangeRequest,
    rpc_pb2.TxnRequest,
    rpc_pb2.CompactionRequest,
    rpc_pb2.LeaseGrantRequest,
    rpc_pb2.LeaseRevokeRequest,
    rpc_pb2.LeaseCheckpointRequest,
    rpc_pb2.AlarmRequest,
    rpc_pb2.AlarmResponse,
    rpc_pb2.Member,
    membership_pb2.Resolution,
    membership_pb2.AddedKey,
    *(
        getattr(rpc_pb2, name)
        for name in rpc_pb2.DESCRIPTOR.message_types_by_name
        if name.startswith(("Auth", "RoleAdd")) and name.endswith("Request")
    ),
    kv_pb2.KeyValue,
    auth_pb2.User,
    auth_pb2.Role,
    quota_pb2.PrefixQuota,
    quota_pb2.QuotaDeleteRequest,
    settings_pb2.SettingChange,
    standby_pb2.State,
    standby_pb2.Update,
    standby_pb2.Chunk,
)
"""The protobuf messages that are stored in the log or in the tables."""


STATE_ROWS: Final = (
    standby.STATE_ROW,
    standby.CHUNK_ROW_PREFIX,
    *(
        CONSISTENT_INDEX_ROW,
        REVISION_ROW,
        COMPACTED_ROW,
        PHYSICALLY_COMPACTED_ROW,
        COMPACTION_TARGET_ROW,
        DURABLE_LOG_POSITION_ROW,
    ),
    *(
        CLUSTER_ROW,
        b"conf_state",
        b"member/",
        b"member_key/",
        b"removed/",
        b"resolution",
        FeatureLevel.ROW,
        AlarmStore.ROW,
        AlarmStore.AUTOMATIC_ROW,
        b"archive/",
        JOURNAL_PREFIX,
        EPOCH_PREFIX,
    ),
    *(ROW_PREFIX, AUTH_ENABLED_ROW, AUTH_REVISION_ROW, USER_PREFIX, ROLE_PREFIX, b"writer/"),
    *(QUOTA_ROW_PREFIX, UNCOUNTED_ROW_PREFIX, RESERVE_ROW_PREFIX, PENDING_BUMP_ROW),
    SETTING_ROW_PREFIX,
    VALID_SINCE_PREFIX,
)
"""The names or name prefixes of the state table's rows."""


def vocabulary() -> Iterator[str]:
    """Yields one line for each item that the current version may store or send."""
    for category, numbers in WIRE_ENUMS.items():
        yield from (f"{category} {each.name} = {each.value}" for each in numbers)
    yield from (f"table {name}" for name in (LATEST_TABLE, EVENTS_TABLE, HISTORY_TABLE))
    yield from (f"row {name.decode()}" for name in STATE_ROWS)
    for name, value in vars(replicated_rules).items():
        if name.isupper():
            yield f"rule {name} = {value!r}"
    for name, value in asdict(REAL_ENVIRONMENT.keyspace_limits.rules).items():
        yield f"rule {name.upper()} = {value!r}"
    messages = [each.DESCRIPTOR for each in STORED_MESSAGES]
    for module in (peer_pb2, membership_pb2, archive_pb2):
        messages += module.DESCRIPTOR.message_types_by_name.values()
    messages += [settings_pb2.FlagsRequest.DESCRIPTOR, settings_pb2.MemberFlags.DESCRIPTOR]
    yield from _fields(messages)


def replicated_names() -> set[str]:
    """Returns the names of the items that can reach the log, or decide what an entry does."""
    lines = list(_fields([each.DESCRIPTOR for each in STORED_MESSAGES]))
    categories = "entry ", "raft entry ", "change ", "rule "
    lines += [line for line in vocabulary() if line.startswith(categories)]
    return {line.split(" = ")[0] for line in lines}


def _fields(messages: list[Any]) -> Iterator[str]:
    """Yields the fields and enum values of message descriptors, and of all that they contain."""
    visited: dict[str, None] = {}
    pending = list(messages)
    while pending:
        message = pending.pop(0)
        if message.full_name not in visited:
            visited[message.full_name] = None
            for field in message.fields:
                repeated = "repeated " if field.is_repeated else ""
                yield f"field {field.full_name} = {field.number} {repeated}{field.type}"
                if field.message_type is not None:
                    pending.append(field.message_type)
                if field.enum_type is not None:
                    for each in field.enum_type.values:
                        yield f"value {field.full_name}.{each.name} = {each.number}"
