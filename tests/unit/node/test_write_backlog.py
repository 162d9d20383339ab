"""One client's writes delay neither other clients nor lease renewals and health checks."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from rusd.api import errors
from rusd.auth.simple_tokens import TokenRecord
from rusd.node.proposal import MEMBER_CALLER
from rusd.node.proposer import ProposalLimits
from rusd.node.read_barrier import ReadScope
from rusd.node.write_backlog import REQUEST_OVERHEAD_BYTES, WriteBacklog, estimate_cost_s
from rusd.pb import rpc_pb2 as rpc
from rusd.raft.message import Entry, EntryKind
from rusd.runtime.steps import Steps
from rusd.statemachine.apply import REQUEST_PARSERS
from rusd.statemachine.entry import EntryRequest, RequestKind, decode, encode
from tests.support.inprocess_cluster import inprocess_cluster
from tests.support.inprocess_member import (
    ResponseRecorder,
    RunningMember,
    running,
    unary_call,
    until,
)

OLDEST = rpc.RangeRequest(key=b"lock/", range_end=b"lock0", sort_target="CREATE", limit=1)
LOCK = rpc.TxnRequest(
    success=[
        rpc.RequestOp(request_put=rpc.PutRequest(key=b"mine")),
        rpc.RequestOp(request_range=OLDEST),
    ]
)


class Connection(ResponseRecorder):
    def __init__(self, remote: str) -> None:
        super().__init__()
        self.remote = remote


async def add_lock_keys(member: RunningMember) -> None:
    await member.request_all(*(rpc.PutRequest(key=b"lock/%d" % each) for each in range(1500)))


async def test_put_overtakes_burst_of_costly_transactions(tmp_path: Path) -> None:
    async with running(tmp_path, limits=ProposalLimits(request_timeout_s=60)) as member:
        await add_lock_keys(member)
        before = member.keyspace.revision
        first = member.raw_node.last_index + 1
        abuser = Connection("abuser")
        member.services.kv.txn([unary_call(abuser, tag, LOCK) for tag in range(100)])
        response = await member.request(rpc.PutRequest(key=b"k"), Connection("other"))
        assert response.header.revision - before < 25
        await abuser.wait_response(99)
        assert list(abuser.responses) == list(range(100))
        assert member.keyspace.revision == before + 101
        assert max(len(list(decode(entry.data))) for entry in member.wal.entries(first)) <= 4


async def test_entry_with_many_costly_transactions_is_applied_in_steps(tmp_path: Path) -> None:
    """Its proposer estimated the cost before the keys existed."""
    async with running(tmp_path) as member:
        await add_lock_keys(member)
        data = encode([EntryRequest(RequestKind.TXN, LOCK.SerializeToString())] * 30, 1, 1)
        before = member.keyspace.revision
        seen = set()
        member.raw_node.propose((data,))
        member.replica.run()
        while member.keyspace.revision < before + 30:
            seen.add(member.keyspace.revision)
            await asyncio.sleep(0)
        assert len(seen) >= 10


async def test_full_queue_rejects_the_heaviest_client(tmp_path: Path) -> None:
    limits = ProposalLimits(max_queued_bytes=5 * REQUEST_OVERHEAD_BYTES)
    async with running(tmp_path, limits=limits) as member:
        member.services.pipeline.memory.resize(0)
        abuser = Connection("abuser")
        other = Connection("other")
        assert [member.put(abuser, tag) for tag in range(6)] == [True] * 5 + [False]
        assert member.put(other, 1)
        assert abuser.responses == dict.fromkeys((5, 4), errors.WRITE_QUEUE_FULL)
        assert isinstance(await other.wait_response(), bytes)


def test_measured_cost_delays_a_flow() -> None:
    backlog = WriteBacklog()
    callers = [Connection("costly"), Connection("cheap")]
    backlog.extend([EntryRequest(RequestKind.PUT, b"", None, each) for each in callers * 9], 0.0)
    costly, _ = backlog.take(2, 1000, 1.0)
    backlog.charge_measured(costly, 0.1)
    assert {each.caller.remote for each in backlog.take(8, 1000, 1.0)} == {"cheap"}


def test_lease_checkpoints_keep_their_order() -> None:
    backlog = WriteBacklog()
    callers = [MEMBER_CALLER, MEMBER_CALLER, Connection("renewal")]
    requests = [EntryRequest(RequestKind.LEASE_CHECKPOINT, b"", None, each) for each in callers]
    backlog.extend(requests[1:], 0.0)
    backlog.put_back(requests[:1])
    assert backlog.take(3, 1000, 1.0) == requests


def test_own_request_does_not_overtake_a_lease_checkpoint() -> None:
    backlog = WriteBacklog()
    requests = [EntryRequest(RequestKind.LEASE_CHECKPOINT, b"", None, MEMBER_CALLER)] * 3
    requests.append(EntryRequest(RequestKind.LEASE_EXPIRE, b"", None, MEMBER_CALLER))
    backlog.extend(requests, 0.0)
    assert backlog.take(4, 10_000, 1.0) == requests


@pytest.mark.parametrize("kind", [EntryKind.CONF_CHANGE, EntryKind.NORMAL])
@pytest.mark.interpreted
async def test_membership_change_is_not_taken_for_a_key_write(tmp_path: Path, kind: int) -> None:
    """Only the entry's kind tells them apart, because its data may be decodable as either."""
    async with running(tmp_path) as member:
        replica = member.replica
        index = replica.applied_index + 1
        entry = Entry(1, index, encode([EntryRequest(RequestKind.PUT, b"")], 1, 1), kind)
        with (
            patch.object(type(replica), "is_apply_delayed", True),
            patch.object(replica, "_entries_to_apply", [entry]),
        ):
            assert replica.lacks_only_key_writes(index) == (kind == EntryKind.NORMAL)


