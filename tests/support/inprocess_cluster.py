"""A three-member cluster in one event loop, with real sockets, WALs and databases. The test
controls the Raft ticks, and can block disks and drop messages.

No Raft time passes automatically: elections and heartbeats start only with `elect` and `tick`. So
the steps of a test happen in order, even on a slow machine.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, cast
from unittest.mock import AsyncMock, patch

import uvloop

from rusd.membership.startup import StartupHooks, StartupProcedure
from rusd.node.environment import REAL_ENVIRONMENT, Environment
from rusd.node.identity import MemberIdentity
from rusd.node.proposer import ProposalLimits
from rusd.pb.rpc_pb2 import LeaseGrantRequest, PutRequest, PutResponse, RangeResponse
from rusd.pb.rpc_pb2 import Member as MemberRow
from rusd.peers.errors import PeerUnreachableError
from rusd.peers.transport import PeerTransport
from rusd.raft.message import NO_MEMBER, Message
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.steps import Steps
from rusd.statemachine.entry import RequestKind
from rusd.storage.wal import Wal
from rusd.wire.grpc import Status
from tests.support.inprocess_member import CLUSTER_ID, WAIT_TIMEOUT_S, RunningMember, until
from tests.support.members import free_ports

MEMBER_IDS = (1, 2, 3)
ELECTION_TICKS = 10
"""The election timeout in ticks, after which a follower grants votes to another candidate."""

_NEVER_TICKS = 1_000_000


class _NoElectionRandom(Random):
    """A random source whose election timeouts never expire, so that no member campaigns
    automatically.
    """

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:  # noqa: ARG002
        return _NEVER_TICKS


class BlockableDisk:
    """Lets a test block, fail and count the synced writes of a WAL."""

    def __init__(self, wal: Wal) -> None:
        self._gate = threading.Event()
        self.waiting = threading.Event()
        self._gate.set()
        self.failure: OSError | None = None
        """The error with which writes fail."""
        self.write_count = 0
        self._wal_put, wal._write_frame = wal._write_frame, cast(Any, self._put)

    def _put(self, descriptor: int, data: bytes, offset: int) -> None:
        self.waiting.set()
        assert self._gate.wait(WAIT_TIMEOUT_S)
        if self.failure is not None:
            raise self.failure
        self.write_count += 1
        self._wal_put(descriptor, data, offset)

    def block(self) -> None:
        """Blocks WAL writes from now on. The next one sets `waiting`."""
        self.waiting.clear()
        self._gate.clear()

    def unblock(self) -> None:
        self._gate.set()


class FaultyTransport:
    """The real peer transport, with the test's partitions and message drops applied.

    It wraps the transport, because a compiled class cannot be subclassed.
    """

    def __init__(
        self,
        cluster: "InProcessCluster",
        cluster_id: int,
        local_id: int,
        receive: Callable[[Sequence[Message]], None],
        *others: Any,
        **named: Any,
    ) -> None:
        self.cluster = cluster
        self._member = local_id

        def received(messages: Sequence[Message]) -> None:
            receive([message for message in messages if cluster.passes(message)])

        # A member whose connections the test has closed must not be taken for one that has exited.
        named["on_end"] = lambda _: None
        self._real = PeerTransport(cluster_id, local_id, received, *others, **named)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def send(self, messages: Iterable[Message]) -> None:
        self._real.send([message for message in messages if self.cluster.passes(message)])

    def call_in_steps(self, member: int, method: int, body: bytes, timeout: float) -> Steps[bytes]:
        if self.cluster.is_cut(self._member, member):
            raise PeerUnreachableError("cut")
        return self._real.call_in_steps(member, method, body, timeout)

    async def call(self, member: int, method: int, body: bytes, timeout: float) -> bytes:
        if self.cluster.is_cut(self._member, member):
            raise PeerUnreachableError("cut")
        return await self._real.call(member, method, body, timeout)


class ClusterMember(RunningMember):
    """A member of the three-member test cluster."""

    disk: BlockableDisk

    @property
    def id(self) -> int:
        return self.replica.id

    @property
    def last_entry(self) -> tuple[int, int]:
        """Term and index of the last entry in its log."""
        log = self.raw_node._core.log
        return log.last_term, log.last_index

    @property
    def is_ready_leader(self) -> bool:
        return self.replica.is_ready_leader

    async def read(self) -> Exception | None:
        """Waits for a linearizable read barrier. Returns the error if it fails."""
        passed: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        self.consensus.read_index.wait(passed.set_result)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            return await passed

    def stall_apply(self) -> None:
        """Keeps committed entries from being applied, until `resume_apply`."""
        self.replica._next_slice_scheduled = True

    def resume_apply(self) -> None:
        self.replica._apply_next_slice()

    def has_key(self, key: bytes) -> bool:
        """Returns whether a key exists in this member's applied state."""
        return self.keyspace.get(key) is not None

    def version(self, key: bytes) -> int:
        """Returns a key's version on this member; 0 if it does not exist."""
        item = self.keyspace.get(key)
        return 0 if item is None else RangeResponse.FromString(item).kvs[0].version

    async def write(self, key: bytes) -> None:
        """Puts a key, and waits for the acknowledgement."""
        put_revision(await self.propose(RequestKind.PUT, PutRequest(key=key)))

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.replica.raw.tick()
            self.replica.run()

    async def grant(self, lease: int, ttl: int) -> None:
        assert isinstance(
            await self.propose(RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=ttl)), bytes
        )


