from rusd.pb import finding_pb2 as _finding_pb2
from rusd.pb import rpc_pb2 as _rpc_pb2
from rusd.pb import settings_pb2 as _settings_pb2
from rusd.pb import standby_pb2 as _standby_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MembersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MembersResponse(_message.Message):
    __slots__ = ("header", "members", "alarms", "level", "next_step", "findings", "checks")
    class ChecksEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    HEADER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    NEXT_STEP_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    members: _containers.RepeatedCompositeFieldContainer[MemberState]
    alarms: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.AlarmMember]
    level: int
    next_step: str
    findings: _containers.RepeatedCompositeFieldContainer[_finding_pb2.Finding]
    checks: _containers.ScalarMap[str, str]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., members: _Optional[_Iterable[_Union[MemberState, _Mapping]]] = ..., alarms: _Optional[_Iterable[_Union[_rpc_pb2.AlarmMember, _Mapping]]] = ..., level: _Optional[int] = ..., next_step: _Optional[str] = ..., findings: _Optional[_Iterable[_Union[_finding_pb2.Finding, _Mapping]]] = ..., checks: _Optional[_Mapping[str, str]] = ...) -> None: ...

class DiagnosticsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DiagnosticsResponse(_message.Message):
    __slots__ = ("header", "settings", "log", "dropped_log_lines")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    LOG_FIELD_NUMBER: _ClassVar[int]
    DROPPED_LOG_LINES_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    settings: str
    log: bytes
    dropped_log_lines: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., settings: _Optional[str] = ..., log: _Optional[bytes] = ..., dropped_log_lines: _Optional[int] = ...) -> None: ...

class AddReadReplicaRequest(_message.Message):
    __slots__ = ("peerURLs",)
    PEERURLS_FIELD_NUMBER: _ClassVar[int]
    peerURLs: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, peerURLs: _Optional[_Iterable[str]] = ...) -> None: ...

class FinalizeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinalizeResponse(_message.Message):
    __slots__ = ("header", "level")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    level: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., level: _Optional[int] = ...) -> None: ...

class MemberState(_message.Message):
    __slots__ = ("member", "status", "error", "rusd_version", "report", "health")
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    RUSD_VERSION_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    HEALTH_FIELD_NUMBER: _ClassVar[int]
    member: _rpc_pb2.Member
    status: _rpc_pb2.StatusResponse
    error: str
    rusd_version: str
    report: Report
    health: str
    def __init__(self, member: _Optional[_Union[_rpc_pb2.Member, _Mapping]] = ..., status: _Optional[_Union[_rpc_pb2.StatusResponse, _Mapping]] = ..., error: _Optional[str] = ..., rusd_version: _Optional[str] = ..., report: _Optional[_Union[Report, _Mapping]] = ..., health: _Optional[str] = ...) -> None: ...

class RemediationEvent(_message.Message):
    __slots__ = ("time", "text")
    TIME_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    time: int
    text: str
    def __init__(self, time: _Optional[int] = ..., text: _Optional[str] = ...) -> None: ...

class Election(_message.Message):
    __slots__ = ("time", "term", "leader", "previous", "is_transfer", "reason")
    TIME_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    IS_TRANSFER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    time: int
    term: int
    leader: int
    previous: int
    is_transfer: bool
    reason: str
    def __init__(self, time: _Optional[int] = ..., term: _Optional[int] = ..., leader: _Optional[int] = ..., previous: _Optional[int] = ..., is_transfer: _Optional[bool] = ..., reason: _Optional[str] = ...) -> None: ...

