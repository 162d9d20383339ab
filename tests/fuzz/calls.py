"""Generates random calls to every gRPC method in `protos/`, reproducibly from a seed.

Each field, including nested ones, gets a value that exists in the run (a key, lease, revision,
member or user), a small value, or an extreme one. The share of extreme values varies per call, so
that some calls pass validation and reach deep code while others are invalid throughout.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from rusd.pb.quota_pb2 import QuotaDeleteRequest
from rusd.pb.rpc_pb2 import AlarmRequest, AuthDisableRequest, Compare, MemberAddRequest
from tests.support.methods import METHODS as METHODS
from tests.support.methods import GrpcMethod as GrpcMethod

_KV_PREFIX = "/etcdserverpb.KV/"
_AUTH_PREFIX = "/etcdserverpb.Auth/"
METHOD_WEIGHTS: Final[dict[str, float]] = {
    _KV_PREFIX + "Txn": 90,
    _KV_PREFIX + "Put": 50,
    _KV_PREFIX + "Range": 40,
    _KV_PREFIX + "DeleteRange": 15,
    "/etcdserverpb.Lease/LeaseGrant": 12,
    "/etcdserverpb.Lease/LeaseRevoke": 4,
    "/etcdserverpb.Watch/Watch": 6,
    # These are slow, but a long run still includes some.
    "/etcdserverpb.Maintenance/Snapshot": 0.002,
    "/etcdserverpb.Maintenance/Defragment": 0.02,
    _AUTH_PREFIX + "Authenticate": 0.2,
    # This runs for the requested duration, up to a minute.
    "/rusd.Insight/Top": 1e-9,
}
"""Relative frequency of each method. The default is 1."""


_REPEATED_CHARACTER: Final = re.compile(r"(\w)\1{39,}")


def abbreviate_message(message: Message) -> str:
    """Formats a message on one line, abbreviating long runs of one character as `x*40`."""
    text = " ".join(str(message).split())
    return _REPEATED_CHARACTER.sub(lambda found: f"{found[1]}*{len(found[0])}", text)


@dataclass(frozen=True, slots=True)
class FuzzCall:
    """A generated gRPC call and its user. Only client streams have more than one message."""

    method: GrpcMethod
    messages: tuple[Message, ...]
    user: str = ""
    corrupted: bytes = b""
    """If set, it is sent in place of the messages."""

    def __str__(self) -> str:
        text = " ".join(f"{{ {abbreviate_message(message)} }}" for message in self.messages)
        text = repr(self.corrupted[:100]) if self.corrupted else text
        return f"{self.method.path} {text}{self.user and f' by {self.user}'}"


@dataclass
class ValuePool:
    """The keys, leases, users and other values from which the fuzzer fills request fields."""

    revision: int = 1
    compact_revision: int = 0
    members: Sequence[int] = ()
    alarms: Sequence[tuple[int, int]] = ()
    """(member ID, alarm type) of each active alarm."""
    quotas: Sequence[bytes] = ()
    """The prefixes that have a quota."""
    auth_enabled: bool = False
    keys: Sequence[bytes] = (
        *(b"a", b"a\0", b"aa", b"ab", b"b", b"ba", b"c", b"d", b"e", b"f", b"g", b"h", b"i", b"j"),
        *(b"\0", b"\0\0", b"a\xff", b"\xff", b"\xff\xff", b"lock/1", b"lock/4d"),
    )
    leases: Sequence[int] = (1, 2, 3, 77, 2**62, -9)
    users: Sequence[str] = ("root", "alice", "bob")
    roles: Sequence[str] = ("root", "reader", "writer")
    values: Sequence[bytes] = (b"", b"1", b"2", b"\0\xff", b"x" * 40, b"y" * 5000)
    range_ends: Sequence[bytes] = (
        b"",
        b"",
        b"\0",
        b"\0",
        b"b",
        b"c",
        b"z",
        b"lock0",
        b"\xff\xff\xff",
    )
    lock_names: Sequence[bytes] = (b"lock", b"l")
    ttls: Sequence[int] = (5, 60, 3600)
    watch_ids: Sequence[int] = (0, 1, 2, 1000, -7)
    urls: Sequence[str] = ("http://127.0.0.1:1", "http://10.0.0.1:2380", "https://[::1]:2380")
    versions: Sequence[str] = ("3.6.0", "3.6", "3.7.0", "3.5", "3.4.0")
    services: Sequence[str] = ("", "etcdserverpb.KV")
    small_ints: Sequence[int] = (0, 1, 2, 3, 5)
    texts: Sequence[str] = ("", "a", "1")


_POOL_BY_FIELD: Final = {
    "ConfigSetRequest.name": "texts",
    "ConfigSetRequest.value": "texts",
    "ConfigUnsetRequest.name": "texts",
    "range_end": "range_ends",
    "key": "keys",
    "value": "values",
    "lease": "leases",
    "user": "users",
    "role": "roles",
    "memberID": "members",
    "targetID": "members",
    "watch_id": "watch_ids",
    "peerURLs": "urls",
    "version": "versions",
    "service": "services",
    "TTL": "ttls",
    "password": "users",
    "Compare.version": "small_ints",
    "AuthRoleAddRequest.name": "roles",
    "AuthRoleGrantPermissionRequest.name": "roles",
    "LockRequest.name": "lock_names",
    "CampaignRequest.name": "lock_names",
    "LeaderRequest.name": "lock_names",
    "LeaderKey.name": "lock_names",
}
"""Maps `field` or `Message.field` to the `ValuePool` attribute that supplies its values."""

_POOL_BY_ID_KIND: Final = {"Member": "members", "Lease": "leases"}

_INT64_LIMITS: Final = (2**63 - 1, -(2**63))
_EXTREME_INT64: Final = (
    0,
    -1,
    2**31 - 1,
    2**31,
    -(2**31),
    2**32,
    2**53 + 1,
    *_INT64_LIMITS,
    *_INT64_LIMITS,
)
_EXTREME_UINT64: Final = (0, 1, 2**31, 2**32 - 1, 2**32, 2**63 - 1, 2**63, 2**64 - 1)
_EXTREME_INT32: Final = (-1, 3, 5, 99, 2**31 - 1, -(2**31))
_EXTREME_BYTES: Final = (b"", b"\0", b"\0\0", b"\xff", b"\xff" * 9, b"k" * 300, b"/", b"\x80")
_EXTREME_STRINGS: Final = (
    "",
    "\0",
    " ",
    "ä",
    "\U0010ffff",
    "u" * 72,
    "u" * 73,
    "/",
    "http://",
    "-1.9.0",
)

_COMPARE_TARGETS: Final = {
    "version": Compare.VERSION,
    "create_revision": Compare.CREATE,
    "mod_revision": Compare.MOD,
    "value": Compare.VALUE,
    "lease": Compare.LEASE,
}
"""Maps each field of Compare's oneof to the matching compare target."""

