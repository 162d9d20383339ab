from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Hello(_message.Message):
    __slots__ = ("magic", "protocol", "version", "cluster", "sender", "to", "purpose", "peer_urls", "level", "position", "process", "nonce")
    MAGIC_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    PURPOSE_FIELD_NUMBER: _ClassVar[int]
    PEER_URLS_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    magic: int
    protocol: int
    version: str
    cluster: int
    sender: int
    to: int
    purpose: int
    peer_urls: _containers.RepeatedScalarFieldContainer[str]
    level: int
    position: Position
    process: int
    nonce: bytes
    def __init__(self, magic: _Optional[int] = ..., protocol: _Optional[int] = ..., version: _Optional[str] = ..., cluster: _Optional[int] = ..., sender: _Optional[int] = ..., to: _Optional[int] = ..., purpose: _Optional[int] = ..., peer_urls: _Optional[_Iterable[str]] = ..., level: _Optional[int] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., process: _Optional[int] = ..., nonce: _Optional[bytes] = ...) -> None: ...

class MemberKey(_message.Message):
    __slots__ = ("member_id", "public_key", "endorsements")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    PUBLIC_KEY_FIELD_NUMBER: _ClassVar[int]
    ENDORSEMENTS_FIELD_NUMBER: _ClassVar[int]
    member_id: int
    public_key: bytes
    endorsements: _containers.RepeatedCompositeFieldContainer[Endorsement]
    def __init__(self, member_id: _Optional[int] = ..., public_key: _Optional[bytes] = ..., endorsements: _Optional[_Iterable[_Union[Endorsement, _Mapping]]] = ...) -> None: ...

class Endorsement(_message.Message):
    __slots__ = ("member_id", "public_key", "signature")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    PUBLIC_KEY_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    member_id: int
    public_key: bytes
    signature: bytes
    def __init__(self, member_id: _Optional[int] = ..., public_key: _Optional[bytes] = ..., signature: _Optional[bytes] = ...) -> None: ...

class Proof(_message.Message):
    __slots__ = ("key", "signature", "nonce")
    KEY_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    key: MemberKey
    signature: bytes
    nonce: bytes
    def __init__(self, key: _Optional[_Union[MemberKey, _Mapping]] = ..., signature: _Optional[bytes] = ..., nonce: _Optional[bytes] = ...) -> None: ...

class TrustedKeys(_message.Message):
    __slots__ = ("is_required", "keys", "keyless", "removed")
    IS_REQUIRED_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    KEYLESS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    is_required: bool
    keys: _containers.RepeatedCompositeFieldContainer[MemberKey]
    keyless: _containers.RepeatedCompositeFieldContainer[KeylessMember]
    removed: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, is_required: _Optional[bool] = ..., keys: _Optional[_Iterable[_Union[MemberKey, _Mapping]]] = ..., keyless: _Optional[_Iterable[_Union[KeylessMember, _Mapping]]] = ..., removed: _Optional[_Iterable[int]] = ...) -> None: ...

class KeylessMember(_message.Message):
    __slots__ = ("member_id", "peer_urls")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_URLS_FIELD_NUMBER: _ClassVar[int]
    member_id: int
    peer_urls: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, member_id: _Optional[int] = ..., peer_urls: _Optional[_Iterable[str]] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("protocol", "version", "cluster", "member", "level", "position", "process")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    version: str
    cluster: int
    member: int
    level: int
    position: Position
    process: int
    def __init__(self, protocol: _Optional[int] = ..., version: _Optional[str] = ..., cluster: _Optional[int] = ..., member: _Optional[int] = ..., level: _Optional[int] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., process: _Optional[int] = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("index", "epoch", "incarnation")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    index: int
    epoch: bytes
    incarnation: bytes
    def __init__(self, index: _Optional[int] = ..., epoch: _Optional[bytes] = ..., incarnation: _Optional[bytes] = ...) -> None: ...

class Refusal(_message.Message):
    __slots__ = ("reason", "text")
    REASON_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    reason: int
    text: str
    def __init__(self, reason: _Optional[int] = ..., text: _Optional[str] = ...) -> None: ...

class Snapshot(_message.Message):
    __slots__ = ("index", "term", "voters", "learners")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    voters: _containers.RepeatedScalarFieldContainer[int]
    learners: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., voters: _Optional[_Iterable[int]] = ..., learners: _Optional[_Iterable[int]] = ...) -> None: ...

