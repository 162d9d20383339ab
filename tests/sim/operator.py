"""The simulated operator, who changes membership, clears alarms and enables auth through etcd's
API.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import Message

from rusd.pb.rpc_pb2 import (
    NOSPACE,
    AlarmMember,
    AlarmRequest,
    AuthEnableRequest,
    AuthStatusRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    CompactionRequest,
    Member,
    MemberAddRequest,
    MemberListRequest,
    MemberPromoteRequest,
    MemberRemoveRequest,
)
from rusd.wire.grpc import Status
from tests.methods import UNARY
from tests.sim.machines import Machine

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

_PAUSE: Final = 0.3


class Operator:
    """Runs administrative tasks one at a time, and retries each request until it has taken
    effect.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._machine = Machine(cluster.world, "operator")
        self._work: asyncio.Queue[Callable[[], Coroutine[Any, Any, None]]] = asyncio.Queue()
        self.under_way = 0
        self._has_room = True
        """False while a task that disarms the NOSPACE alarm is queued or running."""
        self._machine.post(self._start)

    def close(self) -> None:
        self._machine.close()

    def _start(self) -> None:
        self._task = self._machine.loop.create_task(self._run())

    async def _run(self) -> None:
        while True:
            work = await self._work.get()
            while self._cluster.comes_back():
                await asyncio.sleep(_PAUSE)
            await work()
            self.under_way -= 1

    def _do(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.under_way += 1
        self._machine.post(self._work.put_nowait, work)

    def replace(self, name: str) -> None:
        """Queues a task that removes a member and adds a new one."""

        async def work() -> None:
            if len(self._cluster.members) > 2 and name in self._cluster.members:
                await self._remove(name)
                await self._add()

        self._do(work)

    def grow(self) -> None:
        async def work() -> None:
            if len(self._cluster.members) < 5:
                await self._add()

        self._do(work)

    def shrink(self, name: str) -> None:
        async def work() -> None:
            if len(self._cluster.members) > 3 and name in self._cluster.members:
                await self._remove(name)

        self._do(work)

    def make_room(self) -> None:
        """Queues a task that compacts the keyspace and disarms the NOSPACE alarm."""

        async def work() -> None:
            while not self._has_room:
                revision = self._cluster.history.revision
                # This fails harmlessly if the revision is already compacted.
                compaction = CompactionRequest(revision=revision, physical=True)
                await self._call(compaction)
                disarmed = AlarmRequest(action=AlarmRequest.DEACTIVATE, alarm=NOSPACE)
                alarms = await self._alarms(AlarmRequest(alarm=NOSPACE))
                for each in alarms or ():
                    disarmed.memberID = each.memberID
                    await self._alarms(disarmed)
                self._has_room = alarms == []

        if self._has_room:
            self._has_room = False
            self._do(work)

    def turn_auth_on(self) -> None:
        """Queues a task that creates the user root and enables auth.

        All clients except those of the auth workload use root's certificate.
        """

        async def work() -> None:
            is_on = False
            while not is_on:
                for request in (
                    AuthUserAddRequest(name="root", options={"no_password": True}),
                    AuthUserGrantRoleRequest(user="root", role="root"),
                    AuthEnableRequest(),
                ):
                    await self._call(request)
                status = await self._call(AuthStatusRequest())
                is_on = status is not None and status.enabled

        self._do(work)

    async def _alarms(self, request: AlarmRequest) -> list[AlarmMember] | None:
        answer = await self._call(request)
        return None if answer is None else list(answer.alarms)

    async def _call(self, request: Message) -> Any:
        """Sends a request to a random member. Returns the response, or None after any failure."""
        member = self._cluster.some_member()
        if member is None:
            await asyncio.sleep(_PAUSE)
            return None
        answer: asyncio.Future[bytes | Status] = self._machine.loop.create_future()
        method, message = UNARY[type(request)], request.SerializeToString()
        self._cluster.trace("operator", "sends to", member, method.name, request)
        member.call(
            method.path, message, lambda found: self._machine.post(answer.set_result, found)
        )
        found = await answer
        if isinstance(found, Status):
            self._cluster.trace("operator", "receives", found)
            await asyncio.sleep(_PAUSE)
            return None
        return method.response.FromString(found)

    async def _members(self) -> list[Member]:
        while True:
            request = MemberListRequest(linearizable=True)
            answer = await self._call(request)
            if answer is not None:
                return list(answer.members)

    async def _remove(self, name: str) -> None:
        cluster = self._cluster
        url = cluster.url(name)
        while found := [each for each in await self._members() if url in each.peerURLs]:
            request = MemberRemoveRequest(ID=found[0].ID)
            await self._call(request)
        cluster.count("removed")
        cluster.retire(name)

    async def _add(self) -> None:
        cluster = self._cluster
        name = cluster.new_name()
        url = cluster.url(name)
        while not (found := [each for each in await self._members() if url in each.peerURLs]):
            request = MemberAddRequest(peerURLs=[url], isLearner=True)
            await self._call(request)
        urls = [url for each in await self._members() for url in each.peerURLs]
        known = ",".join(f"{cluster.name_at(url)}={url}" for url in urls)
        cluster.trace("operator", "starts", name, "of", known)
        cluster.add(name, known, "--initial-cluster-state=existing")
        while any(each.ID == found[0].ID and each.isLearner for each in await self._members()):
            promotion = MemberPromoteRequest(ID=found[0].ID)
            await self._call(promotion)
        cluster.count("added")
