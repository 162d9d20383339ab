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
from tests.sim.machines import Machine
from tests.sim.testbed import initial_cluster, name_for_peer_url, peer_url
from tests.support.methods import UNARY_METHODS

if TYPE_CHECKING:
    from tests.sim.cluster import SimulatedCluster

_RETRY_INTERVAL_S: Final = 0.3


class SimulatedOperator:
    """Runs administrative tasks one at a time, and retries each request until it has taken
    effect.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._machine = Machine(cluster.world, "operator")
        self._task_queue: asyncio.Queue[Callable[[], Coroutine[Any, Any, None]]] = asyncio.Queue()
        self.pending_task_count = 0
        self._is_alarm_cleared = True
        """False while a task that disarms the NOSPACE alarm is queued or running."""
        self._machine.post(self._start)

    def close(self) -> None:
        self._machine.close()

    def _start(self) -> None:
        self._task = self._machine.loop.create_task(self._run())

    async def _run(self) -> None:
        while True:
            work = await self._task_queue.get()
            while self._cluster.is_member_rejoining():
                await asyncio.sleep(_RETRY_INTERVAL_S)
            await work()
            self.pending_task_count -= 1

    def _enqueue(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.pending_task_count += 1
        self._machine.post(self._task_queue.put_nowait, work)

    def replace(self, name: str) -> None:
        """Queues a task that removes a member and adds a new one."""

        async def work() -> None:
            if self._cluster.voter_count > 2 and name in self._cluster.members:
                await self._remove(name)
                await self._add()

        self._enqueue(work)

    def grow(self) -> None:
        async def work() -> None:
            if self._cluster.voter_count < 5:
                await self._add()

        self._enqueue(work)

    def shrink(self, name: str) -> None:
        async def work() -> None:
            if self._cluster.voter_count > 3 and name in self._cluster.members:
                await self._remove(name)

        self._enqueue(work)

    def recover_from_nospace(self) -> None:
        """Queues a task that compacts the keyspace and disarms the NOSPACE alarm."""

        async def work() -> None:
            while not self._is_alarm_cleared:
                revision = self._cluster.history.revision
                # This fails harmlessly if the revision is already compacted.
                compaction = CompactionRequest(revision=revision, physical=True)
                await self._call(compaction)
                disarmed = AlarmRequest(action=AlarmRequest.DEACTIVATE, alarm=NOSPACE)
                alarms = await self._alarms(AlarmRequest(alarm=NOSPACE))
                for each in alarms or ():
                    disarmed.memberID = each.memberID
                    await self._alarms(disarmed)
                self._is_alarm_cleared = alarms == []

        if self._is_alarm_cleared:
            self._is_alarm_cleared = False
            self._enqueue(work)

    def enable_auth(self) -> None:
        """Queues a task that creates the user root and enables auth.

        All clients except those of the auth workload use root's certificate.
        """

        async def work() -> None:
            is_enabled = False
            while not is_enabled:
                for request in (
                    AuthUserAddRequest(name="root", options={"no_password": True}),
                    AuthUserGrantRoleRequest(user="root", role="root"),
                    AuthEnableRequest(),
                ):
                    await self._call(request)
                status = await self._call(AuthStatusRequest())
                is_enabled = status is not None and status.enabled

        self._enqueue(work)

    async def _alarms(self, request: AlarmRequest) -> list[AlarmMember] | None:
        response = await self._call(request)
        return None if response is None else list(response.alarms)

    async def _call(self, request: Message) -> Any:
        """Sends a request to a random member. Returns the response, or None after any failure."""
        member = self._cluster.random_member()
        if member is None:
            await asyncio.sleep(_RETRY_INTERVAL_S)
            return None
        response: asyncio.Future[bytes | Status] = self._machine.loop.create_future()
        method = UNARY_METHODS[type(request)]
        message = request.SerializeToString()
        self._cluster.trace("operator", "sends to", member, method.name, request)
        member.call(
            method.path, message, lambda found: self._machine.post(response.set_result, found)
        )
        found = await response
        if isinstance(found, Status):
            self._cluster.trace("operator", "receives", found)
            await asyncio.sleep(_RETRY_INTERVAL_S)
            return None
        return method.response.FromString(found)

    async def _list_members(self) -> list[Member]:
        while True:
            request = MemberListRequest(linearizable=True)
            response = await self._call(request)
            if response is not None:
                return list(response.members)

    async def _remove(self, name: str) -> None:
        cluster = self._cluster
        url = peer_url(name)
        while found := [each for each in await self._list_members() if url in each.peerURLs]:
            request = MemberRemoveRequest(ID=found[0].ID)
            await self._call(request)
        cluster.count("removed")
        cluster.retire(name)

    async def _add(self) -> None:
        cluster = self._cluster
        name = cluster.new_name()
        url = peer_url(name)
        while not (found := [each for each in await self._list_members() if url in each.peerURLs]):
            request = MemberAddRequest(peerURLs=[url], isLearner=True)
            await self._call(request)
        urls = [url for each in await self._list_members() for url in each.peerURLs]
        names = [name_for_peer_url(url) for url in urls]
        cluster.trace("operator", "starts", name, "of", names)
        cluster.add_member(name, initial_cluster(names), "--initial-cluster-state=existing")
        while any(each.ID == found[0].ID and each.isLearner for each in await self._list_members()):
            promotion = MemberPromoteRequest(ID=found[0].ID)
            await self._call(promotion)
        cluster.count("added")