class Call(_message.Message):
    __slots__ = ("number", "method", "timeout_ms", "body")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    number: int
    method: int
    timeout_ms: int
    body: bytes
    def __init__(self, number: _Optional[int] = ..., method: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., body: _Optional[bytes] = ...) -> None: ...

class Answer(_message.Message):
    __slots__ = ("number", "failed", "body", "error")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    number: int
    failed: bool
    body: bytes
    error: str
    def __init__(self, number: _Optional[int] = ..., failed: _Optional[bool] = ..., body: _Optional[bytes] = ..., error: _Optional[str] = ...) -> None: ...

class FitnessRequest(_message.Message):
    __slots__ = ("commit_index", "trial_bytes")
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    TRIAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    commit_index: int
    trial_bytes: int
    def __init__(self, commit_index: _Optional[int] = ..., trial_bytes: _Optional[int] = ...) -> None: ...

class FitnessReport(_message.Message):
    __slots__ = ("priority", "problems", "round_trips_s", "received_bytes", "is_lagging", "is_in_cooldown", "yielded_for", "latent_problems")
    class RoundTripsSEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIPS_S_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_LAGGING_FIELD_NUMBER: _ClassVar[int]
    IS_IN_COOLDOWN_FIELD_NUMBER: _ClassVar[int]
    YIELDED_FOR_FIELD_NUMBER: _ClassVar[int]
    LATENT_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    priority: int
    problems: _containers.RepeatedScalarFieldContainer[int]
    round_trips_s: _containers.ScalarMap[int, float]
    received_bytes: int
    is_lagging: bool
    is_in_cooldown: bool
    yielded_for: int
    latent_problems: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, priority: _Optional[int] = ..., problems: _Optional[_Iterable[int]] = ..., round_trips_s: _Optional[_Mapping[int, float]] = ..., received_bytes: _Optional[int] = ..., is_lagging: _Optional[bool] = ..., is_in_cooldown: _Optional[bool] = ..., yielded_for: _Optional[int] = ..., latent_problems: _Optional[_Iterable[int]] = ...) -> None: ...

class SummaryRequest(_message.Message):
    __slots__ = ("applied_index", "commit")
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    applied_index: int
    commit: Position
    def __init__(self, applied_index: _Optional[int] = ..., commit: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class SummaryResponse(_message.Message):
    __slots__ = ("values", "is_copy")
    VALUES_FIELD_NUMBER: _ClassVar[int]
    IS_COPY_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedScalarFieldContainer[int]
    is_copy: bool
    def __init__(self, values: _Optional[_Iterable[int]] = ..., is_copy: _Optional[bool] = ...) -> None: ...

class KeysHashRequest(_message.Message):
    __slots__ = ("revision", "commit")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    revision: int
    commit: Position
    def __init__(self, revision: _Optional[int] = ..., commit: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class KeysHashResponse(_message.Message):
    __slots__ = ("hash", "is_witness")
    HASH_FIELD_NUMBER: _ClassVar[int]
    IS_WITNESS_FIELD_NUMBER: _ClassVar[int]
    hash: int
    is_witness: bool
    def __init__(self, hash: _Optional[int] = ..., is_witness: _Optional[bool] = ...) -> None: ...

class SharedPasswords(_message.Message):
    __slots__ = ("passwords", "removal_count")
    PASSWORDS_FIELD_NUMBER: _ClassVar[int]
    REMOVAL_COUNT_FIELD_NUMBER: _ClassVar[int]
    passwords: _containers.RepeatedCompositeFieldContainer[SharedPassword]
    removal_count: int
    def __init__(self, passwords: _Optional[_Iterable[_Union[SharedPassword, _Mapping]]] = ..., removal_count: _Optional[int] = ...) -> None: ...

class SharedPassword(_message.Message):
    __slots__ = ("user", "hashed", "digest")
    USER_FIELD_NUMBER: _ClassVar[int]
    HASHED_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    user: str
    hashed: bytes
    digest: bytes
    def __init__(self, user: _Optional[str] = ..., hashed: _Optional[bytes] = ..., digest: _Optional[bytes] = ...) -> None: ...
