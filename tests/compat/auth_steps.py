"""Steps for differential tests with authentication, and their seeded generator.

There are few users, roles, ranges and passwords, so that grants collide with revocations, deleted
users try to log in, and permissions cover requests only in part. The generator avoids the bugs that
etcd fixed after 3.5; a comment marks each case.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

from google.protobuf.message import Message

from rusd.pb import auth_pb2 as auth
from rusd.pb import rpc_pb2 as rpc
from tests.compat.client import one_line
from tests.compat.steps import FOREVER, Generator, World
from tests.methods import UNARY

ROOT, ANYBODY, FORGED = "root", "", "?"
"""The administrator; a caller without a token; a caller with a made-up token."""
USERS = ("ann", "bob", "eve", "stranger")
ROLES = ("reads", "writes", "both", "root")
PASSWORDS = ("one", "two")
LEASES = (1, 2, 3)
# Each key appears once. If two permissions of a role have the same key, etcd up to 3.7 may add a
# duplicate for a range instead of updating it (etcd pull request 21845).
SPANS = (
    (b"\0", b"\0"),
    (b"a", b"b"),
    (b"a\0", b""),
    (b"aa", b""),
    (b"ab", b"ba"),
    (b"b", b"\0"),
    (b"ba", b"c"),
    (b"c", b""),
    (b"\xff", b"\0"),
)
BAD_SPANS = ((b"b", b"a"), (b"", b""), (b"", b"\0"), (b"b", b"b"))


@dataclass(frozen=True, slots=True)
class Act:
    """A unary call that a user makes with their latest token."""

    user: str
    request: Message

    @property
    def method(self) -> str:
        return UNARY[type(self.request)].name

    def __str__(self) -> str:
        return f"{self.user or 'anonymous'}: {self.method} {{ {one_line(self.request)} }}"


@dataclass(frozen=True, slots=True)
class Login:
    """An Authenticate call. If it fails, the user keeps their previous token."""

    user: str
    password: str


@dataclass(frozen=True, slots=True)
class KeepAliveBy:
    """One lease keep-alive by a user, on a new stream."""

    user: str
    lease: int


@dataclass(frozen=True, slots=True)
class WatchBy:
    """A user's watch creation, on a new stream that is closed after the response."""

    user: str
    request: rpc.WatchCreateRequest

    def __str__(self) -> str:
        return f"{self.user or 'anonymous'}: Watch {{ {one_line(self.request)} }}"


AuthStep = Act | Login | KeepAliveBy | WatchBy


class AuthWorld(World, Protocol):
    """The server state, including auth state, that the step generator can see."""

    @property
    def enabled(self) -> bool:
        """True if authentication is enabled."""

    def refused(self, user: str) -> bool:
        """Returns True if the user's token was rejected when it was last used."""


def beginning() -> list[AuthStep]:
    """Returns steps that create root and three users, enable auth, and log them in."""
    made: list[Message] = [
        rpc.AuthUserAddRequest(name=ROOT, password=PASSWORDS[0]),
        rpc.AuthRoleAddRequest(name="root"),
        rpc.AuthUserGrantRoleRequest(user=ROOT, role="root"),
    ]
    for role, kind in (
        ("reads", auth.Permission.READ),
        ("writes", auth.Permission.WRITE),
        ("both", auth.Permission.READWRITE),
    ):
        permission = auth.Permission(permType=kind, key=b"a", range_end=b"b")
        made.append(rpc.AuthRoleAddRequest(name=role))
        made.append(rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission))
    for user, role in (("ann", "both"), ("bob", "reads"), ("eve", "writes")):
        made.append(rpc.AuthUserAddRequest(name=user, password=PASSWORDS[0]))
        made.append(rpc.AuthUserGrantRoleRequest(user=user, role=role))
    steps: list[AuthStep] = [Act(ANYBODY, each) for each in (*made, rpc.AuthEnableRequest())]
    return steps + [Login(user, PASSWORDS[0]) for user in (ROOT, "ann", "bob", "eve")]


