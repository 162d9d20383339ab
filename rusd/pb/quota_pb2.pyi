from rusd.pb import finding_pb2 as _finding_pb2
from rusd.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PrefixQuota(_message.Message):
    __slots__ = ("prefix", "max_bytes", "max_keys", "each_child", "warn_only")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_KEYS_FIELD_NUMBER: _ClassVar[int]
    EACH_CHILD_FIELD_NUMBER: _ClassVar[int]
    WARN_ONLY_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    max_bytes: int
    max_keys: int
    each_child: bool
    warn_only: bool
    def __init__(self, prefix: _Optional[bytes] = ..., max_bytes: _Optional[int] = ..., max_keys: _Optional[int] = ..., each_child: _Optional[bool] = ..., warn_only: _Optional[bool] = ...) -> None: ...

class QuotaDeleteRequest(_message.Message):
    __slots__ = ("prefix",)
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    def __init__(self, prefix: _Optional[bytes] = ...) -> None: ...

class QuotaChangeResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class QuotaListRequest(_message.Message):
    __slots__ = ("serializable", "preview")
    SERIALIZABLE_FIELD_NUMBER: _ClassVar[int]
    PREVIEW_FIELD_NUMBER: _ClassVar[int]
    serializable: bool
    preview: PrefixQuota
    def __init__(self, serializable: _Optional[bool] = ..., preview: _Optional[_Union[PrefixQuota, _Mapping]] = ...) -> None: ...

class QuotaListResponse(_message.Message):
    __slots__ = ("header", "quotas", "findings")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    quotas: _containers.RepeatedCompositeFieldContainer[QuotaStatus]
    findings: _containers.RepeatedCompositeFieldContainer[_finding_pb2.Finding]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., quotas: _Optional[_Iterable[_Union[QuotaStatus, _Mapping]]] = ..., findings: _Optional[_Iterable[_Union[_finding_pb2.Finding, _Mapping]]] = ...) -> None: ...

class QuotaStatus(_message.Message):
    __slots__ = ("quota", "usage", "omitted", "is_counting", "exceeded_writes")
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    OMITTED_FIELD_NUMBER: _ClassVar[int]
    IS_COUNTING_FIELD_NUMBER: _ClassVar[int]
    EXCEEDED_WRITES_FIELD_NUMBER: _ClassVar[int]
    quota: PrefixQuota
    usage: _containers.RepeatedCompositeFieldContainer[QuotaUsage]
    omitted: int
    is_counting: bool
    exceeded_writes: int
    def __init__(self, quota: _Optional[_Union[PrefixQuota, _Mapping]] = ..., usage: _Optional[_Iterable[_Union[QuotaUsage, _Mapping]]] = ..., omitted: _Optional[int] = ..., is_counting: _Optional[bool] = ..., exceeded_writes: _Optional[int] = ...) -> None: ...

class QuotaUsage(_message.Message):
    __slots__ = ("prefix", "keys", "size", "fullness")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    FULLNESS_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    keys: int
    size: int
    fullness: float
    def __init__(self, prefix: _Optional[bytes] = ..., keys: _Optional[int] = ..., size: _Optional[int] = ..., fullness: _Optional[float] = ...) -> None: ...
