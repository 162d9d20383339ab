from rusd.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MachineRecord(_message.Message):
    __slots__ = ("state", "cluster_id", "own", "others", "attempt", "is_moving", "has_shared_hosts", "expected", "is_being_erased", "restored_from")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NEW: _ClassVar[MachineRecord.State]
        JOINING: _ClassVar[MachineRecord.State]
        MEMBER: _ClassVar[MachineRecord.State]
        RETIRED: _ClassVar[MachineRecord.State]
    NEW: MachineRecord.State
    JOINING: MachineRecord.State
    MEMBER: MachineRecord.State
    RETIRED: MachineRecord.State
    STATE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    OWN_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    IS_MOVING_FIELD_NUMBER: _ClassVar[int]
    HAS_SHARED_HOSTS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    IS_BEING_ERASED_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FROM_FIELD_NUMBER: _ClassVar[int]
    state: MachineRecord.State
    cluster_id: int
    own: _rpc_pb2.Member
    others: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    attempt: bytes
    is_moving: bool
    has_shared_hosts: bool
    expected: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    is_being_erased: bool
    restored_from: str
    def __init__(self, state: _Optional[_Union[MachineRecord.State, str]] = ..., cluster_id: _Optional[int] = ..., own: _Optional[_Union[_rpc_pb2.Member, _Mapping]] = ..., others: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping]]] = ..., attempt: _Optional[bytes] = ..., is_moving: _Optional[bool] = ..., has_shared_hosts: _Optional[bool] = ..., expected: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping]]] = ..., is_being_erased: _Optional[bool] = ..., restored_from: _Optional[str] = ...) -> None: ...
