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
from tests.compat.client import Answer, Client
from tests.members import Member, wait_for
from tests.methods import METHODS, UNARY

SECONDS = 30.0


@pytest.fixture(name="client")
def connected(server: Member) -> Iterator[Client]:
    client = Client(server.channel())
    yield client
    client.close()


class Waiting:
    """A gRPC call that may block, run on a separate thread and connection."""

    def __init__(self, server: Member, method: str, request: Message) -> None:
        self.answer: Answer | None = None
        self._client = Client(server.channel())
        self._thread = threading.Thread(target=self._call, args=(method, request), daemon=True)
        self._thread.start()

    def _call(self, method: str, request: Message) -> None:
        answer = self._client.begin(method, request)
        self.answer = answer()

    def result(self) -> Answer:
        """Waits for the call to finish, and returns its result."""
        self._thread.join(SECONDS)
        assert self.answer is not None
        self._client.close()
        return self.answer

    def leave(self) -> None:
        self._client.close()


def grant(client: Client, seconds: int = 600) -> int:
    answer = client.call("LeaseGrant", rpc.LeaseGrantRequest(TTL=seconds))
    assert isinstance(answer.response, rpc.LeaseGrantResponse), answer
    return answer.response.ID


def keys(client: Client, name: bytes) -> list[bytes]:
    """Returns the keys of a lock or an election, oldest first."""
    request = rpc.RangeRequest(
        key=name + b"/",
        range_end=name + b"0",
        sort_target=rpc.RangeRequest.CREATE,
        sort_order=rpc.RangeRequest.ASCEND,
    )
    answer = client.call("Range", request)
    assert isinstance(answer.response, rpc.RangeResponse), answer
    return [item.key for item in answer.response.kvs]


def has_keys(client: Client, name: bytes, count: int) -> bool:
    return len(keys(client, name)) == count


def test_a_lock_passes_on_in_the_order_of_asking(server: Member, client: Client) -> None:
    name = b"order"
    first = client.call("Lock", lock.LockRequest(name=name, lease=grant(client)))
    assert isinstance(first.response, lock.LockResponse), first
    waiting = []
    for number in range(2, 5):
        request = lock.LockRequest(name=name, lease=grant(client))
        waiting.append(Waiting(server, "Lock", request))
        wait_for(partial(has_keys, client, name, number), SECONDS, "the waiter's key")
    order = keys(client, name)
    assert order[0] == first.response.key
    for number, (expected, waiter) in enumerate(zip(order[1:], waiting, strict=True)):
        assert all(each.answer is None for each in waiting[number:])
        client.call("Unlock", lock.UnlockRequest(key=keys(client, name)[0]))
        answer = waiter.result().response
        assert isinstance(answer, lock.LockResponse)
        assert answer.key == expected == keys(client, name)[0]
    client.call("Unlock", lock.UnlockRequest(key=order[-1]))


def test_a_lock_is_kept_by_its_lease_and_goes_with_it(server: Member, client: Client) -> None:
    name = b"lease"
    lease = grant(client)
    for _ in range(2):  # the second time, this lease already holds the lock
        held = client.call("Lock", lock.LockRequest(name=name, lease=lease))
        assert isinstance(held.response, lock.LockResponse), held
        assert held.response.key == b"lease/%x" % lease
    waiter = Waiting(server, "Lock", lock.LockRequest(name=name, lease=grant(client)))
    wait_for(partial(has_keys, client, name, 2), SECONDS, "the waiter's key")
    client.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease))
    assert waiter.result().response is not None


def test_a_lock_without_a_lease_gets_one_of_a_minute(client: Client) -> None:
    answer = client.call("Lock", lock.LockRequest(name=b"own"))
    assert isinstance(answer.response, lock.LockResponse), answer
    lease = int(answer.response.key.rpartition(b"/")[2], 16)
    shown = client.call("LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=lease))
    assert isinstance(shown.response, rpc.LeaseTimeToLiveResponse), shown
    assert shown.response.grantedTTL == 60


def test_who_waits_with_a_lease_that_ends_does_not_get_the_lock(
    server: Member, client: Client
) -> None:
    name = b"expired"
    held = client.call("Lock", lock.LockRequest(name=name, lease=grant(client)))
    lease = grant(client)
    waiter = Waiting(server, "Lock", lock.LockRequest(name=name, lease=lease))
    wait_for(partial(has_keys, client, name, 2), SECONDS, "the waiter's key")
    client.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease))
    assert isinstance(held.response, lock.LockResponse), held
    client.call("Unlock", lock.UnlockRequest(key=held.response.key))
    assert waiter.result() == Answer(None, "UNKNOWN", "mutex: session is expired")


