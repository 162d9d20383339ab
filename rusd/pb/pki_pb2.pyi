from rusd.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class State(_message.Message):
    __slots__ = ("generations", "records", "member_lifetime_s", "requires_records", "recovery_key", "successions", "foreign_issuers")
    GENERATIONS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    MEMBER_LIFETIME_S_FIELD_NUMBER: _ClassVar[int]
    REQUIRES_RECORDS_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_KEY_FIELD_NUMBER: _ClassVar[int]
    SUCCESSIONS_FIELD_NUMBER: _ClassVar[int]
    FOREIGN_ISSUERS_FIELD_NUMBER: _ClassVar[int]
    generations: _containers.RepeatedCompositeFieldContainer[Generation]
    records: _containers.RepeatedCompositeFieldContainer[Record]
    member_lifetime_s: int
    requires_records: bool
    recovery_key: RecoveryKey
    successions: _containers.RepeatedCompositeFieldContainer[Succession]
    foreign_issuers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, generations: _Optional[_Iterable[_Union[Generation, _Mapping]]] = ..., records: _Optional[_Iterable[_Union[Record, _Mapping]]] = ..., member_lifetime_s: _Optional[int] = ..., requires_records: _Optional[bool] = ..., recovery_key: _Optional[_Union[RecoveryKey, _Mapping]] = ..., successions: _Optional[_Iterable[_Union[Succession, _Mapping]]] = ..., foreign_issuers: _Optional[_Iterable[str]] = ...) -> None: ...

class RecoveryKey(_message.Message):
    __slots__ = ("version", "recipient", "verifier", "left_with")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    RECIPIENT_FIELD_NUMBER: _ClassVar[int]
    VERIFIER_FIELD_NUMBER: _ClassVar[int]
    LEFT_WITH_FIELD_NUMBER: _ClassVar[int]
    version: int
    recipient: str
    verifier: bytes
    left_with: bytes
    def __init__(self, version: _Optional[int] = ..., recipient: _Optional[str] = ..., verifier: _Optional[bytes] = ..., left_with: _Optional[bytes] = ...) -> None: ...

class Succession(_message.Message):
    __slots__ = ("notice", "peer_urls", "issuer")
    NOTICE_FIELD_NUMBER: _ClassVar[int]
    PEER_URLS_FIELD_NUMBER: _ClassVar[int]
    ISSUER_FIELD_NUMBER: _ClassVar[int]
    notice: bytes
    peer_urls: _containers.RepeatedScalarFieldContainer[str]
    issuer: str
    def __init__(self, notice: _Optional[bytes] = ..., peer_urls: _Optional[_Iterable[str]] = ..., issuer: _Optional[str] = ...) -> None: ...

class Generation(_message.Message):
    __slots__ = ("number", "client", "peer", "phase")
    class Phase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        CREATED: _ClassVar[Generation.Phase]
        SHARED: _ClassVar[Generation.Phase]
        LAST_KEYS: _ClassVar[Generation.Phase]
    CREATED: Generation.Phase
    SHARED: Generation.Phase
    LAST_KEYS: Generation.Phase
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    number: int
    client: Authority
    peer: Authority
    phase: Generation.Phase
    def __init__(self, number: _Optional[int] = ..., client: _Optional[_Union[Authority, _Mapping]] = ..., peer: _Optional[_Union[Authority, _Mapping]] = ..., phase: _Optional[_Union[Generation.Phase, str]] = ...) -> None: ...

class Authority(_message.Message):
    __slots__ = ("certificate", "key", "cross_certificate")
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CROSS_CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    certificate: str
    key: str
    cross_certificate: str
    def __init__(self, certificate: _Optional[str] = ..., key: _Optional[str] = ..., cross_certificate: _Optional[str] = ...) -> None: ...

