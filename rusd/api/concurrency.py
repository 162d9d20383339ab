"""The wait queue behind locks and elections: the oldest key under a prefix is the owner.

This is the protocol of etcd's `clientv3/concurrency` package, so its users can share these locks.
Each waiter's key is the name, a slash, and its lease ID in hexadecimal.
"""

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from rusd.api.local_client import CallError, InnerClient, first_event
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event, KeyValue

_TTL: Final = 60
"""The TTL of the lease that is granted if a request has none."""


class Place(NamedTuple):
    """A client's key in the wait queue of a lock or election."""

    prefix: bytes
    key: bytes
    lease: int
    revision: int
    """The revision at which the key was created."""
    header: rpc.ResponseHeader
    """Header of the transaction that found or created the key."""
    found: KeyValue | None
    """The existing key, if the same lease was already in the queue."""
    first: bool
    """Whether this key was the oldest when it was written, so that it need not wait."""


def prefix_of(name: bytes) -> bytes:
    """Returns the key prefix of the wait queue for a lock or election name."""
    return name + b"/"


def oldest(prefix: bytes) -> rpc.RangeRequest:
    """Builds a range request for the oldest key under a prefix, which is the current owner."""
    return rpc.RangeRequest(
        key=prefix,
        range_end=end_of(prefix),
        limit=1,
        sort_order=rpc.RangeRequest.ASCEND,
        sort_target=rpc.RangeRequest.CREATE,
    )


def created_at(key: bytes, revision: int) -> rpc.Compare:
    """Builds a compare that a key has a create revision. 0 means that the key does not exist."""
    return rpc.Compare(
        key=key, target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=revision
    )


async def take_place(client: InnerClient, name: bytes, lease: int, value: bytes) -> Place:
    """Puts the caller's key in the wait queue, and grants a lease if `lease` is 0.

    If cancelled meanwhile, it deletes the key again unless that already existed. Raises
    `LocalCallError`.
    """
    lease = lease or await client.grant(_TTL)
    writing = asyncio.ensure_future(_write(client, name, lease, value))
    try:
        return await asyncio.shield(writing)
    except asyncio.CancelledError:
        place = await writing
        if place.found is None:
            await client.delete(place.key)
        raise


async def _write(client: InnerClient, name: bytes, lease: int, value: bytes) -> Place:
    prefix = prefix_of(name)
    key = prefix + b"%x" % lease
    whose = rpc.RequestOp(request_range=oldest(prefix))
    answer = await client.txn(
        rpc.TxnRequest(
            compare=[created_at(key, 0)],
            success=[
                rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease)),
                whose,
            ],
            failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=key)), whose],
        )
    )
    found = None if answer.succeeded else answer.responses[0].response_range.kvs[0]
    revision = found.create_revision if found is not None else answer.header.revision
    owner = answer.responses[1].response_range.kvs
    first = not owner or owner[0].create_revision == revision
    return Place(prefix, key, lease, revision, answer.header, found, first)


async def wait_turn(client: InnerClient, place: Place) -> rpc.ResponseHeader | None:
    """Waits until all older keys are deleted, and returns a response header from that time.

    Returns None as soon as the waiter's own key is gone. If cancelled or failed, it deletes that
    key.
    """
    if place.first:
        return place.header
    try:
        while True:
            header, own, before = await _look(client, place)
            if own is None or own.create_revision != place.revision:
                return None
            if before is None:
                return header
            watches = [
                rpc.WatchCreateRequest(key=key, start_revision=header.revision + 1)
                for key in (before.key, place.key)
            ]
            await first_event(client, Event.DELETE, *watches)
    except (CallError, asyncio.CancelledError):
        with suppress(CallError):
            await client.delete(place.key)
        raise


async def _look(
    client: InnerClient, place: Place
) -> tuple[rpc.ResponseHeader, KeyValue | None, KeyValue | None]:
    """Reads the waiter's own key and its predecessor, both at the returned header's revision."""
    last_before = rpc.RangeRequest(
        key=place.prefix,
        range_end=end_of(place.prefix),
        limit=1,
        sort_order=rpc.RangeRequest.DESCEND,
        sort_target=rpc.RangeRequest.CREATE,
        max_create_revision=place.revision - 1,
    )
    ranges = rpc.RangeRequest(key=place.key), last_before
    answer = await client.txn(
        rpc.TxnRequest(success=[rpc.RequestOp(request_range=it) for it in ranges])
    )
    own, before = (next(iter(each.response_range.kvs), None) for each in answer.responses)
    return answer.header, own, before


async def change_own(
    client: InnerClient, key: bytes, revision: int, change: rpc.RequestOp
) -> rpc.TxnResponse:
    """Executes `change` in a transaction, provided that `key` still has create revision
    `revision`.
    """
    return await client.txn(rpc.TxnRequest(compare=[created_at(key, revision)], success=[change]))


def end_of(prefix: bytes) -> bytes:
    """Returns the `range_end` for all keys with a prefix, which must end in a slash."""
    return prefix[:-1] + b"0"