class AuthGenerator(Generator):
    """Generates steps for several users, reproducibly for a seed and equal responses."""

    def __init__(self, seed: int, world: AuthWorld) -> None:
        """Seeds the generator, which consults `state` before each step."""
        super().__init__(seed, world)
        self._auth_world = world
        self._beginning = iter(beginning())

    def auth_step(self) -> AuthStep:
        first = next(self._beginning, None)
        if first is not None:
            return first
        draws: dict[Callable[[], AuthStep], float] = {
            self._keys: 36,
            self._login: 14,
            self._user: 12,
            self._role: 14,
            self._switch: 0.6 if self._auth_world.enabled else 20,
            self._leases: 10,
            self._watching: 8,
            self._maintain: 6,
        }
        return self._random.choices(list(draws), list(draws.values()))[0]()

    def request(self, kind: type[Any]) -> Any:
        """Generates a request that has no inverted key range.

        Whether etcd permits such an empty range depends on the shape of the user's permission tree.
        """
        request = super().request(kind)
        for each in _ranges(request):
            if each.range_end not in (b"", b"\0") and each.range_end < each.key:
                each.range_end = b""
        return request

    def _anybody(self, administrator: float) -> str:
        """Picks a caller: root with `root_probability`, otherwise any user.

        Prefers users whose token has not been rejected.
        """
        for _ in range(2):
            user = self._drawn(administrator)
            if not self._auth_world.refused(user):
                break
        return user

    def _drawn(self, administrator: float) -> str:
        if self._chance(administrator):
            return ROOT
        return self._random.choice((*USERS, *USERS, *USERS, ROOT, ANYBODY, FORGED))

    def _one_of(self, administrator: float, *weighted: tuple[float, Message]) -> AuthStep:
        """Picks one of the weighted requests, and a caller for it."""
        weights, requests = zip(*weighted, strict=True)
        return Act(self._anybody(administrator), self._random.choices(requests, weights)[0])

    def _keys(self) -> AuthStep:
        kinds = (
            *(rpc.RangeRequest, rpc.PutRequest, rpc.DeleteRangeRequest, rpc.TxnRequest),
            rpc.CompactionRequest,
        )
        kind = self._random.choices(kinds, (30, 30, 15, 30, 1.5))[0]
        return Act(self._anybody(0.05), self.request(kind))

    def _login(self) -> AuthStep:
        users = (ROOT, *USERS)
        refused = [user for user in users if self._auth_world.refused(user)]
        return Login(self._random.choice(refused or users), self._password())

    def _password(self) -> str:
        return self._random.choices((*PASSWORDS, "", "x" * 73), (60, 30, 2, 1))[0]

    def _name(self, names: tuple[str, ...]) -> str:
        return self._random.choice(("", "nobody") if self._chance(0.05) else names)

    def _user(self) -> AuthStep:
        name, role = self._name((*USERS, *USERS, ROOT)), self._name(ROLES)
        if role == "root" and self._chance(0.7):
            role = "reads"
        if self._chance(0.25):
            return self._one_of(
                0.4, (14, rpc.AuthUserGetRequest(name=name)), (4, rpc.AuthUserListRequest())
            )
        options = auth.UserAddOptions(no_password=self._chance(0.03))
        # Root keeps a password that the run can log in with.
        password = PASSWORDS[0] if name == ROOT else self._password()
        return self._one_of(
            0.85,
            (24, rpc.AuthUserAddRequest(name=name, password=password, options=options)),
            (4, rpc.AuthUserDeleteRequest(name=name)),
            (5, rpc.AuthUserChangePasswordRequest(name=name, password=password)),
            (30, rpc.AuthUserGrantRoleRequest(user=name, role=role)),
            (14, rpc.AuthUserRevokeRoleRequest(name=name, role=role)),
        )

    def _role(self) -> AuthStep:
        role, (key, end) = self._name(ROLES), self._permitted()
        if self._chance(0.2):
            return self._one_of(
                0.4, (16, rpc.AuthRoleGetRequest(role=role)), (4, rpc.AuthRoleListRequest())
            )
        kinds = auth.Permission.READ, auth.Permission.WRITE, auth.Permission.READWRITE
        permission = auth.Permission(permType=self._random.choice(kinds), key=key, range_end=end)
        return self._one_of(
            0.85,
            (14, rpc.AuthRoleAddRequest(name=role)),
            (5, rpc.AuthRoleDeleteRequest(role=role)),
            (38, rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)),
            (2, rpc.AuthRoleGrantPermissionRequest(name=role)),
            (20, rpc.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)),
        )

    def _permitted(self) -> tuple[bytes, bytes]:
        return self._random.choice(BAD_SPANS if self._chance(0.05) else SPANS)

    def _switch(self) -> AuthStep:
        off = 1 if self._auth_world.enabled else 0
        return self._one_of(0.8, (1, rpc.AuthEnableRequest()), (off, rpc.AuthDisableRequest()))

    def _leases(self) -> AuthStep:
        lease, keys = self._random.choice(LEASES), self._chance(0.7)
        if self._chance(0.15):
            return KeepAliveBy(self._anybody(0.1), lease)
        return self._one_of(
            0.1,
            (40, rpc.LeaseGrantRequest(TTL=FOREVER + lease % 7, ID=lease)),
            (12, rpc.LeaseRevokeRequest(ID=lease)),
            (25, rpc.LeaseTimeToLiveRequest(ID=lease, keys=keys)),
            (10, rpc.LeaseLeasesRequest()),
        )

    def _watching(self) -> AuthStep:
        create = self.request(rpc.WatchCreateRequest)
        if create.range_end == b"\0":
            # etcd 3.5.30 has GHSA-xg4h-6gfc-h4m8: permission on a key extended to all later keys.
            create.ClearField("range_end")
        return WatchBy(self._anybody(0.05), create)

    def _maintain(self) -> AuthStep:
        return self._one_of(
            0.2,
            (2, rpc.AuthStatusRequest()),
            (1, rpc.MemberListRequest(linearizable=self._chance(0.5))),
            (1, rpc.MemberRemoveRequest(ID=5)),
            (1, rpc.MemberUpdateRequest(ID=5, peerURLs=["http://127.0.0.1:1"])),
            (1, rpc.MemberPromoteRequest(ID=5)),
            (1, rpc.AlarmRequest()),
            (1, rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, alarm=rpc.NOSPACE)),
            (1, rpc.DefragmentRequest()),
            (1, rpc.HashKVRequest()),
            (1, rpc.MoveLeaderRequest(targetID=5)),
        )


def _ranges(message: Any) -> Iterator[Any]:
    """Yields every message in a request that has a key and a range end."""
    if hasattr(message, "range_end"):
        yield message
    for field, value in message.ListFields():
        if field.message_type is not None:
            for inner in (value,) if isinstance(value, Message) else value:
                yield from _ranges(inner)