def test_who_hangs_up_leaves_the_line(server: Member, client: Client) -> None:
    for name, method, request in (
        (b"left", "Lock", lock.LockRequest(name=b"left")),
        (b"quit", "Campaign", election.CampaignRequest(name=b"quit")),
    ):
        held = client.call(method, request)
        assert held.code == "OK", held
        waiter = Waiting(server, method, request)
        wait_for(partial(has_keys, client, name, 2), SECONDS, "the waiter's key")
        waiter.leave()
        wait_for(partial(has_keys, client, name, 1), SECONDS, "deletion of the waiter's key")


def test_a_deadline_ends_the_waiting(
    client: Client, server: Member, request: pytest.FixtureRequest
) -> None:
    expected = {grpc.StatusCode.DEADLINE_EXCEEDED}
    if request.node.callspec.params["server"] == "reference":
        # etcd may reset the stream at the deadline, with the HTTP/2 error code CANCEL.
        expected.add(grpc.StatusCode.CANCELLED)
    name = b"deadline"
    assert client.call("Lock", lock.LockRequest(name=name)).code == "OK"
    with server.channel() as channel, pytest.raises(grpc.RpcError) as caught:
        UNARY[lock.LockRequest].on(channel)(lock.LockRequest(name=name), timeout=0.5)
    assert caught.value.code() in expected
    wait_for(partial(has_keys, client, name, 1), SECONDS, "deletion of the waiter's key")


def test_an_election_goes_from_leader_to_leader(server: Member, client: Client) -> None:
    name = b"vote"
    seen: list[election.LeaderResponse] = []
    channel = server.channel()
    begin = METHODS["/v3electionpb.Election/Observe"].on(channel)
    observed = begin(election.LeaderRequest(name=name))

    def observe() -> None:
        with suppress(grpc.RpcError):
            seen.extend(observed)

    def values(*wanted: bytes) -> bool:
        return [response.kv.value for response in seen] == list(wanted)

    observer = threading.Thread(target=observe)
    observer.start()
    campaign = election.CampaignRequest(name=name, lease=grant(client), value=b"one")
    first = client.call("Campaign", campaign).response
    assert isinstance(first, election.CampaignResponse)
    wait_for(partial(values, b"one"), SECONDS, "the first leader")
    proclaim = election.ProclaimRequest(leader=first.leader, value=b"uno")
    assert client.call("Proclaim", proclaim).code == "OK"
    wait_for(partial(values, b"one", b"uno"), SECONDS, "the proclaimed value")
    request = election.CampaignRequest(name=name, lease=grant(client), value=b"two")
    waiter = Waiting(server, "Campaign", request)
    wait_for(partial(has_keys, client, name, 2), SECONDS, "the waiter's key")
    leader = client.call("Leader", election.LeaderRequest(name=name)).response
    assert isinstance(leader, election.LeaderResponse)
    assert leader.kv.value == b"uno"
    assert client.call("Resign", election.ResignRequest(leader=first.leader)).code == "OK"
    second = waiter.result().response
    assert isinstance(second, election.CampaignResponse)
    wait_for(partial(values, b"one", b"uno", b"two"), SECONDS, "the second leader")
    again = client.call("Proclaim", election.ProclaimRequest(leader=first.leader, value=b"x"))
    assert again == Answer(None, "UNKNOWN", "election: not leader")
    client.call("Resign", election.ResignRequest(leader=second.leader))
    observed.cancel()
    observer.join(SECONDS)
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
def test_who_waits_is_told_at_once_that_its_lease_has_ended(
    subject: Member, method: str, request_: lock.LockRequest, text: str
) -> None:
    """In etcd the call keeps waiting, and then reports a leader that does not exist."""
    client = Client(subject.channel())
    assert client.call(method, request_).code == "OK"
    request_.lease = grant(client)
    waiter = Waiting(subject, method, request_)
    wait_for(partial(has_keys, client, request_.name, 2), SECONDS, "the waiter's key")
    client.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=request_.lease))
    assert waiter.result() == Answer(None, "UNKNOWN", text)
    client.close()
