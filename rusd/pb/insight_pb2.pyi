from rusd.pb import kv_pb2 as _kv_pb2
from rusd.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Grouping(_message.Message):
    __slots__ = ("prefix", "depth", "delimiter", "limit")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    DELIMITER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    depth: int
    delimiter: bytes
    limit: int
    def __init__(self, prefix: _Optional[bytes] = ..., depth: _Optional[int] = ..., delimiter: _Optional[bytes] = ..., limit: _Optional[int] = ...) -> None: ...

class UsageRequest(_message.Message):
    __slots__ = ("grouping", "keys_only")
    GROUPING_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    grouping: Grouping
    keys_only: bool
    def __init__(self, grouping: _Optional[_Union[Grouping, _Mapping]] = ..., keys_only: _Optional[bool] = ...) -> None: ...

class UsageResponse(_message.Message):
    __slots__ = ("header", "groups", "count", "total")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    groups: _containers.RepeatedCompositeFieldContainer[Usage]
    count: int
    total: Usage
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., groups: _Optional[_Iterable[_Union[Usage, _Mapping]]] = ..., count: _Optional[int] = ..., total: _Optional[_Union[Usage, _Mapping]] = ...) -> None: ...

class Usage(_message.Message):
    __slots__ = ("prefix", "keys", "size", "old_revisions", "old_size")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    OLD_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    OLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    keys: int
    size: int
    old_revisions: int
    old_size: int
    def __init__(self, prefix: _Optional[bytes] = ..., keys: _Optional[int] = ..., size: _Optional[int] = ..., old_revisions: _Optional[int] = ..., old_size: _Optional[int] = ...) -> None: ...

class TopRequest(_message.Message):
    __slots__ = ("grouping", "milliseconds", "by_connection")
    GROUPING_FIELD_NUMBER: _ClassVar[int]
    MILLISECONDS_FIELD_NUMBER: _ClassVar[int]
    BY_CONNECTION_FIELD_NUMBER: _ClassVar[int]
    grouping: Grouping
    milliseconds: int
    by_connection: bool
    def __init__(self, grouping: _Optional[_Union[Grouping, _Mapping]] = ..., milliseconds: _Optional[int] = ..., by_connection: _Optional[bool] = ...) -> None: ...

class TopResponse(_message.Message):
    __slots__ = ("header", "milliseconds", "prefixes", "clients", "users", "total")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    MILLISECONDS_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    milliseconds: int
    prefixes: _containers.RepeatedCompositeFieldContainer[Load]
    clients: _containers.RepeatedCompositeFieldContainer[Load]
    users: _containers.RepeatedCompositeFieldContainer[Load]
    total: Load
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., milliseconds: _Optional[int] = ..., prefixes: _Optional[_Iterable[_Union[Load, _Mapping]]] = ..., clients: _Optional[_Iterable[_Union[Load, _Mapping]]] = ..., users: _Optional[_Iterable[_Union[Load, _Mapping]]] = ..., total: _Optional[_Union[Load, _Mapping]] = ...) -> None: ...

class Load(_message.Message):
    __slots__ = ("name", "reads", "read_bytes", "writes", "written_bytes", "watchers", "events", "event_bytes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    READ_BYTES_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_BYTES_FIELD_NUMBER: _ClassVar[int]
    WATCHERS_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    EVENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    reads: int
    read_bytes: int
    writes: int
    written_bytes: int
    watchers: int
    events: int
    event_bytes: int
    def __init__(self, name: _Optional[bytes] = ..., reads: _Optional[int] = ..., read_bytes: _Optional[int] = ..., writes: _Optional[int] = ..., written_bytes: _Optional[int] = ..., watchers: _Optional[int] = ..., events: _Optional[int] = ..., event_bytes: _Optional[int] = ...) -> None: ...

class HistoryRequest(_message.Message):
    __slots__ = ("key", "limit", "before", "keys_only", "serializable")
    KEY_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    SERIALIZABLE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    limit: int
    before: int
    keys_only: bool
    serializable: bool
    def __init__(self, key: _Optional[bytes] = ..., limit: _Optional[int] = ..., before: _Optional[int] = ..., keys_only: _Optional[bool] = ..., serializable: _Optional[bool] = ...) -> None: ...

class HistoryResponse(_message.Message):
    __slots__ = ("header", "revisions", "more", "compact_revision")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    COMPACT_REVISION_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    revisions: _containers.RepeatedCompositeFieldContainer[Revision]
    more: bool
    compact_revision: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., revisions: _Optional[_Iterable[_Union[Revision, _Mapping]]] = ..., more: _Optional[bool] = ..., compact_revision: _Optional[int] = ...) -> None: ...

class Revision(_message.Message):
    __slots__ = ("event", "time", "user", "create_time")
    EVENT_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    CREATE_TIME_FIELD_NUMBER: _ClassVar[int]
    event: _kv_pb2.Event
    time: int
    user: str
    create_time: int
    def __init__(self, event: _Optional[_Union[_kv_pb2.Event, _Mapping]] = ..., time: _Optional[int] = ..., user: _Optional[str] = ..., create_time: _Optional[int] = ...) -> None: ...

class SearchRequest(_message.Message):
    __slots__ = ("key", "range_end", "parts", "limit")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    parts: _containers.RepeatedScalarFieldContainer[bytes]
    limit: int
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., parts: _Optional[_Iterable[bytes]] = ..., limit: _Optional[int] = ...) -> None: ...

