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
from tests.sim.violation import require
from tests.support.methods import UNARY_METHODS

if TYPE_CHECKING:
    from tests.sim.cluster import SimulatedCluster


class AuthWorkload:
    """A client that checks that a revoked permission is denied immediately, on every member.

    When the outcome of a permission change is unknown, it switches to a new user, because the
    change may still be applied.
    """

    def __init__(self, cluster: SimulatedCluster, name: str, is_scripted: bool = False) -> None:
        """With `is_scripted`, the caller starts each step once the client `is_idle`."""
        self._cluster = cluster
        self.name = name
        self._is_scripted = is_scripted
        self.is_idle = True
        self._user_count = self._request_count = 0

    def create_user(self) -> None:
        """Creates a new user with a role of its own."""
        if self._cluster.is_healed:
            return
        self._user_count += 1
        self._user = f"{self.name}.{self._user_count}"
        self._key = b"guest/" + self._user.encode()
        self._has_permission = False
        self._send_as_root(
            AuthUserAddRequest(name=self._user, options={"no_password": True}),
            AuthRoleAddRequest(name=self._user),
            AuthUserGrantRoleRequest(user=self._user, role=self._user),
        )

    def _send_as_root(self, *requests: Message) -> None:
        """Sends auth requests as root, one after another."""
        if not requests or self._cluster.is_healed:
            self._schedule_next_step()
            return

        def on_response(response: bytes | Status) -> None:
            if isinstance(response, Status):
                self._cluster.world.call_later(1, self.create_user)
                return
            if isinstance(requests[0], AuthRoleGrantPermissionRequest):
                self._has_permission = True
            self._send_as_root(*requests[1:])

        self._call(requests[0], "root", on_response)

    def _schedule_next_step(self) -> None:
        world = self._cluster.world
        self.is_idle = True
        if not self._is_scripted:
            world.call_later(world.rng.expovariate(5), self._step)

    def _step(self) -> None:
        rng = self._cluster.world.rng
        if self._cluster.is_healed:
            return
        if rng.random() > 0.2:
            self.access_key()
        else:
            self.toggle_permission()

    def toggle_permission(self) -> None:
        """Revokes the user's permission if it has one, and otherwise grants it."""
        if self._has_permission:
            self._has_permission = False
            self._send_as_root(AuthRoleRevokePermissionRequest(role=self._user, key=self._key))
        else:
            permission = Permission(permType=Permission.READWRITE, key=self._key)
            self._send_as_root(AuthRoleGrantPermissionRequest(name=self._user, perm=permission))

    def access_key(self) -> None:
        """Reads or writes the user's key, whether or not that is permitted."""
        cluster = self._cluster
        has_permission = self._has_permission
        self._request_count += 1
        value = f"{self._user}:{self._request_count}".encode()
        request: Message = PutRequest(key=self._key, value=value)
        if cluster.world.rng.random() < 0.5:
            request = RangeRequest(key=self._key)

        def on_response(response: bytes | Status) -> None:
            if isinstance(response, bytes):
                require(has_permission, self._user, "was served without permission:", request)
                cluster.count("allowed")
            elif response.message == PERMISSION_DENIED.message:
                cluster.rejected_values.append(value)
                cluster.count("forbidden")
            self._schedule_next_step()

        self._call(request, self._user, on_response)

    def _call(
        self, request: Message, user: str, on_response: Callable[[bytes | Status], None]
    ) -> None:
        self.is_idle = False
        member = self._cluster.random_member()
        if member is None:
            self._cluster.world.call_later(0.5, self.create_user)
            return

        def trace_response(response: bytes | Status) -> None:
            outcome = response if isinstance(response, Status) else "OK"
            self._cluster.trace(self._user, "receives", outcome)
            on_response(response)

        self._cluster.trace(user, "sends to", member, type(request).__name__, request)
        path = UNARY_METHODS[type(request)].path
        member.call(path, request.SerializeToString(), trace_response, user=user)