class InProcessCluster:
    """A three-member test cluster and its network, indexed by member ID."""

    def __init__(self, limits: ProposalLimits, environment: Environment) -> None:
        self.environment = environment
        self._limits = limits
        self.members: dict[int, ClusterMember] = {}
        self.member_rows = {
            id_: MemberRow(ID=id_, name=f"m{id_}", peerURLs=[f"http://127.0.0.1:{port}"])
            for id_, port in zip(MEMBER_IDS, free_ports(len(MEMBER_IDS)), strict=True)
        }
        self._cut: set[tuple[int, int]] = set()
        self._drop_rules: frozenset[tuple[int, int]] = frozenset()
        self.dropped: list[Message] = []
        """The messages that were dropped since the last `heal`."""

    def __iter__(self) -> Iterator[ClusterMember]:
        return iter(self.members.values())

    def __getitem__(self, member: int) -> ClusterMember:
        return self.members[member]

    def is_cut(self, sender: int, to: int) -> bool:
        return (sender, to) in self._cut

    def passes(self, message: Message) -> bool:
        if (message.kind, message.to) in self._drop_rules or self.is_cut(
            message.sender, message.to
        ):
            self.dropped.append(message)
            return False
        return True

    async def wait_for_dropped(self, kind: int, count: int = 1) -> Message:
        """Waits until `count` messages of a kind were dropped, and returns the first."""

        def found() -> list[Message]:
            return [message for message in self.dropped if message.kind == kind]

        await until(lambda: len(found()) >= count, "the messages are dropped")
        return found()[0]

    def drop_messages(self, kind: int, *receivers: int, also: int | None = None) -> None:
        """Drops messages of a kind, or two, to some members. Replaces the previous rule."""
        kinds = (kind,) if also is None else (kind, also)
        self._drop_rules = frozenset((each, receiver) for each in kinds for receiver in receivers)

    def isolate(self, member: int) -> None:
        """Partitions a member from the others, in both directions."""
        for other in set(MEMBER_IDS) - {member}:
            self._cut |= {(member, other), (other, member)}

    def heal(self) -> None:
        self._cut.clear()
        self.dropped.clear()
        self.drop_messages(0)

    def member_environment(self) -> Environment:
        """Returns an environment in which the test controls the ticks and the network."""
        return replace(
            self.environment,
            has_tick_timer=False,
            random=_NoElectionRandom(),
            create_peer_transport=partial(cast(Any, FaultyTransport), self),
        )

    async def start(
        self, id_: int, directory: Path, level: int = MAX_FEATURE_LEVEL
    ) -> ClusterMember:
        """Starts a member on a data directory, which is empty for a new member. `level` is the
        highest feature level that it supports.
        """
        self.members[id_] = member = await _start_member(self, id_, directory, self._limits, level)
        return member

    async def rejoin_empty(self, id_: int, directory: Path) -> ClusterMember:
        """Starts a member that has lost its data with its original flags, as an operator would. It
        rejoins with a new member ID.
        """
        url = self.member_rows[id_].peerURLs[0]
        ids = self.member_rows.items()
        flags = (
            f"--name=m{id_}",
            "--initial-cluster-state=existing",
            "--initial-cluster=" + ",".join(f"m{each}={row.peerURLs[0]}" for each, row in ids),
            f"--initial-advertise-peer-urls={url}",
        )
        port = int(url.rpartition(":")[2])

        async def listen(peers: PeerTransport) -> None:
            await peers.listen("127.0.0.1", port)

        member = await ClusterMember.open_at(
            directory, *flags, environment=self.member_environment(), hooks=StartupHooks(listen)
        )
        member.disk = BlockableDisk(member.wal)
        self.members[id_] = member
        await listen(member.peers)
        return member

    async def restart(
        self, id_: int, directory: Path, level: int = MAX_FEATURE_LEVEL
    ) -> ClusterMember:
        """Stops a member, and starts it on the same or another data directory."""
        await stop_member(self[id_])
        return await self.start(id_, directory, level)

    async def elect(self, id_: int) -> ClusterMember:
        """Makes a member the leader of all members that it reaches, by expiring their election
        timeouts.
        """
        member = self[id_]
        loop = asyncio.get_running_loop()
        next_attempt_at, attempts = loop.time(), count()

        def leads() -> bool:
            nonlocal next_attempt_at
            # Late messages from the previous leader may still arrive and disrupt an election.
            if not member.replica.is_leader and loop.time() >= next_attempt_at:
                next_attempt_at = loop.time() + 0.2
                leaders = [other for other in self if other.replica.is_leader]
                if next(attempts) % 2:
                    # The member may lack entries that were lost: only a leader sends them again.
                    for leader in leaders:
                        leader.tick()
                else:
                    for other in self:
                        if other is not member and other not in leaders:
                            other.tick(ELECTION_TICKS)
                    member.replica.campaign()
            return member.is_ready_leader

        def all_know() -> bool:
            member.tick()
            reached = [other for other in self if not self.is_cut(id_, other.id)]
            return all(other.replica.leader == id_ for other in reached)

        await until(leads, f"{id_} leads")
        await until(all_know, f"all know that {id_} leads")
        return member

    async def depose(self, id_: int) -> ClusterMember:
        """Partitions the leader, and ticks it until it steps down."""
        self.isolate(id_)
        self[id_].tick(2 * ELECTION_TICKS)
        assert self[id_].replica.leader == NO_MEMBER
        return self[id_]

    async def wait_until_synced(self) -> None:
        """Waits until all members have the same commit index and applied index."""

        def is_level() -> bool:
            for member in self:
                if member.replica.is_leader:
                    member.tick()
            return len({(m.replica.applied_index, m.replica.raw.commit) for m in self}) == 1

        await until(is_level, "all have applied the same")

    async def catch_up_by_snapshot(self, id_: int) -> None:
        """Compacts the log of leader 1, and waits until a lagging member has got a snapshot."""
        leader = self[1]
        leader.raw_node.compact(leader.raw_node.applied)
        leader.raw_node.release(leader.raw_node.applied)
        leader.replica.report_unreachable(id_)
        await self.wait_until_synced()

    def _transfer_to_first(self) -> bool:
        """Asks the leader to hand over to member 1, and returns whether that is done.

        A transfer first sends it the uncommitted entries. If it campaigned without them, it would
        depose the leader and lose, and no other member campaigns.
        """
        for member in self:
            if member.replica.is_leader and member.id != 1:
                member.raw_node.transfer_leader(1)
                member.tick()
        return self[1].replica.is_leader

    async def reset(self) -> None:
        """Heals all faults, and makes member 1 the leader."""
        self.heal()
        for member in self:
            member.disk.unblock()
            assert member.failures == []

        def one_leads() -> bool:
            leaders = [member for member in self if member.replica.is_leader]
            for leader in leaders:
                leader.tick()
            return len(leaders) <= 1

        await until(one_leads, "leaders of earlier terms have stepped down")
        if not all(member.replica.leader == 1 for member in self):
            # Member 1 can only be elected when its log is as long as the others'.
            if not any(member.replica.is_leader for member in self):
                await self.elect(max(self, key=lambda member: member.last_entry).id)
            await self.wait_until_synced()
            await until(self._transfer_to_first, "1 has taken over the leadership")
            await self.elect(1)
        await self.wait_until_synced()