class Record(_message.Message):
    __slots__ = ("serial", "kind", "user", "issuer", "expires_at", "is_revoked", "holder", "redeemed_by", "key", "file", "place", "auth_revision", "removed_member_id")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        USER: _ClassVar[Record.Kind]
        MACHINE: _ClassVar[Record.Kind]
        INVITATION: _ClassVar[Record.Kind]
        MEMBER: _ClassVar[Record.Kind]
        FOREIGN: _ClassVar[Record.Kind]
    USER: Record.Kind
    MACHINE: Record.Kind
    INVITATION: Record.Kind
    MEMBER: Record.Kind
    FOREIGN: Record.Kind
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    ISSUER_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    IS_REVOKED_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    REDEEMED_BY_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    AUTH_REVISION_FIELD_NUMBER: _ClassVar[int]
    REMOVED_MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    serial: str
    kind: Record.Kind
    user: str
    issuer: str
    expires_at: int
    is_revoked: bool
    holder: str
    redeemed_by: str
    key: bytes
    file: str
    place: Place
    auth_revision: int
    removed_member_id: int
    def __init__(self, serial: _Optional[str] = ..., kind: _Optional[_Union[Record.Kind, str]] = ..., user: _Optional[str] = ..., issuer: _Optional[str] = ..., expires_at: _Optional[int] = ..., is_revoked: _Optional[bool] = ..., holder: _Optional[str] = ..., redeemed_by: _Optional[str] = ..., key: _Optional[bytes] = ..., file: _Optional[str] = ..., place: _Optional[_Union[Place, _Mapping]] = ..., auth_revision: _Optional[int] = ..., removed_member_id: _Optional[int] = ...) -> None: ...

class Place(_message.Message):
    __slots__ = ("version", "member_id", "peer_url")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_URL_FIELD_NUMBER: _ClassVar[int]
    version: int
    member_id: int
    peer_url: str
    def __init__(self, version: _Optional[int] = ..., member_id: _Optional[int] = ..., peer_url: _Optional[str] = ...) -> None: ...

class IssueRequest(_message.Message):
    __slots__ = ("kind", "name", "public_key", "lifetime_s", "hosts", "holder")
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PUBLIC_KEY_FIELD_NUMBER: _ClassVar[int]
    LIFETIME_S_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    kind: Record.Kind
    name: str
    public_key: str
    lifetime_s: int
    hosts: _containers.RepeatedScalarFieldContainer[str]
    holder: str
    def __init__(self, kind: _Optional[_Union[Record.Kind, str]] = ..., name: _Optional[str] = ..., public_key: _Optional[str] = ..., lifetime_s: _Optional[int] = ..., hosts: _Optional[_Iterable[str]] = ..., holder: _Optional[str] = ...) -> None: ...

class IssueResponse(_message.Message):
    __slots__ = ("header", "record", "certificate", "ca", "peer_certificate", "peer_ca", "endpoints", "ca_digest")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    CA_FIELD_NUMBER: _ClassVar[int]
    PEER_CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    PEER_CA_FIELD_NUMBER: _ClassVar[int]
    ENDPOINTS_FIELD_NUMBER: _ClassVar[int]
    CA_DIGEST_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    record: Record
    certificate: str
    ca: str
    peer_certificate: str
    peer_ca: str
    endpoints: _containers.RepeatedScalarFieldContainer[str]
    ca_digest: bytes
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., record: _Optional[_Union[Record, _Mapping]] = ..., certificate: _Optional[str] = ..., ca: _Optional[str] = ..., peer_certificate: _Optional[str] = ..., peer_ca: _Optional[str] = ..., endpoints: _Optional[_Iterable[str]] = ..., ca_digest: _Optional[bytes] = ...) -> None: ...

class JoinRequest(_message.Message):
    __slots__ = ("attempt", "peer_url", "name", "host_name", "replaces", "is_read_replica", "may_remove", "is_returning", "cluster_id", "records")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    PEER_URL_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    HOST_NAME_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    IS_READ_REPLICA_FIELD_NUMBER: _ClassVar[int]
    MAY_REMOVE_FIELD_NUMBER: _ClassVar[int]
    IS_RETURNING_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    attempt: bytes
    peer_url: str
    name: str
    host_name: str
    replaces: str
    is_read_replica: bool
    may_remove: int
    is_returning: bool
    cluster_id: int
    records: _containers.RepeatedCompositeFieldContainer[Record]
    def __init__(self, attempt: _Optional[bytes] = ..., peer_url: _Optional[str] = ..., name: _Optional[str] = ..., host_name: _Optional[str] = ..., replaces: _Optional[str] = ..., is_read_replica: _Optional[bool] = ..., may_remove: _Optional[int] = ..., is_returning: _Optional[bool] = ..., cluster_id: _Optional[int] = ..., records: _Optional[_Iterable[_Union[Record, _Mapping]]] = ...) -> None: ...