@pytest.mark.parametrize("revoked_lease", [None, 7, 8])
@pytest.mark.medium
async def test_renewal_passes_long_key_write_but_no_revocation(
    tmp_path: Path, revoked_lease: int | None
) -> None:
    async with inprocess_cluster(tmp_path, ProposalLimits()) as cluster:
        leader = cluster[1]
        is_finished = asyncio.Event()

        def delete_slowly(_: Any) -> Steps[tuple[int, bytes]]:
            while not is_finished.is_set():
                yield None
            return 1, b""

        await leader.request(rpc.LeaseGrantRequest(ID=7, TTL=10))
        leader.applier.handlers[RequestKind.DELETE_RANGE] = delete_slowly
        try:
            await cluster[2].request(rpc.DeleteRangeRequest(key=b"k"))
            if revoked_lease:
                await cluster[2].request(rpc.LeaseRevokeRequest(ID=revoked_lease))
            leader.clock.now += 1
            read = asyncio.ensure_future(leader.consensus.read_barrier.confirm(ReadScope.KEYS))
            renewal = asyncio.ensure_future(leader.renew(7))
            if revoked_lease:
                lease = leader.lessor.get(7)
                batcher = leader.consensus.read_index
                await until(lambda: leader.lessor.seconds_left(lease) >= 10, "it is extended")
                await until(
                    lambda: not (batcher._queued_reads or batcher._inflight_reads), "a round"
                )
                await cluster[2].request(rpc.PutRequest(key=b"k"))
                assert not renewal.done()
            else:
                await renewal
                await leader.consensus.read_barrier.confirm(ReadScope.LIVENESS)
            assert not read.done()
        finally:
            is_finished.set()
        await read
        assert await renewal == (0 if revoked_lease == 7 else 10)


def request_of(
    caller: ResponseRecorder, size: int = 0, kind: int = RequestKind.PUT, keys: int = 0
) -> EntryRequest:
    """Returns a request whose message has `size` bytes: 0, or at least 131."""
    message = rpc.PutRequest(key=bytes(max(0, size - 3))).SerializeToString()
    request = EntryRequest(kind, message, "parsed", caller)
    request.key_count = keys
    return request


def test_cost_estimate_adds_up_requests_bytes_and_keys() -> None:
    parts = [estimate_cost_s(1, 0, 0), estimate_cost_s(0, 1, 0), estimate_cost_s(0, 0, 1)]
    assert min(parts) > 0
    assert estimate_cost_s(1, 1, 1) == pytest.approx(sum(parts))