async def _start_member(
    cluster: InProcessCluster, id_: int, directory: Path, limits: ProposalLimits, level: int
) -> ClusterMember:
    local = cluster.member_rows[id_]
    others = tuple(row for row in cluster.member_rows.values() if row is not local)
    identity = (
        None if (directory / "member").exists() else MemberIdentity(CLUSTER_ID, local, others)
    )
    with patch.object(StartupProcedure, "run", AsyncMock(return_value=identity)):
        member = await ClusterMember.open_at(
            directory,
            f"--initial-advertise-peer-urls={local.peerURLs[0]}",
            environment=replace(cluster.member_environment(), max_feature_level=level),
            limits=limits,
        )
    member.consensus.leadership.stop()  # only the test moves the leadership
    member.jobs.disk_stall_monitor._stall_timeout_s = WAIT_TIMEOUT_S
    member.disk = BlockableDisk(member.wal)
    await member.peers.listen("127.0.0.1", int(local.peerURLs[0].rpartition(":")[2]))
    return member


async def _stop_all(cluster: InProcessCluster) -> None:
    for member in cluster:
        await stop_member(member)


async def stop_member(member: ClusterMember) -> None:
    member.disk.unblock()
    member.proposer.fail_all()
    await member.stop()


async def wait_until_member_ready(leader: ClusterMember, member: ClusterMember) -> None:
    """Waits until `member` is ready to serve, while ticking the leader."""
    joining = asyncio.create_task(member.wait_until_ready())

    def has_joined() -> bool:
        leader.tick()
        return joining.done()

    await until(has_joined, "it has joined")
    await joining


