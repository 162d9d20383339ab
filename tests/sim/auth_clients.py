"""The auth workload: users whose permissions are granted and revoked while they send requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from rusd.api.errors import PERMISSION_DENIED
from rusd.pb.auth_pb2 import Permission
from rusd.pb.rpc_pb2 import (
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    PutRequest,
    RangeRequest,
)
from rusd.wire.grpc import Status
from tests.methods import UNARY
from tests.sim.violation import require

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster


class Guest:
    """A client that checks that a revoked permission is denied immediately, on every member.

    When the outcome of a permission change is unknown, it switches to a new user, because the
    change may still be applied.
    """

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster, self.name = cluster, name
        self._lives = self._count = 0

    def go_on(self) -> None:
        """Creates a new user with a role of its own."""
        if self._cluster.resting:
            return
        self._lives += 1
        self._user = f"{self.name}.{self._lives}"
        self._key = b"guest/" + self._user.encode()
        self._may = False
        self._change(
            AuthUserAddRequest(name=self._user, options={"no_password": True}),
            AuthRoleAddRequest(name=self._user),
            AuthUserGrantRoleRequest(user=self._user, role=self._user),
        )

    def _change(self, *requests: Message) -> None:
        """Sends auth requests as root, one after another."""
        if not requests or self._cluster.resting:
            self._rest()
            return

        def answered(answer: bytes | Status) -> None:
            if isinstance(answer, Status):
                self._cluster.world.after(1, self.go_on)
                return
            if isinstance(requests[0], AuthRoleGrantPermissionRequest):
                self._may = True
            self._change(*requests[1:])

        self._call(requests[0], "root", answered)

    def _rest(self) -> None:
        world = self._cluster.world
        world.after(world.draw.expovariate(5), self._step)

    def _step(self) -> None:
        draw = self._cluster.world.draw
        if self._cluster.resting:
            return
        if draw.random() > 0.2:
            self._use()
        elif self._may:
            self._may = False
            self._change(AuthRoleRevokePermissionRequest(role=self._user, key=self._key))
        else:
            permission = Permission(permType=Permission.READWRITE, key=self._key)
            self._change(AuthRoleGrantPermissionRequest(name=self._user, perm=permission))

    def _use(self) -> None:
        """Reads or writes the user's key, whether or not that is permitted."""
        cluster, may = self._cluster, self._may
        self._count += 1
        value = f"{self._user}:{self._count}".encode()
        request: Message = PutRequest(key=self._key, value=value)
        if cluster.world.draw.random() < 0.5:
            request = RangeRequest(key=self._key)

        def answered(answer: bytes | Status) -> None:
            if isinstance(answer, bytes):
                require(may, self._user, "was served without permission:", request)
                cluster.count("allowed")
            elif answer.message == PERMISSION_DENIED.message:
                cluster.refused.append(value)
                cluster.count("forbidden")
            self._rest()

        self._call(request, self._user, answered)

    def _call(
        self, request: Message, user: str, answered: Callable[[bytes | Status], None]
    ) -> None:
        member = self._cluster.some_member()
        if member is None:
            self._cluster.world.after(0.5, self.go_on)
            return

        def take(answer: bytes | Status) -> None:
            shown = answer if isinstance(answer, Status) else "OK"
            self._cluster.trace(self._user, "receives", shown)
            answered(answer)

        self._cluster.trace(user, "sends to", member, type(request).__name__, request)
        path = UNARY[type(request)].path
        member.call(path, request.SerializeToString(), take, user=user)