class JoinResponse(_message.Message):
    __slots__ = ("header", "state", "name", "members", "lost", "is_admitted", "unreachable", "member_id", "standby_flags")
    class StandbyFlagsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    HEADER_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    IS_ADMITTED_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    STANDBY_FLAGS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    state: State
    name: str
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    lost: _rpc_pb2.Member
    is_admitted: bool
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    member_id: int
    standby_flags: _containers.ScalarMap[str, bytes]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., state: _Optional[_Union[State, _Mapping]] = ..., name: _Optional[str] = ..., members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping]]] = ..., lost: _Optional[_Union[_rpc_pb2.Member, _Mapping]] = ..., is_admitted: _Optional[bool] = ..., unreachable: _Optional[_Iterable[str]] = ..., member_id: _Optional[int] = ..., standby_flags: _Optional[_Mapping[str, bytes]] = ...) -> None: ...

class ListRequest(_message.Message):
    __slots__ = ("unless",)
    UNLESS_FIELD_NUMBER: _ClassVar[int]
    unless: bytes
    def __init__(self, unless: _Optional[bytes] = ...) -> None: ...

class ListResponse(_message.Message):
    __slots__ = ("header", "records", "issuers", "generation", "unlisted", "has_previous_version_ca", "digest")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    ISSUERS_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    UNLISTED_FIELD_NUMBER: _ClassVar[int]
    HAS_PREVIOUS_VERSION_CA_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    records: _containers.RepeatedCompositeFieldContainer[Record]
    issuers: _containers.RepeatedScalarFieldContainer[str]
    generation: int
    unlisted: _containers.RepeatedScalarFieldContainer[str]
    has_previous_version_ca: bool
    digest: bytes
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., records: _Optional[_Iterable[_Union[Record, _Mapping]]] = ..., issuers: _Optional[_Iterable[str]] = ..., generation: _Optional[int] = ..., unlisted: _Optional[_Iterable[str]] = ..., has_previous_version_ca: _Optional[bool] = ..., digest: _Optional[bytes] = ...) -> None: ...

class RevokeRequest(_message.Message):
    __slots__ = ("serials",)
    SERIALS_FIELD_NUMBER: _ClassVar[int]
    serials: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, serials: _Optional[_Iterable[str]] = ...) -> None: ...

class RevokeResponse(_message.Message):
    __slots__ = ("header", "unconfirmed")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    UNCONFIRMED_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    unconfirmed: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., unconfirmed: _Optional[_Iterable[str]] = ...) -> None: ...

class RotateRequest(_message.Message):
    __slots__ = ("generation",)
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    generation: int
    def __init__(self, generation: _Optional[int] = ...) -> None: ...

class RotateResponse(_message.Message):
    __slots__ = ("header", "obstacles")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    OBSTACLES_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    obstacles: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., obstacles: _Optional[_Iterable[str]] = ...) -> None: ...

class SetRecoveryKeyResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class SyncRequest(_message.Message):
    __slots__ = ("digest", "state", "knows_buckets", "buckets")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    KNOWS_BUCKETS_FIELD_NUMBER: _ClassVar[int]
    BUCKETS_FIELD_NUMBER: _ClassVar[int]
    digest: bytes
    state: State
    knows_buckets: bool
    buckets: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, digest: _Optional[bytes] = ..., state: _Optional[_Union[State, _Mapping]] = ..., knows_buckets: _Optional[bool] = ..., buckets: _Optional[_Iterable[int]] = ...) -> None: ...

class SyncResponse(_message.Message):
    __slots__ = ("state", "outdated_clients", "digests", "is_partial", "time", "is_unsaved")
    STATE_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_CLIENTS_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    IS_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    IS_UNSAVED_FIELD_NUMBER: _ClassVar[int]
    state: State
    outdated_clients: _containers.RepeatedScalarFieldContainer[str]
    digests: _containers.RepeatedScalarFieldContainer[int]
    is_partial: bool
    time: float
    is_unsaved: bool
    def __init__(self, state: _Optional[_Union[State, _Mapping]] = ..., outdated_clients: _Optional[_Iterable[str]] = ..., digests: _Optional[_Iterable[int]] = ..., is_partial: _Optional[bool] = ..., time: _Optional[float] = ..., is_unsaved: _Optional[bool] = ...) -> None: ...