@asynccontextmanager
async def inprocess_cluster(
    directory: Path,
    limits: ProposalLimits | None = None,
    environment: Environment = REAL_ENVIRONMENT,
) -> AsyncIterator[InProcessCluster]:
    """Runs three connected members with member 1 as the leader. Timeouts are long unless `limits`
    is given.
    """
    limits = limits or ProposalLimits(request_timeout_s=WAIT_TIMEOUT_S)
    cluster = InProcessCluster(limits, environment)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(_stop_all, cluster)
        for id_ in MEMBER_IDS:
            await cluster.start(id_, directory / str(id_))
        await until(
            lambda: all(
                member.consensus.raft_transport.is_reachable(other)
                for member in cluster
                for other in set(MEMBER_IDS) - {member.id}
            ),
            "all are connected",
        )
        await cluster.reset()
        # These members publish no client URLs, so the leader would not record their keys.
        for id_ in MEMBER_IDS[1:]:
            public_key = cluster[id_].consensus.keys.own_key.public_key
            cluster[1].consensus._key_recorder._propose(id_, public_key)
        # Otherwise a test would count the leader's own proposals among its writes.
        await until(
            lambda: len(cluster[1].applier.membership.keys) == len(MEMBER_IDS),
            "the members' keys are recorded",
        )
        await cluster.wait_until_synced()
        yield cluster
        for member in cluster:
            assert member.failures == []


class SharedCluster:
    """A three-member cluster with its own event loop, which several tests use in sequence."""

    def __init__(self, directory: Path, limits: ProposalLimits | None = None) -> None:
        self._runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self._members = inprocess_cluster(directory, limits)
        self._unhandled: list[dict[str, Any]] = []
        self.cluster: InProcessCluster = self._run(self._members.__aenter__())

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        loop = self._runner.get_loop()
        loop.set_exception_handler(lambda _, context: self._unhandled.append(context))
        result = self._runner.run(work)
        assert self._unhandled == []
        return result

    def run_test(self, test: Coroutine[Any, Any, None]) -> None:
        """Resets the cluster to healthy with member 1 as the leader, and runs a test on it."""

        async def played() -> None:
            await self.cluster.reset()
            await test

        self._run(played())

    def close(self) -> None:
        self._run(self._members.__aexit__(None, None, None))
        self._runner.close()


def put_revision(response: bytes | Status) -> int:
    """Returns the header revision of a serialized put response."""
    assert isinstance(response, bytes), response
    return PutResponse.FromString(response).header.revision