_ValueGenerator = Callable[[int], Any]
"""Generates a value for a field, given the nesting depth of its message."""


class _FieldSpec(NamedTuple):
    name: str
    generate: _ValueGenerator
    probability: float
    """Probability that the field is set."""
    repeated: bool


class _MessageSpec(NamedTuple):
    """Describes how to generate a message type: its plain fields and its weighted oneofs."""

    message_class: type[Message]
    fields: tuple[_FieldSpec, ...]
    oneofs: tuple[tuple[tuple[_FieldSpec, ...], tuple[float, ...]], ...]


_MAX_TXN_DEPTH: Final = 4
"""Maximum nesting depth of transactions, except for the rare long chains."""

_FIELD_PROBABILITIES: Final = {
    **dict.fromkeys(("key", "name", "user", "role"), 1.0),
    "ID": 0.95,
    **dict.fromkeys(("limit", "sort_target"), 0.5),
    **dict.fromkeys(("ignore_value", "ignore_lease"), 0.08),
    **{f"{bound}_{kind}_revision": 0.1 for bound in ("min", "max") for kind in ("mod", "create")},
}
_ONEOF_WEIGHTS: Final = {"request_txn": 0.3, "create_request": 4.0}


class CallGenerator:
    """Generates random calls. The same seed and the same pool states give the same calls."""

    def __init__(self, seed: int, pool: ValuePool, methods: Iterable[GrpcMethod] = ()) -> None:
        """Reads `pool`, which may change, for each call. `methods` defaults to all."""
        self._random = Random(seed)
        self._pool = pool
        self._methods = list(methods) or list(METHODS.values())
        self._weights = list(
            _cumulative(METHOD_WEIGHTS.get(method.path, 1) for method in self._methods)
        )
        self._specs: dict[str, _MessageSpec] = {}
        self._extreme_probability = 0.0
        self._chain_depth = 0

    def next_call(self) -> FuzzCall:
        random = self._random
        pool = self._pool
        if pool.alarms and random.random() < 0.05:
            # An active alarm blocks all writes.
            member, alarm = random.choice(pool.alarms)
            return self._make_call(
                "/etcdserverpb.Maintenance/Alarm",
                # protobuf accepts any integer for an enum, although its stubs do not.
                AlarmRequest(action="DEACTIVATE", memberID=member, alarm=alarm),
                "root",
            )
        if pool.quotas and random.random() < 0.02:
            # So can a quota.
            delete = QuotaDeleteRequest(prefix=random.choice(pool.quotas))
            return self._make_call("/rusd.Quota/Delete", delete, "root")
        if pool.auth_enabled and random.random() < 0.005:
            return self._make_call(_AUTH_PREFIX + "AuthDisable", AuthDisableRequest(), "root")
        method = random.choices(self._methods, cum_weights=self._weights)[0]
        self._extreme_probability = random.choice((0.0, 0.0, 0.05, 0.2, 0.5))
        self._chain_depth = random.randint(_MAX_TXN_DEPTH, 60) if random.random() < 0.002 else 0
        count = random.choice((1, 1, 1, 2, 3)) if method.streams_requests else 1
        messages = tuple(self.random_message(method.request_descriptor, 0) for _ in range(count))
        if isinstance(messages[0], MemberAddRequest):
            # Adding a voter that never starts would cost the single member its quorum.
            messages[0].isLearner = True
        return FuzzCall(method, messages, self._random_user())

    def _make_call(self, path: str, message: Message, user: str) -> FuzzCall:
        return FuzzCall(METHODS[path], (message,), user)

    def _random_user(self) -> str:
        if not self._pool.auth_enabled:
            return ""
        if self._random.random() < 0.7:
            return "root"
        return self._random.choice(("", "nobody", *self._pool.users))

    def random_message(self, descriptor: Descriptor, depth: int) -> Message:
        spec = self._specs.get(descriptor.full_name)
        if spec is None:
            spec = self._specs[descriptor.full_name] = self._message_spec(descriptor)
        random = self._random
        values: dict[str, Any] = {}
        for field in spec.fields:
            if field.repeated:
                count = self._random_length(depth, field.name)
                values[field.name] = [field.generate(depth) for _ in range(count)]
            elif field.probability == 1 or random.random() < field.probability:
                values[field.name] = field.generate(depth)
        for fields, weights in spec.oneofs:
            if random.random() < self._extreme_probability / 4:
                continue
            chosen = random.choices(fields, cum_weights=weights)[0]
            if chosen.name == "request_txn" and depth >= max(_MAX_TXN_DEPTH, self._chain_depth):
                chosen = fields[0]
            elif depth < self._chain_depth and fields[-1].name == "request_txn":
                chosen = fields[-1]
            values[chosen.name] = chosen.generate(depth)
            if chosen.name in _COMPARE_TARGETS and not self._is_extreme():
                values["target"] = _COMPARE_TARGETS[chosen.name]
        return spec.message_class(**values)

    def _random_length(self, depth: int, name: str) -> int:
        """Returns a random length for a repeated field."""
        random = self._random
        if self._chain_depth > depth:
            return name == "success"
        if not depth and random.random() < self._extreme_probability / 20:
            return random.choice((127, 128, 129))
        return random.choice((0, 1, 1, 2, 3))

    def _message_spec(self, descriptor: Descriptor) -> _MessageSpec:
        plain_fields = [each for each in descriptor.fields if each.containing_oneof is None]
        return _MessageSpec(
            GetMessageClass(descriptor),
            tuple(map(self._field_spec, plain_fields)),
            tuple(
                (
                    tuple(map(self._field_spec, oneof.fields)),
                    tuple(_cumulative(_ONEOF_WEIGHTS.get(each.name, 1) for each in oneof.fields)),
                )
                for oneof in descriptor.oneofs
            ),
        )

    def _field_spec(self, field: FieldDescriptor) -> _FieldSpec:
        probability = _FIELD_PROBABILITIES.get(
            field.name, 0.3 if field.message_type is None else 0.9
        )
        return _FieldSpec(field.name, self._value_generator(field), probability, field.is_repeated)

    def _value_generator(self, field: FieldDescriptor) -> _ValueGenerator:
        """Returns a function that generates values for `field`."""
        random = self._random
        pool_name = _pool_name(field)
        message_type = field.message_type
        if message_type is not None:
            return lambda depth: self.random_message(message_type, depth + 1)
        if field.type == field.TYPE_BOOL:
            return lambda _: random.random() < 0.8
        extremes: Sequence[Any] = _EXTREME_INT64
        if field.enum_type is not None:
            numbers = [value.number for value in field.enum_type.values]
            return lambda _: random.choice(_EXTREME_INT32 if self._is_extreme() else numbers)
        if pool_name == "revisions":
            return lambda _: (
                random.choice(_EXTREME_INT64) if self._is_extreme() else self._random_revision()
            )
        if field.type == field.TYPE_BYTES:
            extremes = _EXTREME_BYTES
            pool_name = pool_name or "keys"
        elif field.type == field.TYPE_STRING:
            extremes = _EXTREME_STRINGS
            pool_name = pool_name or "texts"
        elif field.type == field.TYPE_UINT64:
            extremes = _EXTREME_UINT64
        elif field.type == field.TYPE_UINT32:
            extremes = [number for number in _EXTREME_UINT64 if number < 2**32]
        elif field.type == field.TYPE_INT32:
            extremes = _EXTREME_INT32
        pool = self._pool
        name = pool_name or "small_ints"

        def draw(_: int) -> Any:
            if self._is_extreme():
                return random.choice(extremes)
            return random.choice(getattr(pool, name) or extremes)

        return draw

    def _is_extreme(self) -> bool:
        return self._random.random() < self._extreme_probability

    def _random_revision(self) -> int:
        """Returns a random revision, usually one that is readable."""
        pool = self._pool
        random = self._random
        if random.random() < 0.85:
            return random.randint(max(1, pool.compact_revision), pool.revision)
        return max(
            0, random.choice((0, pool.compact_revision, pool.revision)) + random.randint(-2, 2)
        )


def _pool_name(field: FieldDescriptor) -> str | None:
    """Returns the name of the `ValuePool` attribute for `field`, "revisions", or None."""
    assert field.containing_type is not None
    message = field.containing_type.name
    found = _POOL_BY_FIELD.get(f"{message}.{field.name}") or _POOL_BY_FIELD.get(field.name)
    if found is not None:
        return found
    if field.name.endswith("revision") or field.name == "rev":
        return "revisions"
    if field.name == "ID":
        return _POOL_BY_ID_KIND["Member" if message.startswith("Member") else "Lease"]
    return "users" if field.name == "name" and message.startswith("Auth") else None


def _cumulative(weights: Iterable[float]) -> Iterable[float]:
    total = 0.0
    for weight in weights:
        total += weight
        yield total


def nested_fields(message: Descriptor) -> set[FieldDescriptor]:
    """Returns the fields of a message type and of all types nested in it."""
    found: dict[str, Descriptor] = {message.full_name: message}
    pending = [message]
    while pending:
        for each in pending.pop().fields:
            inner = each.message_type
            if inner is not None and inner.full_name not in found:
                found[inner.full_name] = inner
                pending.append(inner)
    return {each for message in found.values() for each in message.fields}
