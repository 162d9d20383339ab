"""The Lock and Election services behave like etcd's."""

import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import grpc
import pytest
from google.protobuf.message import Message

from rusd.pb import election_pb2 as election
from rusd.pb import lock_pb2 as lock
from rusd.pb import rpc_pb2 as rpc
from tests.support.compat.client import CallResult, CompatClient
from tests.support.members import Member, wait_for
from tests.support.methods import METHODS, UNARY_METHODS

pytestmark = pytest.mark.quick

TIMEOUT_S = 30.0


@pytest.fixture(name="client")
def connected(server: Member) -> Iterator[CompatClient]:
    client = CompatClient(server.channel())
    yield client
    client.close()


class BlockingCall:
    """A gRPC call that may block, run on a separate thread and connection."""

    def __init__(self, server: Member, method: str, request: Message) -> None:
        self.outcome: CallResult | None = None
        self._client = CompatClient(server.channel())
        self._thread = threading.Thread(target=self._call, args=(method, request), daemon=True)
        self._thread.start()

    def _call(self, method: str, request: Message) -> None:
        response = self._client.start_call(method, request)
        self.outcome = response()

    def result(self) -> CallResult:
        """Waits for the call to finish, and returns its result."""
        self._thread.join(TIMEOUT_S)
        assert self.outcome is not None
        self._client.close()
        return self.outcome

    def disconnect(self) -> None:
        self._client.close()


def grant_lease(client: CompatClient, seconds: int = 600) -> int:
    response = client.call("LeaseGrant", rpc.LeaseGrantRequest(TTL=seconds))
    assert isinstance(response.response, rpc.LeaseGrantResponse), response
    return response.response.ID


def queued_keys(client: CompatClient, name: bytes) -> list[bytes]:
    """Returns the keys of a lock or an election, oldest first."""
    request = rpc.RangeRequest(
        key=name + b"/",
        range_end=name + b"0",
        sort_target=rpc.RangeRequest.CREATE,
        sort_order=rpc.RangeRequest.ASCEND,
    )
    response = client.call("Range", request)
    assert isinstance(response.response, rpc.RangeResponse), response
    return [item.key for item in response.response.kvs]


def has_keys(client: CompatClient, name: bytes, count: int) -> bool:
    return len(queued_keys(client, name)) == count


@pytest.mark.medium
def test_lock_is_granted_in_request_order(server: Member, client: CompatClient) -> None:
    name = b"order"
    first = client.call("Lock", lock.LockRequest(name=name, lease=grant_lease(client)))
    assert isinstance(first.response, lock.LockResponse), first
    waiters = []
    for number in range(2, 5):
        request = lock.LockRequest(name=name, lease=grant_lease(client))
        waiters.append(BlockingCall(server, "Lock", request))
        wait_for(partial(has_keys, client, name, number), TIMEOUT_S, "the waiter's key")
    order = queued_keys(client, name)
    assert order[0] == first.response.key
    for number, (expected, waiter) in enumerate(zip(order[1:], waiters, strict=True)):
        assert all(each.outcome is None for each in waiters[number:])
        client.call("Unlock", lock.UnlockRequest(key=queued_keys(client, name)[0]))
        response = waiter.result().response
        assert isinstance(response, lock.LockResponse)
        assert response.key == expected == queued_keys(client, name)[0]
    client.call("Unlock", lock.UnlockRequest(key=order[-1]))


def test_lock_is_held_by_lease_and_released_on_revoke(server: Member, client: CompatClient) -> None:
    name = b"lease"
    lease = grant_lease(client)
    for _ in range(2):  # the second time, this lease already holds the lock
        held = client.call("Lock", lock.LockRequest(name=name, lease=lease))
        assert isinstance(held.response, lock.LockResponse), held
        assert held.response.key == b"lease/%x" % lease
    waiter = BlockingCall(server, "Lock", lock.LockRequest(name=name, lease=grant_lease(client)))
    wait_for(partial(has_keys, client, name, 2), TIMEOUT_S, "the waiter's key")
    client.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease))
    assert waiter.result().response is not None


def test_lock_without_lease_gets_60_second_lease(client: CompatClient) -> None:
    response = client.call("Lock", lock.LockRequest(name=b"own"))
    assert isinstance(response.response, lock.LockResponse), response
    lease = int(response.response.key.rpartition(b"/")[2], 16)
    lease_info = client.call("LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=lease))
    assert isinstance(lease_info.response, rpc.LeaseTimeToLiveResponse), lease_info
    assert lease_info.response.grantedTTL == 60


def test_waiter_with_revoked_lease_does_not_get_lock(server: Member, client: CompatClient) -> None:
    name = b"expired"
    held = client.call("Lock", lock.LockRequest(name=name, lease=grant_lease(client)))
    lease = grant_lease(client)
    waiter = BlockingCall(server, "Lock", lock.LockRequest(name=name, lease=lease))
    wait_for(partial(has_keys, client, name, 2), TIMEOUT_S, "the waiter's key")
    client.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease))
    assert isinstance(held.response, lock.LockResponse), held
    client.call("Unlock", lock.UnlockRequest(key=held.response.key))
    assert waiter.result() == CallResult(None, "UNKNOWN", "mutex: session is expired")


