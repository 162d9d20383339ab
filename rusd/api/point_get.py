"""The shortcut for a Range of one key, which is most reads. It parses no protobuf, which saves a
third of the cost, and creates no object for a call.
"""

import asyncio
from dataclasses import replace
from functools import partial
from typing import Final

from rusd.api import errors
from rusd.api.pipeline import Pipeline, Read
from rusd.mvcc.store.encoding import varint_at
from rusd.mvcc.store.errors import BackendError
from rusd.node.read_barrier import ReadScope
from rusd.pb.rpc_pb2 import RangeRequest
from rusd.runtime.steps import ITERATION_BUDGET_S
from rusd.wire.service import ABANDONED_CALL_CHECK_S, UnaryCall, fail_on_bug

_RANGE_PATH: Final = "/etcdserverpb.KV/Range"

# The tags of a RangeRequest's fields, in the order in which protobuf libraries write them.
_KEY_TAG: Final = 0x0A
_LIMIT_TAG: Final = 0x18
_SERIALIZABLE_TAG: Final = 0x38
_COUNT_OF_ONE_FIELD: Final = b"\x20\x01"
_MAX_REQUEST_BYTES: Final = 1024
"""The largest request that is served as a point get. The memory budget does not count its bytes
while it waits for the read barrier, so it must be about as small as its stream's own overhead.
Kubernetes' longest keys have under 700 bytes.
"""

_MAX_SMALL_BYTES: Final = 8 << 10
_MAX_LARGE_BYTES_PER_BATCH: Final = 4 << 20
"""The total of the values over `_MAX_SMALL_BYTES` that a batch returns without a reservation."""

# The results of `classify_range`. They are integer constants instead of an enum, because mypyc
# inlines such constants, and the compiled code need not look them up.
OTHER_RANGE: Final = 0
LINEARIZABLE_GET: Final = 1
SERIALIZABLE_GET: Final = 2


def classify_range(message: bytes) -> int:
    """Returns which kind of point get a serialized RangeRequest is, or `OTHER_RANGE`.

    A point get has a key, and may have `serializable` and a limit. Kubernetes always sends
    `limit=1`, which cannot change the response for one key.
    """
    size = len(message)
    try:
        if size > _MAX_REQUEST_BYTES or message[0] != _KEY_TAG:
            return OTHER_RANGE
        key_bytes, position = varint_at(message, 1, 2)
        position += key_bytes
        if position < size and message[position] == _LIMIT_TAG:
            _, position = varint_at(message, position + 1)
    except IndexError:
        return OTHER_RANGE
    if key_bytes and position == size:
        return LINEARIZABLE_GET
    if key_bytes and position + 2 == size and message[position] == _SERIALIZABLE_TAG:
        return SERIALIZABLE_GET if message[position + 1] == 1 else OTHER_RANGE
    return OTHER_RANGE


def key_of(message: bytes) -> bytes:
    """Returns the key of a serialized point get."""
    key_bytes, position = varint_at(message, 1)
    return message[position : position + key_bytes]


class PointGets:
    """Serves point gets in batches. A get that must wait for the disk or for memory continues in
    the pipeline as an ordinary Range, which skips the read barrier that it has already passed.
    """

    def __init__(self, pipeline: Pipeline, general: Read[RangeRequest]) -> None:
        self._pipeline = pipeline
        self._keyspace = pipeline.keyspace
        self._barrier = pipeline.barrier
        self._memory = pipeline.memory
        self._headers = pipeline.headers
        self._auth_store = pipeline.authenticator.store
        self._declined = replace(general, scope=lambda _: None, is_small=self._is_small)
        self._waiting: dict[int, list[UnaryCall]] = {}
        """The batches that wait for the barrier, by their `id`."""
        self._is_check_scheduled = False

    def serve(self, calls: list[UnaryCall]) -> list[UnaryCall]:
        """Takes over the point gets among Range calls, and returns the others untouched."""
        ready: list[UnaryCall] = []
        linearizable = ready if self._barrier.is_open else []
        others: list[UnaryCall] = []
        for call in calls:
            kind = classify_range(call[3])
            if kind == LINEARIZABLE_GET:
                linearizable.append(call)
            elif kind == SERIALIZABLE_GET:
                ready.append(call)
            else:
                others.append(call)
        if linearizable and linearizable is not ready:
            self._waiting[id(linearizable)] = linearizable
            self._schedule_check()
            self._barrier.wait(ReadScope.KEYS, partial(self._on_barrier, linearizable))
        if ready:
            self._read(ready)
        return others

    def _schedule_check(self) -> None:
        if self._waiting and not self._is_check_scheduled:
            self._is_check_scheduled = True
            asyncio.get_running_loop().call_later(ABANDONED_CALL_CHECK_S, self._drop_abandoned)

    def _drop_abandoned(self) -> None:
        """Drops the gets that wait for the read barrier although their clients have given up. No
        connection counts their memory any more.
        """
        self._is_check_scheduled = False
        self._schedule_check()
        for batch in list(self._waiting.values()):
            calls = batch.copy()
            batch.clear()
            for call in calls:
                client, tag, _, _ = call
                if client.is_awaiting(tag):
                    batch.append(call)
                else:
                    client.fail(tag, errors.CANCELED)

    def _on_barrier(self, calls: list[UnaryCall], error: Exception | None) -> None:
        self._waiting.pop(id(calls), None)
        if error is None:
            self._read(calls)
        else:
            for client, tag, _, _ in calls:
                client.fail(tag, errors.status_of(error))

    def _read(self, calls: list[UnaryCall]) -> None:
        if self._auth_store.enabled:
            calls = self._pipeline.authenticator.authorize_reads(_RANGE_PATH, calls, key_of)
        keyspace = self._keyspace
        header = self._headers.encode(keyspace.revision)
        max_disk_s = keyspace.disk.total_s + ITERATION_BUDGET_S
        large_bytes = 0
        for call in calls:
            client, tag, _, message = call
            try:
                key = key_of(message)
                encoded_kv = keyspace.get_cached(key)
                if encoded_kv is None and keyspace.is_live(key):
                    if keyspace.disk.is_slow or keyspace.disk.total_s > max_disk_s:
                        self._pipeline.read(self._declined, call)
                        continue
                    encoded_kv = keyspace.get(key)
                if encoded_kv is not None and len(encoded_kv) > _MAX_SMALL_BYTES:
                    large_bytes += len(encoded_kv)
                    if large_bytes > _MAX_LARGE_BYTES_PER_BATCH or self._memory.is_tight:
                        self._pipeline.read(self._declined, call)
                        continue
                keyspace.counters.ranges += 1
                client.reply(
                    tag, header if encoded_kv is None else header + encoded_kv + _COUNT_OF_ONE_FIELD
                )
            except BackendError as error:
                keyspace.report_read_error(error)
                client.fail(tag, errors.backend_status(error))
            except Exception as bug:
                fail_on_bug(call, bug)

    def _is_small(self, request: RangeRequest) -> bool:
        return self._keyspace.size_of(request.key) <= _MAX_SMALL_BYTES
