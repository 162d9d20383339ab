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

from rusd.pb.rpc_pb2 import AlarmRequest, AuthDisableRequest, Compare, MemberAddRequest
from tests.methods import METHODS as METHODS
from tests.methods import Method as Method

_KV = "/etcdserverpb.KV/"
_AUTH = "/etcdserverpb.Auth/"
WEIGHTS: Final[dict[str, float]] = {
    _KV + "Txn": 90,
    _KV + "Put": 50,
    _KV + "Range": 40,
    _KV + "DeleteRange": 15,
    "/etcdserverpb.Lease/LeaseGrant": 12,
    "/etcdserverpb.Lease/LeaseRevoke": 4,
    "/etcdserverpb.Watch/Watch": 6,
    # These are slow, but a long run still includes some.
    "/etcdserverpb.Maintenance/Snapshot": 0.002,
    "/etcdserverpb.Maintenance/Defragment": 0.02,
    _AUTH + "Authenticate": 0.2,
    # This runs for the requested duration, up to a minute.
    "/rusd.Insight/Top": 1e-9,
}
"""Relative frequency of each method. The default is 1."""


_REPEATED: Final = re.compile(r"(\w)\1{39,}")


def one_line(message: Message) -> str:
    """Formats a message on one line, abbreviating long runs of one character as `x*40`."""
    text = " ".join(str(message).split())
    return _REPEATED.sub(lambda found: f"{found[1]}*{len(found[0])}", text)


@dataclass(frozen=True, slots=True)
class Call:
    """A generated gRPC call and its user. Only client streams have more than one message."""

    method: Method
    messages: tuple[Message, ...]
    user: str = ""

    def __str__(self) -> str:
        shown = " ".join(f"{{ {one_line(message)} }}" for message in self.messages)
        return f"{self.method.path} {shown}{self.user and f' by {self.user}'}"


@dataclass
class World:
    """The keys, leases, users and other values from which the fuzzer fills request fields."""

    revision: int = 1
    compacted: int = 0
    members: Sequence[int] = ()
    alarms: Sequence[tuple[int, int]] = ()
    """(member ID, alarm type) of each active alarm."""
    auth: bool = False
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


