"""The Election service: the client with the oldest key under an election's name is its leader."""

from contextlib import aclosing, suppress
from typing import Final

from rusd.api.async_handlers import CallTasks, Send
from rusd.api.concurrency import change_own, end_of, oldest, prefix_of, take_place, wait_turn
from rusd.api.local_client import CallError, InnerClient, first_event
from rusd.pb import election_pb2 as pb
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event
from rusd.wire.inprocess import Loopback
from rusd.wire.service import StreamMethod

_SERVICE: Final = "/v3electionpb.Election/"
_NO_LEADER_KEY: Final = '"leader" field must be provided'
_NOT_LEADER: Final = "election: not leader"
_NO_LEADER: Final = "election: no leader"


class Election:
    """Implements `v3electionpb.Election` on top of this member's KV, Lease and Watch services."""

    def __init__(self, channel: Loopback) -> None:
        self.tasks = CallTasks(channel)

    def methods(self) -> list[StreamMethod]:
        """Returns the service's gRPC methods."""
        method = self.tasks.method
        return [
            method(_SERVICE + "Campaign", pb.CampaignRequest, self._campaign),
            method(_SERVICE + "Proclaim", pb.ProclaimRequest, self._proclaim),
            method(_SERVICE + "Leader", pb.LeaderRequest, self._leader),
            method(_SERVICE + "Observe", pb.LeaderRequest, self._observe),
            method(_SERVICE + "Resign", pb.ResignRequest, self._resign),
        ]

    async def _campaign(self, client: InnerClient, request: pb.CampaignRequest, send: Send) -> None:
        place = await take_place(client, request.name, request.lease, request.value)
        leader = pb.LeaderKey(
            name=request.name, key=place.key, rev=place.revision, lease=place.lease
        )
        if place.found is not None and place.found.value != request.value:
            try:
                await _put(client, leader, request.value)
            except CallError:
                with suppress(CallError):
                    await client.delete(place.key)
                raise
        if await wait_turn(client, place) is None:
            # etcd's concurrency package omits this check, and reports a leader whose lease has
            # expired.
            raise CallError(_NOT_LEADER)
        await send(pb.CampaignResponse(header=place.header, leader=leader))

    async def _proclaim(self, client: InnerClient, request: pb.ProclaimRequest, send: Send) -> None:
        if not request.HasField("leader"):
            raise CallError(_NO_LEADER_KEY)
        await send(pb.ProclaimResponse(header=await _put(client, request.leader, request.value)))

    async def _resign(self, client: InnerClient, request: pb.ResignRequest, send: Send) -> None:
        if not request.HasField("leader"):
            raise CallError(_NO_LEADER_KEY)
        leader = request.leader
        delete = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=leader.key))
        answer = await change_own(client, leader.key, leader.rev, delete)
        await send(pb.ResignResponse(header=answer.header))

    async def _leader(self, client: InnerClient, request: pb.LeaderRequest, send: Send) -> None:
        answer = await client.range(oldest(prefix_of(request.name)))
        if not answer.kvs:
            raise CallError(_NO_LEADER)
        await send(pb.LeaderResponse(header=answer.header, kv=answer.kvs[0]))

    async def _observe(self, client: InnerClient, request: pb.LeaderRequest, send: Send) -> None:
        """Streams the current leader, and then every new leader and proclaimed value."""
        prefix = prefix_of(request.name)
        while True:
            answer = await client.range(oldest(prefix))
            header, leader = answer.header, next(iter(answer.kvs), None)
            seen = header.revision
            if leader is None:
                create = rpc.WatchCreateRequest(
                    key=prefix, range_end=end_of(prefix), start_revision=header.revision + 1
                )
                first = await first_event(client, Event.PUT, create)
                if first is None:
                    continue
                header, leader = first[0], first[1].kv
                # The header may have a later revision, and further events up to it may follow.
                seen = leader.mod_revision
            await send(pb.LeaderResponse(header=header, kv=leader))
            await self._follow(client, leader.key, seen, send)

    async def _follow(self, client: InnerClient, key: bytes, seen: int, send: Send) -> None:
        """Streams a leader's proclaimed values after `after_revision`, until its key is deleted."""
        create = rpc.WatchCreateRequest(key=key, start_revision=seen + 1)
        async with aclosing(client.events(create)) as events:
            async for at, event in events:
                if event.type == Event.DELETE:
                    return
                await send(pb.LeaderResponse(header=at, kv=event.kv))


async def _put(client: InnerClient, leader: pb.LeaderKey, value: bytes) -> rpc.ResponseHeader:
    put = rpc.PutRequest(key=leader.key, value=value, lease=leader.lease)
    answer = await change_own(client, leader.key, leader.rev, rpc.RequestOp(request_put=put))
    if not answer.succeeded:
        raise CallError(_NOT_LEADER)
    return answer.header