class SearchResponse(_message.Message):
    __slots__ = ("header", "keys", "next_key")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    NEXT_KEY_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    next_key: bytes
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., keys: _Optional[_Iterable[bytes]] = ..., next_key: _Optional[bytes] = ...) -> None: ...

class RevisionAtResponse(_message.Message):
    __slots__ = ("header", "revision", "clock_ms")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    revision: int
    clock_ms: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., revision: _Optional[int] = ..., clock_ms: _Optional[int] = ...) -> None: ...

class HistoryPoint(_message.Message):
    __slots__ = ("revision", "time")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    revision: int
    time: int
    def __init__(self, revision: _Optional[int] = ..., time: _Optional[int] = ...) -> None: ...

class DiffRequest(_message.Message):
    __slots__ = ("prefix", "before", "after", "limit", "after_key")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    AFTER_KEY_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    before: HistoryPoint
    after: HistoryPoint
    limit: int
    after_key: bytes
    def __init__(self, prefix: _Optional[bytes] = ..., before: _Optional[_Union[HistoryPoint, _Mapping]] = ..., after: _Optional[_Union[HistoryPoint, _Mapping]] = ..., limit: _Optional[int] = ..., after_key: _Optional[bytes] = ...) -> None: ...

class DiffResponse(_message.Message):
    __slots__ = ("header", "before_revision", "after_revision", "changes", "more")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    BEFORE_REVISION_FIELD_NUMBER: _ClassVar[int]
    AFTER_REVISION_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    before_revision: int
    after_revision: int
    changes: _containers.RepeatedCompositeFieldContainer[Change]
    more: bool
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., before_revision: _Optional[int] = ..., after_revision: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[Change, _Mapping]]] = ..., more: _Optional[bool] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("before", "after")
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    before: _kv_pb2.KeyValue
    after: _kv_pb2.KeyValue
    def __init__(self, before: _Optional[_Union[_kv_pb2.KeyValue, _Mapping]] = ..., after: _Optional[_Union[_kv_pb2.KeyValue, _Mapping]] = ...) -> None: ...

class KeysAtRequest(_message.Message):
    __slots__ = ("key", "range_end", "at", "after_key")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    AFTER_KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    at: HistoryPoint
    after_key: bytes
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., at: _Optional[_Union[HistoryPoint, _Mapping]] = ..., after_key: _Optional[bytes] = ...) -> None: ...

class KeysAtResponse(_message.Message):
    __slots__ = ("header", "kvs", "more", "revision", "time", "earlier", "later")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    KVS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    EARLIER_FIELD_NUMBER: _ClassVar[int]
    LATER_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    kvs: _containers.RepeatedCompositeFieldContainer[_kv_pb2.KeyValue]
    more: bool
    revision: int
    time: int
    earlier: int
    later: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., kvs: _Optional[_Iterable[_Union[_kv_pb2.KeyValue, _Mapping]]] = ..., more: _Optional[bool] = ..., revision: _Optional[int] = ..., time: _Optional[int] = ..., earlier: _Optional[int] = ..., later: _Optional[int] = ...) -> None: ...

class ArchivedHistoryRequest(_message.Message):
    __slots__ = ("key", "since", "before", "limit", "is_local")
    KEY_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    IS_LOCAL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    since: HistoryPoint
    before: int
    limit: int
    is_local: bool
    def __init__(self, key: _Optional[bytes] = ..., since: _Optional[_Union[HistoryPoint, _Mapping]] = ..., before: _Optional[int] = ..., limit: _Optional[int] = ..., is_local: _Optional[bool] = ...) -> None: ...

class LastDeletionRequest(_message.Message):
    __slots__ = ("key", "range_end")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ...) -> None: ...

class LastDeletionResponse(_message.Message):
    __slots__ = ("header", "revision_before", "is_in_gap")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    REVISION_BEFORE_FIELD_NUMBER: _ClassVar[int]
    IS_IN_GAP_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    revision_before: int
    is_in_gap: bool
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., revision_before: _Optional[int] = ..., is_in_gap: _Optional[bool] = ...) -> None: ...

class LocalQuery(_message.Message):
    __slots__ = ("paths", "keys_at", "history", "last_deletion")
    PATHS_FIELD_NUMBER: _ClassVar[int]
    KEYS_AT_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    LAST_DELETION_FIELD_NUMBER: _ClassVar[int]
    paths: _containers.RepeatedScalarFieldContainer[bytes]
    keys_at: KeysAtRequest
    history: ArchivedHistoryRequest
    last_deletion: LastDeletionRequest
    def __init__(self, paths: _Optional[_Iterable[bytes]] = ..., keys_at: _Optional[_Union[KeysAtRequest, _Mapping]] = ..., history: _Optional[_Union[ArchivedHistoryRequest, _Mapping]] = ..., last_deletion: _Optional[_Union[LastDeletionRequest, _Mapping]] = ...) -> None: ...

class YamlRequest(_message.Message):
    __slots__ = ("values",)
    VALUES_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, values: _Optional[_Iterable[bytes]] = ...) -> None: ...

class YamlResponse(_message.Message):
    __slots__ = ("texts",)
    TEXTS_FIELD_NUMBER: _ClassVar[int]
    texts: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, texts: _Optional[_Iterable[str]] = ...) -> None: ...