@pytest.mark.parametrize(
    ("max_requests", "max_bytes", "max_costs", "count"),
    [
        (9, 9000, 9, 4),
        (3, 9000, 9, 3),
        (9, 400, 9, 2),
        (9, 401, 9, 3),
        (9, 9000, 2, 2),
        (9, 9000, 1.9, 1),
        (9, 9000, 0, 1),
    ],
)
def test_batch_is_limited_by_requests_bytes_and_cost(
    max_requests: int, max_bytes: int, max_costs: float, count: int
) -> None:
    backlog = WriteBacklog()
    requests = [request_of(Connection("a"), 200, keys=5) for _ in range(4)]
    backlog.extend(requests, 0.0)
    max_cost_s = max_costs * estimate_cost_s(1, 200, 5)
    assert backlog.take(max_requests, max_bytes, max_cost_s) == requests[:count]
    assert (backlog.count, backlog.size_bytes) == (4 - count, 200 * (4 - count))


@pytest.mark.parametrize(
    ("keys", "apply_costs", "fewest", "most"),
    [(0, 0, 0, 1), (0, 10, 9, 10), (0, 10**6, 199, 200), (25, 0, 10, 11)],
    ids=["faster", "slower", "paused process", "many keys"],
)
def test_flow_is_charged_its_estimate_or_a_bounded_higher_measurement(
    keys: int, apply_costs: int, fewest: int, most: int
) -> None:
    backlog = WriteBacklog()
    costly = [request_of(Connection("costly"), keys=keys) for _ in range(2)]
    backlog.extend([*costly, *(request_of(Connection("cheap")) for _ in range(300))], 0.0)
    assert backlog.take(1, 1, 1.0) == costly[:1]
    backlog.charge_measured(costly[0], apply_costs * estimate_cost_s(1, 0, 0))
    overtakers = backlog.take(400, 1, 1.0).index(costly[1])
    assert max(1, fewest) <= overtakers <= most + 1


def test_earliest_arrival_is_a_lower_bound_that_restarts_with_an_empty_backlog() -> None:
    backlog = WriteBacklog()
    bounds = []
    for arrived_at in (5.0, 7.0, 3.0):
        backlog.extend([request_of(Connection("a"))], arrived_at)
        bounds.append(backlog.earliest_arrival)
    backlog.put_back(backlog.take(3, 1, 1.0)[1:2])
    assert [*bounds, backlog.earliest_arrival] == [5, 5, 3, 7]


def test_large_writes_wait_unparsed_in_a_long_backlog() -> None:
    client = Connection("a")
    early = request_of(client, 5000)
    kept = [request_of(client, 200), request_of(client, 5000, RequestKind.DELETE_RANGE)]
    unparsed = [request_of(client, 5000), request_of(client, kind=RequestKind.TXN, keys=1)]
    without_parser = EntryRequest(RequestKind.BATCH, b"", None, client)
    backlog = WriteBacklog()
    backlog.extend([early, *[without_parser] * 100, *kept, *unparsed], 0.0)
    assert [each.parsed for each in (early, *kept, *unparsed)] == ["parsed"] * 3 + [None] * 2
    backlog.take(200, 10**6, 1.0)
    assert [each.parsed for each in (early, *kept)] == ["parsed"] * 3
    assert [type(each.parsed) for each in unparsed] == [
        type(REQUEST_PARSERS[each.kind](each.message)) for each in unparsed
    ]


def test_shedding_counts_both_the_requests_and_their_bytes() -> None:
    backlog = WriteBacklog()
    many = [request_of(Connection("many")) for _ in range(3)]
    large = request_of(Connection("large"), 3 * REQUEST_OVERHEAD_BYTES // 2)
    backlog.extend([*many, large], 0.0)
    assert [backlog.shed() for _ in range(4)] == [many[2], large, many[1], many[0]]


def test_logins_are_in_their_users_share_whatever_their_connections() -> None:
    def login(user: str, remote: str) -> EntryRequest:
        record = TokenRecord(user, bytes(32), bytes(32))
        return EntryRequest(RequestKind.AUTHENTICATE, record.encode(), record, Connection(remote))

    backlog = WriteBacklog()
    backlog.extend([login("flood", f"10.0.0.1:{port}") for port in range(100)], 0)
    backlog.extend([login("other", "10.0.0.1:100")], 0)
    assert "other" in [request.parsed.user for request in backlog.take(2, 1 << 20, 1)]
