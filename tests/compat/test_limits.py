"""Compares etcd and rusd on edge cases that random calls do not reach."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import pytest
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.support.compat.client import RESPONSE_TIMEOUT_S, CallResult, CompatClient, WatchRecorder
from tests.support.members import Member

pytestmark = pytest.mark.quick


def client_of_empty_store(member: Member) -> Iterator[CompatClient]:
    """Deletes all keys on the member, and yields a client for it."""
    client = CompatClient(member.channel())
    everything = rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0")
    assert client.call("DeleteRange", everything).code == "OK"
    yield client
    client.close()


@pytest.fixture(name="etcd")
def etcd_client(reference: Member) -> Iterator[CompatClient]:
    yield from client_of_empty_store(reference)


@pytest.fixture(name="ours")
def subject_client(subject: Member) -> Iterator[CompatClient]:
    yield from client_of_empty_store(subject)


@dataclass
class ClientPair:
    """Clients of etcd and of the server under test."""

    etcd: CompatClient
    subject: CompatClient

    def assert_same(self, method: str, request: Message) -> CallResult:
        """Calls both servers, and asserts that the results are equal except for the header."""
        responses = []
        for client in (self.etcd, self.subject):
            response = client.call(method, request)
            if response.response is not None:
                response.response.ClearField("header")
            responses.append(response)
        assert responses[1] == responses[0]
        return responses[1]


@pytest.fixture
def both(etcd: CompatClient, ours: CompatClient) -> ClientPair:
    return ClientPair(etcd, ours)


@pytest.mark.parametrize("ttl", [0, -5, 1, 2, 9_000_000_000, 9_000_000_001, 2**62])
def test_lease_ttl_limits_match_etcd(both: ClientPair, ttl: int) -> None:
    """Short TTLs are raised to the minimum, and very long ones are rejected."""
    both.assert_same("LeaseGrant", rpc.LeaseGrantRequest(TTL=ttl, ID=5))
    revoke = rpc.LeaseRevokeRequest(ID=5)
    if ttl > 2:
        both.assert_same("LeaseRevoke", revoke)
    else:  # the lease may have expired already
        for client in (both.etcd, both.subject):
            assert client.call("LeaseRevoke", revoke).code in ("OK", "NOT_FOUND")


@pytest.mark.parametrize("alarm", ["NOSPACE", "CORRUPT"])
def test_alarm_takes_precedence_over_a_too_large_ttl(both: ClientPair, alarm: str) -> None:
    both.assert_same("Alarm", rpc.AlarmRequest(action="ACTIVATE", memberID=1, alarm=alarm))
    try:
        both.assert_same("LeaseGrant", rpc.LeaseGrantRequest(TTL=2**62, ID=5))
    finally:
        both.assert_same("Alarm", rpc.AlarmRequest(action="DEACTIVATE", memberID=1, alarm=alarm))


def open_watch(client: CompatClient, create: rpc.WatchCreateRequest) -> WatchRecorder:
    """Opens a watch stream, creates one watcher, and waits for the confirmation."""
    stream = client.watch_stream()
    stream.send(rpc.WatchRequest(create_request=create))
    assert stream.await_controls(0, 1)[0].created
    return stream


@pytest.mark.parametrize("size", [1_500_000, 1_572_864, 1_600_000, 3_000_000])
def test_oversized_request_gets_same_code_as_etcd(
    etcd: CompatClient, ours: CompatClient, size: int
) -> None:
    """Above the request limit, etcd's message must match. Above gRPC's limit, only the code."""
    request = rpc.PutRequest(key=b"large", value=bytes(size))
    expected, actual = (client.call("Put", request) for client in (etcd, ours))
    assert actual.code == expected.code
    if expected.code == "INVALID_ARGUMENT":
        assert actual.details == expected.details


@pytest.mark.parametrize("fragment", [False, True])
def test_watch_delivers_history_above_message_limit(
    etcd: CompatClient, ours: CompatClient, fragment: bool
) -> None:
    """The eight values exceed the message limit. Fragments are sent only if requested."""
    for client in (etcd, ours):
        first = client.call("Put", rpc.PutRequest(key=b"large")).response
        assert isinstance(first, rpc.PutResponse)
        for number in range(8):
            put = rpc.PutRequest(key=b"large", value=bytes([number]) * 1_000_000)
            assert client.call("Put", put).code == "OK"
        start = first.header.revision
        create = rpc.WatchCreateRequest(key=b"large", start_revision=start, fragment=fragment)
        stream = open_watch(client, create)
        events = stream.await_events(0, 9)
        assert [event.kv.value[:1] for event in events] == [b"", *(bytes([n]) for n in range(8))]
        assert fragment or not stream.fragments
        assert not stream.errors
        stream.close()


@pytest.mark.parametrize("fragment", [False, True])
def test_large_revision_is_fragmented_only_on_request(
    etcd: CompatClient, ours: CompatClient, fragment: bool
) -> None:
    """The 30 delete events with their previous values exceed the message limit."""
    for client in (etcd, ours):
        for number in range(30):
            put = rpc.PutRequest(key=b"%02d" % number, value=bytes(100_000))
            assert client.call("Put", put).code == "OK"
        create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", prev_kv=True, fragment=fragment)
        stream = open_watch(client, create)
        everything = rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0")
        assert client.call("DeleteRange", everything).code == "OK"
        events = stream.await_events(0, 30)
        assert [event.kv.key for event in events] == [b"%02d" % number for number in range(30)]
        assert all(len(event.prev_kv.value) == 100_000 for event in events)
        assert (stream.fragments > 0) == fragment
        assert not stream.errors
        stream.close()


RUSD_ONLY = pytest.mark.usefixtures("skip_if_subject_is_etcd")


@pytest.fixture
def skip_if_subject_is_etcd(request: pytest.FixtureRequest) -> None:
    """Skips the test if the server under test is etcd, which has the bug."""
    if request.config.getoption("--subject") == "etcd":
        pytest.skip("tests a bug that etcd has and rusd does not")


@RUSD_ONLY
@pytest.mark.parametrize("field", ["sort_target", "sort_order"])
def test_range_rejects_unknown_sort_option(ours: CompatClient, field: str) -> None:
    """An unknown target crashes etcd 3.5. Since 3.6, an unknown order gets this error."""
    request = rpc.RangeRequest(key=b"a", range_end=b"b")
    setattr(request, field, 9)
    response = ours.call("Range", request)
    assert (response.code, response.details) == (
        "INVALID_ARGUMENT",
        "etcdserver: invalid sort option",
    )


@RUSD_ONLY
@pytest.mark.parametrize("ignore_lease", [False, True])
def test_txn_rejects_put_inside_from_key_delete(ours: CompatClient, ignore_lease: bool) -> None:
    """With ignore_lease, etcd 3.5 accepts the txn and then panics, again after every restart."""
    assert ours.call("Put", rpc.PutRequest(key=b"b")).code == "OK"
    delete = rpc.DeleteRangeRequest(key=b"a", range_end=b"\0")
    put = rpc.PutRequest(key=b"b", ignore_lease=ignore_lease)
    operations = [rpc.RequestOp(request_delete_range=delete), rpc.RequestOp(request_put=put)]
    for order in (operations, operations[::-1]):
        response = ours.call("Txn", rpc.TxnRequest(success=order))
        assert (response.code, response.details) == (
            "INVALID_ARGUMENT",
            "etcdserver: duplicate key given in txn request",
        )


@RUSD_ONLY
def test_compacted_watcher_frees_its_id_and_allows_progress(
    ours: CompatClient,
) -> None:
    """Until the client cancels it, etcd keeps the ID and ignores progress requests."""
    for _ in range(3):
        put = ours.call("Put", rpc.PutRequest(key=b"k")).response
    assert isinstance(put, rpc.PutResponse)
    assert ours.call("Compact", rpc.CompactionRequest(revision=put.header.revision)).code == "OK"
    stream = open_watch(ours, rpc.WatchCreateRequest(key=b"k"))
    compacted_create = rpc.WatchCreateRequest(key=b"k", start_revision=1, watch_id=7)
    stream.send(rpc.WatchRequest(create_request=compacted_create))
    created, canceled = stream.await_controls(1, 2)
    assert (created.created, created.watch_id) == (True, 7)
    assert (canceled.canceled, canceled.compact_revision) == (True, put.header.revision)
    stream.send(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()))
    assert stream.wait(lambda: bool(stream.progress))
    stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k", watch_id=7)))
    [again] = stream.await_controls(3, 1)
    assert (again.created, again.canceled, again.watch_id) == (True, False, 7)
    stream.close()


def test_no_progress_notification_before_start_revision(
    etcd: CompatClient, ours: CompatClient
) -> None:
    """The client may have seen later revisions on another member, so requests get no response."""
    for client in (etcd, ours):
        put = rpc.PutRequest(key=b"a")
        response = client.call("Put", put).response
        assert isinstance(response, rpc.PutResponse)
        start = response.header.revision + 2
        stream = open_watch(client, rpc.WatchCreateRequest(key=b"b", start_revision=start))
        progress_request = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())
        for _ in range(2):
            known = len(stream.controls)
            stream.send(progress_request)
            stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"c")))
            assert stream.await_controls(known, 1)
            client.call("Put", put)
        deadline = time.monotonic() + RESPONSE_TIMEOUT_S
        while not stream.progress and time.monotonic() < deadline:
            stream.send(progress_request)
            stream.wait(partial(bool, stream.progress), 0.2)
        assert {response.header.revision for response in stream.progress} == {start}
        stream.close()