def test_disconnect_removes_waiter_from_queue(server: Member, client: CompatClient) -> None:
    for name, method, request in (
        (b"left", "Lock", lock.LockRequest(name=b"left")),
        (b"quit", "Campaign", election.CampaignRequest(name=b"quit")),
    ):
        held = client.call(method, request)
        assert held.code == "OK", held
        waiter = BlockingCall(server, method, request)
        wait_for(partial(has_keys, client, name, 2), TIMEOUT_S, "the waiter's key")
        waiter.disconnect()
        wait_for(partial(has_keys, client, name, 1), TIMEOUT_S, "deletion of the waiter's key")


def test_deadline_removes_waiter_from_queue(
    client: CompatClient, server: Member, request: pytest.FixtureRequest
) -> None:
    expected = {grpc.StatusCode.DEADLINE_EXCEEDED}
    if request.node.callspec.params["server"] == "reference":
        # etcd may reset the stream at the deadline, with the HTTP/2 error code CANCEL.
        expected.add(grpc.StatusCode.CANCELLED)

    def expires_in_the_queue(name: bytes, timeout_s: float) -> bool:
        assert client.call("Lock", lock.LockRequest(name=name)).code == "OK"
        with server.channel() as channel:
            method = UNARY_METHODS[lock.LockRequest].bind(channel)
            call = method.future(lock.LockRequest(name=name), timeout=timeout_s)
            wait_for(lambda: has_keys(client, name, 2) or call.done(), TIMEOUT_S, "the waiter")
            was_queued = not call.done()
            assert call.code() in expected
        return was_queued

    # The key stays if the deadline passes while the key is being written. On a busy machine, the
    # test therefore starts again with another lock and a later deadline.
    for timeout_s in (1, 5, TIMEOUT_S):
        name = b"deadline-%d" % timeout_s
        if expires_in_the_queue(name, timeout_s):
            break
    else:
        pytest.fail("the waiter's key was not written before the deadline")
    wait_for(partial(has_keys, client, name, 1), TIMEOUT_S, "deletion of the waiter's key")


def test_election_passes_leadership_to_next_candidate(server: Member, client: CompatClient) -> None:
    name = b"vote"
    seen: list[election.LeaderResponse] = []
    channel = server.channel()
    stub = METHODS["/v3electionpb.Election/Observe"].bind(channel)
    observed = stub(election.LeaderRequest(name=name))

    def observe() -> None:
        with suppress(grpc.RpcError):
            seen.extend(observed)

    def values(*expected_values: bytes) -> bool:
        return [response.kv.value for response in seen] == list(expected_values)

    observer = threading.Thread(target=observe)
    observer.start()
    campaign = election.CampaignRequest(name=name, lease=grant_lease(client), value=b"one")
    first = client.call("Campaign", campaign).response
    assert isinstance(first, election.CampaignResponse)
    wait_for(partial(values, b"one"), TIMEOUT_S, "the first leader")
    proclaim = election.ProclaimRequest(leader=first.leader, value=b"uno")
    assert client.call("Proclaim", proclaim).code == "OK"
    wait_for(partial(values, b"one", b"uno"), TIMEOUT_S, "the proclaimed value")
    request = election.CampaignRequest(name=name, lease=grant_lease(client), value=b"two")
    waiter = BlockingCall(server, "Campaign", request)
    wait_for(partial(has_keys, client, name, 2), TIMEOUT_S, "the waiter's key")
    leader = client.call("Leader", election.LeaderRequest(name=name)).response
    assert isinstance(leader, election.LeaderResponse)
    assert leader.kv.value == b"uno"
    assert client.call("Resign", election.ResignRequest(leader=first.leader)).code == "OK"
    second = waiter.result().response
    assert isinstance(second, election.CampaignResponse)
    wait_for(partial(values, b"one", b"uno", b"two"), TIMEOUT_S, "the second leader")
    again = client.call("Proclaim", election.ProclaimRequest(leader=first.leader, value=b"x"))
    assert again == CallResult(None, "UNKNOWN", "election: not leader")
    client.call("Resign", election.ResignRequest(leader=second.leader))
    observed.cancel()
    observer.join(TIMEOUT_S)
    channel.close()
    assert [response.kv.create_revision for response in seen] == [
        first.leader.rev,
        first.leader.rev,
        second.leader.rev,
    ]


@pytest.mark.parametrize(
    ("method", "request_", "text"),
    [
        ("Campaign", election.CampaignRequest(name=b"void"), "election: not leader"),
        ("Lock", lock.LockRequest(name=b"empty"), "mutex: session is expired"),
    ],
)
def test_waiter_fails_as_soon_as_its_lease_is_revoked(
    subject: Member, method: str, request_: lock.LockRequest, text: str
) -> None:
    """In etcd the call keeps waiting, and then reports a leader that does not exist."""
    client = CompatClient(subject.channel())
    assert client.call(method, request_).code == "OK"
    request_.lease = grant_lease(client)
    waiter = BlockingCall(subject, method, request_)
    wait_for(partial(has_keys, client, request_.name, 2), TIMEOUT_S, "the waiter's key")
    client.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=request_.lease))
    assert waiter.result() == CallResult(None, "UNKNOWN", text)
    client.close()