_KNOWN: Final = {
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

_OF_ID: Final = {"Member": "members", "Lease": "leases"}

_LAST: Final = (2**63 - 1, -(2**63))
_NUMBERS: Final = (0, -1, 2**31 - 1, 2**31, -(2**31), 2**32, 2**53 + 1, *_LAST, *_LAST)
_UNSIGNED: Final = (0, 1, 2**31, 2**32 - 1, 2**32, 2**63 - 1, 2**63, 2**64 - 1)
_OF_32_BITS: Final = (-1, 3, 5, 99, 2**31 - 1, -(2**31))
_BYTES: Final = (b"", b"\0", b"\0\0", b"\xff", b"\xff" * 9, b"k" * 300, b"/", b"\x80")
_TEXTS: Final = ("", "\0", " ", "ä", "\U0010ffff", "u" * 72, "u" * 73, "/", "http://", "-1.9.0")

_TARGETS: Final = {
    "version": Compare.VERSION,
    "create_revision": Compare.CREATE,
    "mod_revision": Compare.MOD,
    "value": Compare.VALUE,
    "lease": Compare.LEASE,
}
"""Maps each field of Compare's oneof to the matching compare target."""

_Draw = Callable[[int], Any]
"""Generates a value for a field, given the nesting depth of its message."""


class _Field(NamedTuple):
    name: str
    draw: _Draw
    likely: float
    """Probability that the field is set."""
    repeated: bool


class _Shape(NamedTuple):
    """Describes how to generate a message type: its plain fields and its weighted oneofs."""

    make: type[Message]
    fields: tuple[_Field, ...]
    oneofs: tuple[tuple[tuple[_Field, ...], tuple[float, ...]], ...]


_DEEPEST: Final = 4
"""Maximum nesting depth of transactions, except for the rare long chains."""

_LIKELY: Final = {
    **dict.fromkeys(("key", "name", "user", "role"), 1.0),
    "ID": 0.95,
    **dict.fromkeys(("limit", "sort_target"), 0.5),
    **dict.fromkeys(("ignore_value", "ignore_lease"), 0.08),
    **{f"{bound}_{kind}_revision": 0.1 for bound in ("min", "max") for kind in ("mod", "create")},
}
_OF_ONEOF: Final = {"request_txn": 0.3, "create_request": 4.0}


class Generator:
    """Generates random calls. The same seed and the same pool states give the same calls."""

    def __init__(self, seed: int, world: World, methods: Iterable[Method] = ()) -> None:
        """Reads `pool`, which may change, for each call. `methods` defaults to all."""
        self._random = Random(seed)
        self._world = world
        self._methods = list(methods) or list(METHODS.values())
        self._weights = list(_summed(WEIGHTS.get(method.path, 1) for method in self._methods))
        self._shapes: dict[str, _Shape] = {}
        self._extreme = 0.0
        self._chain = 0

    def call(self) -> Call:
        random, world = self._random, self._world
        if world.alarms and random.random() < 0.05:
            # An active alarm blocks all writes.
            member, alarm = random.choice(world.alarms)
            return self._call_of(
                "/etcdserverpb.Maintenance/Alarm",
                AlarmRequest(action="DEACTIVATE", memberID=member, alarm=alarm),  # type: ignore[arg-type]
                "root",
            )
        if world.auth and random.random() < 0.005:
            return self._call_of(_AUTH + "AuthDisable", AuthDisableRequest(), "root")
        method = random.choices(self._methods, cum_weights=self._weights)[0]
        self._extreme = random.choice((0.0, 0.0, 0.05, 0.2, 0.5))
        self._chain = random.randint(_DEEPEST, 60) if random.random() < 0.002 else 0
        count = random.choice((1, 1, 1, 2, 3)) if method.streams_requests else 1
        messages = tuple(self.message(method.fields, 0) for _ in range(count))
        if isinstance(messages[0], MemberAddRequest):
            # Adding a voter that never starts would cost the single member its quorum.
            messages[0].isLearner = True
        return Call(method, messages, self._user())

    def _call_of(self, path: str, message: Message, user: str) -> Call:
        return Call(METHODS[path], (message,), user)

    def _user(self) -> str:
        if not self._world.auth:
            return ""
        if self._random.random() < 0.7:
            return "root"
        return self._random.choice(("", "nobody", *self._world.users))

    def message(self, descriptor: Descriptor, depth: int) -> Message:
        shape = self._shapes.get(descriptor.full_name)
        if shape is None:
            shape = self._shapes[descriptor.full_name] = self._shape(descriptor)
        random = self._random
        values: dict[str, Any] = {}
        for field in shape.fields:
            if field.repeated:
                count = self._count(depth, field.name)
                values[field.name] = [field.draw(depth) for _ in range(count)]
            elif field.likely == 1 or random.random() < field.likely:
                values[field.name] = field.draw(depth)
        for fields, weights in shape.oneofs:
            if random.random() < self._extreme / 4:
                continue
            chosen = random.choices(fields, cum_weights=weights)[0]
            if chosen.name == "request_txn" and depth >= max(_DEEPEST, self._chain):
                chosen = fields[0]
            elif depth < self._chain and fields[-1].name == "request_txn":
                chosen = fields[-1]
            values[chosen.name] = chosen.draw(depth)
            if chosen.name in _TARGETS and not self._is_extreme():
                values["target"] = _TARGETS[chosen.name]
        return shape.make(**values)

    def _count(self, depth: int, name: str) -> int:
        """Returns a random length for a repeated field."""
        random = self._random
        if self._chain > depth:
            return name == "success"
        if not depth and random.random() < self._extreme / 20:
            return random.choice((127, 128, 129))
        return random.choice((0, 1, 1, 2, 3))

    def _shape(self, descriptor: Descriptor) -> _Shape:
        alone = [each for each in descriptor.fields if each.containing_oneof is None]
        return _Shape(
            GetMessageClass(descriptor),
            tuple(map(self._field, alone)),
            tuple(
                (
                    tuple(map(self._field, oneof.fields)),
                    tuple(_summed(_OF_ONEOF.get(each.name, 1) for each in oneof.fields)),
                )
                for oneof in descriptor.oneofs
            ),
        )

    def _field(self, field: FieldDescriptor) -> _Field:
        likely = _LIKELY.get(field.name, 0.3 if field.message_type is None else 0.9)
        return _Field(field.name, self._draw(field), likely, field.is_repeated)

    def _draw(self, field: FieldDescriptor) -> _Draw:
        """Returns a function that generates values for `field`."""
        random, known = self._random, _known(field)
        of_message = field.message_type
        if of_message is not None:
            return lambda depth: self.message(of_message, depth + 1)
        if field.type == field.TYPE_BOOL:
            return lambda _: random.random() < 0.8
        extremes: Sequence[Any] = _NUMBERS
        if field.enum_type is not None:
            numbers = [value.number for value in field.enum_type.values]
            return lambda _: random.choice(_OF_32_BITS if self._is_extreme() else numbers)
        if known == "revisions":
            return lambda _: random.choice(_NUMBERS) if self._is_extreme() else self._revision()
        if field.type == field.TYPE_BYTES:
            extremes, known = _BYTES, known or "keys"
        elif field.type == field.TYPE_STRING:
            extremes, known = _TEXTS, known or "texts"
        elif field.type == field.TYPE_UINT64:
            extremes = _UNSIGNED
        elif field.type == field.TYPE_UINT32:
            extremes = [number for number in _UNSIGNED if number < 2**32]
        elif field.type == field.TYPE_INT32:
            extremes = _OF_32_BITS
        world, name = self._world, known or "small_ints"

        def draw(_: int) -> Any:
            if self._is_extreme():
                return random.choice(extremes)
            return random.choice(getattr(world, name) or extremes)

        return draw

    def _is_extreme(self) -> bool:
        return self._random.random() < self._extreme

    def _revision(self) -> int:
        """Returns a random revision, usually one that is readable."""
        world, random = self._world, self._random
        if random.random() < 0.85:
            return random.randint(max(1, world.compacted), world.revision)
        return max(0, random.choice((0, world.compacted, world.revision)) + random.randint(-2, 2))


def _known(field: FieldDescriptor) -> str | None:
    """Returns the name of the `ValuePool` attribute for `field`, "revisions", or None."""
    assert field.containing_type is not None
    message = field.containing_type.name
    found = _KNOWN.get(f"{message}.{field.name}") or _KNOWN.get(field.name)
    if found is not None:
        return found
    if field.name.endswith("revision") or field.name == "rev":
        return "revisions"
    if field.name == "ID":
        return _OF_ID["Member" if message.startswith("Member") else "Lease"]
    return "users" if field.name == "name" and message.startswith("Auth") else None


def _summed(weights: Iterable[float]) -> Iterable[float]:
    total = 0.0
    for weight in weights:
        total += weight
        yield total


def fields(message: Descriptor) -> set[FieldDescriptor]:
    """Returns the fields of a message type and of all types nested in it."""
    found: dict[str, Descriptor] = {message.full_name: message}
    waiting = [message]
    while waiting:
        for each in waiting.pop().fields:
            inner = each.message_type
            if inner is not None and inner.full_name not in found:
                found[inner.full_name] = inner
                waiting.append(inner)
    return {each for message in found.values() for each in message.fields}
