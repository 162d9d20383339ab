"""The requests that real clients send most often take their intended paths."""

import asyncio
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.wire.grpc import Status
from tests.support.inprocess_member import RunningMember, running
from tests.support.traffic import RecordedShape, recorded_shapes


class RequestPath(Enum):
    SHORTCUT = auto()
    """`PointGets`, a fast-path Txn, or a put that is proposed at once."""
    PIPELINE = auto()


_FREQUENT_PERCENT: Final = 5
_MOD: Final = "compare(target=MOD key mod_revision"
_ELSE_GET: Final = "failure(request_range(key))"
_OLDEST: Final = "request_range(key range_end limit=1 sort_order=ASCEND sort_target=CREATE)"
_INTENDED_PATHS: Final = {
    # Kubernetes: get, update, create, the creation of an Event, delete, list.
    "Range key limit=1": RequestPath.SHORTCUT,
    f"Txn {_MOD}) success(request_put(key value)) {_ELSE_GET}": RequestPath.SHORTCUT,
    f"Txn {_MOD}=0) success(request_put(key value))": RequestPath.SHORTCUT,
    f"Txn {_MOD}=0) success(request_put(key value lease))": RequestPath.SHORTCUT,
    f"Txn {_MOD}) success(request_delete_range(key)) {_ELSE_GET}": RequestPath.SHORTCUT,
    "Range key range_end limit=10000": RequestPath.PIPELINE,
    # Patroni.
    "Put key value": RequestPath.SHORTCUT,
    "Put key value lease": RequestPath.SHORTCUT,
    # A mutex of `concurrency`: join the queue, find the predecessor, check its own key, unlock.
    (
        "Txn compare(target=CREATE key create_revision=0) success(request_put(key lease)) "
        f"success({_OLDEST}) {_ELSE_GET} failure({_OLDEST})"
    ): RequestPath.PIPELINE,
    (
        "Range key range_end limit=1 sort_order=DESCEND sort_target=CREATE max_create_revision"
    ): RequestPath.PIPELINE,
    "Range key": RequestPath.SHORTCUT,
    "DeleteRange key": RequestPath.PIPELINE,
}
_FREQUENT_SHAPES: Final = {
    f"{shape.method.rpartition('/')[2]} {shape.fields}": shape
    for shapes in recorded_shapes().values()
    for shape in shapes
    if shape.percent >= _FREQUENT_PERCENT and shape.method.startswith("/etcdserverpb.KV/")
}


async def _prepare(member: RunningMember, shape: RecordedShape) -> Any:
    """Returns the shape's sample, after creating the key and the lease that it expects."""
    request: Any = shape.request()
    is_txn = isinstance(request, rpc.TxnRequest)
    put = request.success[0].request_put if is_txn else request
    if lease := getattr(put, "lease", 0):
        await member.request(rpc.LeaseGrantRequest(ID=lease, TTL=60))
    target = request.compare[0] if is_txn else request
    if not is_txn or target.mod_revision:
        created = await member.request(rpc.PutRequest(key=target.key, value=bytes(2000)))
        if is_txn:
            target.mod_revision = created.header.revision
    return request


@pytest.mark.medium
@pytest.mark.parametrize("name", _FREQUENT_SHAPES)
def test_frequent_shape_takes_its_intended_path(name: str, tmp_path: Path) -> None:
    async def scenario() -> RequestPath:
        async with running(tmp_path) as member:
            request = await _prepare(member, _FREQUENT_SHAPES[name])
            pipeline = member.services.pipeline  # interpreted in both builds
            with (
                patch.object(pipeline, "read", wraps=pipeline.read) as read,
                patch.object(pipeline, "write", wraps=pipeline.write) as write,
            ):
                response = await member.request(request)
            assert not isinstance(response, Status)
            assert getattr(response, "succeeded", True)
            return RequestPath.PIPELINE if read.called or write.called else RequestPath.SHORTCUT

    assert asyncio.run(scenario()) is _INTENDED_PATHS[name]
