from rusd.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ConfigSetRequest(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: str
    def __init__(self, name: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class ConfigUnsetRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class ConfigShowRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ConfigResponse(_message.Message):
    __slots__ = ("header", "settings")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    settings: _containers.RepeatedCompositeFieldContainer[Setting]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., settings: _Optional[_Iterable[_Union[Setting, _Mapping]]] = ...) -> None: ...

class Setting(_message.Message):
    __slots__ = ("name", "value", "origin", "replaced")
    class Origin(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        MEMBER: _ClassVar[Setting.Origin]
        FLAGS: _ClassVar[Setting.Origin]
        SET: _ClassVar[Setting.Origin]
        DEFAULT: _ClassVar[Setting.Origin]
        RELEASED: _ClassVar[Setting.Origin]
    MEMBER: Setting.Origin
    FLAGS: Setting.Origin
    SET: Setting.Origin
    DEFAULT: Setting.Origin
    RELEASED: Setting.Origin
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: str
    origin: Setting.Origin
    replaced: str
    def __init__(self, name: _Optional[str] = ..., value: _Optional[str] = ..., origin: _Optional[_Union[Setting.Origin, str]] = ..., replaced: _Optional[str] = ...) -> None: ...

class SettingChange(_message.Message):
    __slots__ = ("expected", "setting")
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    SETTING_FIELD_NUMBER: _ClassVar[int]
    expected: Setting
    setting: Setting
    def __init__(self, expected: _Optional[_Union[Setting, _Mapping]] = ..., setting: _Optional[_Union[Setting, _Mapping]] = ...) -> None: ...

class FlagsRequest(_message.Message):
    __slots__ = ("wants_all",)
    WANTS_ALL_FIELD_NUMBER: _ClassVar[int]
    wants_all: bool
    def __init__(self, wants_all: _Optional[bool] = ...) -> None: ...

class MemberFlags(_message.Message):
    __slots__ = ("url", "key_id", "keep", "base_interval", "verify", "has_all", "flags")
    URL_FIELD_NUMBER: _ClassVar[int]
    KEY_ID_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    BASE_INTERVAL_FIELD_NUMBER: _ClassVar[int]
    VERIFY_FIELD_NUMBER: _ClassVar[int]
    HAS_ALL_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    url: str
    key_id: bytes
    keep: float
    base_interval: float
    verify: bool
    has_all: bool
    flags: _containers.RepeatedCompositeFieldContainer[Setting]
    def __init__(self, url: _Optional[str] = ..., key_id: _Optional[bytes] = ..., keep: _Optional[float] = ..., base_interval: _Optional[float] = ..., verify: _Optional[bool] = ..., has_all: _Optional[bool] = ..., flags: _Optional[_Iterable[_Union[Setting, _Mapping]]] = ...) -> None: ...