class Report(_message.Message):
    __slots__ = ("rusd_version", "level", "finalizes_in", "remediations", "findings", "checks", "time", "last_backup", "is_backup_outdated", "archive", "interpreted", "standby", "elections", "disconnected_seconds", "uptime_seconds", "loop_cpu_seconds", "memory_bytes", "memory_limit_bytes", "extensions", "incomplete_checks", "instance_id", "certificate_expiry", "own_settings", "machine_dir")
    class DisconnectedSecondsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    class IncompleteChecksEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    RUSD_VERSION_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    FINALIZES_IN_FIELD_NUMBER: _ClassVar[int]
    REMEDIATIONS_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    LAST_BACKUP_FIELD_NUMBER: _ClassVar[int]
    IS_BACKUP_OUTDATED_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_FIELD_NUMBER: _ClassVar[int]
    INTERPRETED_FIELD_NUMBER: _ClassVar[int]
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    ELECTIONS_FIELD_NUMBER: _ClassVar[int]
    DISCONNECTED_SECONDS_FIELD_NUMBER: _ClassVar[int]
    UPTIME_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LOOP_CPU_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    MEMORY_LIMIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    EXTENSIONS_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_CHECKS_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_ID_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    OWN_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    MACHINE_DIR_FIELD_NUMBER: _ClassVar[int]
    rusd_version: str
    level: int
    finalizes_in: int
    remediations: _containers.RepeatedCompositeFieldContainer[RemediationEvent]
    findings: _containers.RepeatedCompositeFieldContainer[_finding_pb2.Finding]
    checks: _containers.RepeatedScalarFieldContainer[str]
    time: int
    last_backup: int
    is_backup_outdated: bool
    archive: Archive
    interpreted: bool
    standby: _standby_pb2.StatusResponse
    elections: _containers.RepeatedCompositeFieldContainer[Election]
    disconnected_seconds: _containers.ScalarMap[int, float]
    uptime_seconds: float
    loop_cpu_seconds: float
    memory_bytes: int
    memory_limit_bytes: int
    extensions: _containers.RepeatedScalarFieldContainer[str]
    incomplete_checks: _containers.ScalarMap[str, str]
    instance_id: int
    certificate_expiry: int
    own_settings: _containers.RepeatedCompositeFieldContainer[_settings_pb2.Setting]
    machine_dir: str
    def __init__(self, rusd_version: _Optional[str] = ..., level: _Optional[int] = ..., finalizes_in: _Optional[int] = ..., remediations: _Optional[_Iterable[_Union[RemediationEvent, _Mapping]]] = ..., findings: _Optional[_Iterable[_Union[_finding_pb2.Finding, _Mapping]]] = ..., checks: _Optional[_Iterable[str]] = ..., time: _Optional[int] = ..., last_backup: _Optional[int] = ..., is_backup_outdated: _Optional[bool] = ..., archive: _Optional[_Union[Archive, _Mapping]] = ..., interpreted: _Optional[bool] = ..., standby: _Optional[_Union[_standby_pb2.StatusResponse, _Mapping]] = ..., elections: _Optional[_Iterable[_Union[Election, _Mapping]]] = ..., disconnected_seconds: _Optional[_Mapping[int, float]] = ..., uptime_seconds: _Optional[float] = ..., loop_cpu_seconds: _Optional[float] = ..., memory_bytes: _Optional[int] = ..., memory_limit_bytes: _Optional[int] = ..., extensions: _Optional[_Iterable[str]] = ..., incomplete_checks: _Optional[_Mapping[str, str]] = ..., instance_id: _Optional[int] = ..., certificate_expiry: _Optional[int] = ..., own_settings: _Optional[_Iterable[_Union[_settings_pb2.Setting, _Mapping]]] = ..., machine_dir: _Optional[str] = ...) -> None: ...

class Archive(_message.Message):
    __slots__ = ("url", "complete_until", "since", "size", "recovery_point_age_ms", "failure", "member_failure", "timeline", "index", "revision", "check_age_ms", "last_base", "encrypted", "unrestorable", "needs_base")
    URL_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_UNTIL_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_POINT_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FAILURE_FIELD_NUMBER: _ClassVar[int]
    TIMELINE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CHECK_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    LAST_BASE_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTED_FIELD_NUMBER: _ClassVar[int]
    UNRESTORABLE_FIELD_NUMBER: _ClassVar[int]
    NEEDS_BASE_FIELD_NUMBER: _ClassVar[int]
    url: str
    complete_until: int
    since: int
    size: int
    recovery_point_age_ms: int
    failure: str
    member_failure: str
    timeline: str
    index: int
    revision: int
    check_age_ms: int
    last_base: int
    encrypted: bool
    unrestorable: bool
    needs_base: bool
    def __init__(self, url: _Optional[str] = ..., complete_until: _Optional[int] = ..., since: _Optional[int] = ..., size: _Optional[int] = ..., recovery_point_age_ms: _Optional[int] = ..., failure: _Optional[str] = ..., member_failure: _Optional[str] = ..., timeline: _Optional[str] = ..., index: _Optional[int] = ..., revision: _Optional[int] = ..., check_age_ms: _Optional[int] = ..., last_base: _Optional[int] = ..., encrypted: _Optional[bool] = ..., unrestorable: _Optional[bool] = ..., needs_base: _Optional[bool] = ...) -> None: ...
