from rusd.pb import peer_pb2 as _peer_pb2
from rusd.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Phase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    EMPTY: _ClassVar[Phase]
    RESTORED: _ClassVar[Phase]
    RETIRED: _ClassVar[Phase]
    RUNNING: _ClassVar[Phase]

class RejoinCode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NO_RESPONSE: _ClassVar[RejoinCode]
    GRANTED: _ClassVar[RejoinCode]
    NO_SUCH_MEMBER: _ClassVar[RejoinCode]
    NO_QUORUM: _ClassVar[RejoinCode]
    MEMBER_CONNECTED: _ClassVar[RejoinCode]
    TOKEN_MISMATCH: _ClassVar[RejoinCode]
    TRY_AGAIN: _ClassVar[RejoinCode]
    DISABLED: _ClassVar[RejoinCode]
    CREDENTIALS_REQUIRED: _ClassVar[RejoinCode]
EMPTY: Phase
RESTORED: Phase
RETIRED: Phase
RUNNING: Phase
NO_RESPONSE: RejoinCode
GRANTED: RejoinCode
NO_SUCH_MEMBER: RejoinCode
NO_QUORUM: RejoinCode
MEMBER_CONNECTED: RejoinCode
TOKEN_MISMATCH: RejoinCode
TRY_AGAIN: RejoinCode
DISABLED: RejoinCode
CREDENTIALS_REQUIRED: RejoinCode

class ProbeRequest(_message.Message):
    __slots__ = ("position", "peer_urls", "verify", "notice")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    PEER_URLS_FIELD_NUMBER: _ClassVar[int]
    VERIFY_FIELD_NUMBER: _ClassVar[int]
    NOTICE_FIELD_NUMBER: _ClassVar[int]
    position: _peer_pb2.Position
    peer_urls: _containers.RepeatedScalarFieldContainer[str]
    verify: bool
    notice: bytes
    def __init__(self, position: _Optional[_Union[_peer_pb2.Position, _Mapping]] = ..., peer_urls: _Optional[_Iterable[str]] = ..., verify: _Optional[bool] = ..., notice: _Optional[bytes] = ...) -> None: ...

class ProcessState(_message.Message):
    __slots__ = ("phase", "relation", "position", "cluster_id", "member_id", "name", "members", "has_leader", "is_stopped", "is_corrupt", "is_verified", "revision", "keys", "last_write_time", "superseded", "last_term", "last_index", "awaits_operator", "has_lost_entries", "removed", "recovery_time_us", "aged_write_time", "member_keys")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    RELATION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    HAS_LEADER_FIELD_NUMBER: _ClassVar[int]
    IS_STOPPED_FIELD_NUMBER: _ClassVar[int]
    IS_CORRUPT_FIELD_NUMBER: _ClassVar[int]
    IS_VERIFIED_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LAST_WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDED_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    AWAITS_OPERATOR_FIELD_NUMBER: _ClassVar[int]
    HAS_LOST_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_TIME_US_FIELD_NUMBER: _ClassVar[int]
    AGED_WRITE_TIME_FIELD_NUMBER: _ClassVar[int]
    MEMBER_KEYS_FIELD_NUMBER: _ClassVar[int]
    phase: Phase
    relation: int
    position: _peer_pb2.Position
    cluster_id: int
    member_id: int
    name: str
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    has_leader: bool
    is_stopped: bool
    is_corrupt: bool
    is_verified: bool
    revision: int
    keys: int
    last_write_time: int
    superseded: _containers.RepeatedCompositeFieldContainer[Superseded]
    last_term: int
    last_index: int
    awaits_operator: bool
    has_lost_entries: bool
    removed: _containers.RepeatedScalarFieldContainer[int]
    recovery_time_us: int
    aged_write_time: int
    member_keys: _containers.RepeatedCompositeFieldContainer[_peer_pb2.MemberKey]
    def __init__(self, phase: _Optional[_Union[Phase, str]] = ..., relation: _Optional[int] = ..., position: _Optional[_Union[_peer_pb2.Position, _Mapping]] = ..., cluster_id: _Optional[int] = ..., member_id: _Optional[int] = ..., name: _Optional[str] = ..., members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping]]] = ..., has_leader: _Optional[bool] = ..., is_stopped: _Optional[bool] = ..., is_corrupt: _Optional[bool] = ..., is_verified: _Optional[bool] = ..., revision: _Optional[int] = ..., keys: _Optional[int] = ..., last_write_time: _Optional[int] = ..., superseded: _Optional[_Iterable[_Union[Superseded, _Mapping]]] = ..., last_term: _Optional[int] = ..., last_index: _Optional[int] = ..., awaits_operator: _Optional[bool] = ..., has_lost_entries: _Optional[bool] = ..., removed: _Optional[_Iterable[int]] = ..., recovery_time_us: _Optional[int] = ..., aged_write_time: _Optional[int] = ..., member_keys: _Optional[_Iterable[_Union[_peer_pb2.MemberKey, _Mapping]]] = ...) -> None: ...

class SignedCall(_message.Message):
    __slots__ = ("nonce", "response", "proof")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    nonce: bytes
    response: bytes
    proof: _peer_pb2.Proof
    def __init__(self, nonce: _Optional[bytes] = ..., response: _Optional[bytes] = ..., proof: _Optional[_Union[_peer_pb2.Proof, _Mapping]] = ...) -> None: ...

class PasswordChallenge(_message.Message):
    __slots__ = ("salt", "session", "share")
    SALT_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SHARE_FIELD_NUMBER: _ClassVar[int]
    salt: bytes
    session: bytes
    share: bytes
    def __init__(self, salt: _Optional[bytes] = ..., session: _Optional[bytes] = ..., share: _Optional[bytes] = ...) -> None: ...

class PasswordProofs(_message.Message):
    __slots__ = ("salt", "proofs")
    SALT_FIELD_NUMBER: _ClassVar[int]
    PROOFS_FIELD_NUMBER: _ClassVar[int]
    salt: bytes
    proofs: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, salt: _Optional[bytes] = ..., proofs: _Optional[_Iterable[bytes]] = ...) -> None: ...

class AddedKey(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: _peer_pb2.MemberKey
    def __init__(self, key: _Optional[_Union[_peer_pb2.MemberKey, _Mapping]] = ...) -> None: ...

class Superseded(_message.Message):
    __slots__ = ("peer_urls", "member_id", "position", "member", "resolution", "time", "overrides", "is_recovery")
    PEER_URLS_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    RESOLUTION_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    OVERRIDES_FIELD_NUMBER: _ClassVar[int]
    IS_RECOVERY_FIELD_NUMBER: _ClassVar[int]
    peer_urls: _containers.RepeatedScalarFieldContainer[str]
    member_id: int
    position: _peer_pb2.Position
    member: _rpc_pb2.Member
    resolution: int
    time: int
    overrides: _containers.RepeatedScalarFieldContainer[int]
    is_recovery: bool
    def __init__(self, peer_urls: _Optional[_Iterable[str]] = ..., member_id: _Optional[int] = ..., position: _Optional[_Union[_peer_pb2.Position, _Mapping]] = ..., member: _Optional[_Union[_rpc_pb2.Member, _Mapping]] = ..., resolution: _Optional[int] = ..., time: _Optional[int] = ..., overrides: _Optional[_Iterable[int]] = ..., is_recovery: _Optional[bool] = ...) -> None: ...

class Resolution(_message.Message):
    __slots__ = ("id", "superseded", "resume", "force_new_cluster", "min_revision", "fixed_bump", "recovery_time_us")
    ID_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDED_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    FORCE_NEW_CLUSTER_FIELD_NUMBER: _ClassVar[int]
    MIN_REVISION_FIELD_NUMBER: _ClassVar[int]
    FIXED_BUMP_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_TIME_US_FIELD_NUMBER: _ClassVar[int]
    id: int
    superseded: _containers.RepeatedCompositeFieldContainer[Superseded]
    resume: bool
    force_new_cluster: bool
    min_revision: int
    fixed_bump: int
    recovery_time_us: int
    def __init__(self, id: _Optional[int] = ..., superseded: _Optional[_Iterable[_Union[Superseded, _Mapping]]] = ..., resume: _Optional[bool] = ..., force_new_cluster: _Optional[bool] = ..., min_revision: _Optional[int] = ..., fixed_bump: _Optional[int] = ..., recovery_time_us: _Optional[int] = ...) -> None: ...

class RejoinRequest(_message.Message):
    __slots__ = ("token", "peer_urls", "incarnation", "is_read_replica", "proof", "user", "password_proof")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    PEER_URLS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    IS_READ_REPLICA_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_PROOF_FIELD_NUMBER: _ClassVar[int]
    token: bytes
    peer_urls: _containers.RepeatedScalarFieldContainer[str]
    incarnation: bytes
    is_read_replica: bool
    proof: _peer_pb2.Proof
    user: str
    password_proof: bytes
    def __init__(self, token: _Optional[bytes] = ..., peer_urls: _Optional[_Iterable[str]] = ..., incarnation: _Optional[bytes] = ..., is_read_replica: _Optional[bool] = ..., proof: _Optional[_Union[_peer_pb2.Proof, _Mapping]] = ..., user: _Optional[str] = ..., password_proof: _Optional[bytes] = ...) -> None: ...

class RejoinResponse(_message.Message):
    __slots__ = ("code", "detail", "members", "is_unstarted", "challenge", "salt")
    CODE_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    IS_UNSTARTED_FIELD_NUMBER: _ClassVar[int]
    CHALLENGE_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    code: RejoinCode
    detail: str
    members: _rpc_pb2.MemberListResponse
    is_unstarted: bool
    challenge: bytes
    salt: bytes
    def __init__(self, code: _Optional[_Union[RejoinCode, str]] = ..., detail: _Optional[str] = ..., members: _Optional[_Union[_rpc_pb2.MemberListResponse, _Mapping]] = ..., is_unstarted: _Optional[bool] = ..., challenge: _Optional[bytes] = ..., salt: _Optional[bytes] = ...) -> None: ...
