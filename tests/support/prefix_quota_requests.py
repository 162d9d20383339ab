"""Short constructors for the requests of the quota tests."""

from typing import Any

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end

_FIELDS = {
    rpc.PutRequest: "request_put",
    rpc.DeleteRangeRequest: "request_delete_range",
    rpc.RangeRequest: "request_range",
    rpc.TxnRequest: "request_txn",
}


def put(key: bytes, value_bytes: int = 1, **fields: Any) -> rpc.PutRequest:
    return rpc.PutRequest(key=key, value=b"v" * value_bytes, **fields)


def delete_prefix(prefix: bytes) -> rpc.DeleteRangeRequest:
    return rpc.DeleteRangeRequest(key=prefix, range_end=prefix_end(prefix))


def txn(*success: Any, **fields: Any) -> rpc.TxnRequest:
    return rpc.TxnRequest(success=[{_FIELDS[type(each)]: each} for each in success], **fields)


def swap(request: rpc.PutRequest, mod_revision: int) -> rpc.TxnRequest:
    """Returns Kubernetes' update or, with a `mod_revision` of 0, its create."""
    compare = rpc.Compare(key=request.key, target="MOD", mod_revision=mod_revision)
    return txn(request, compare=[compare], failure=[{"request_range": {"key": request.key}}])


def if_exists(key: bytes, *success: Any, **fields: Any) -> rpc.TxnRequest:
    compare = rpc.Compare(key=key, target="VERSION", result="GREATER", version=0)
    return txn(*success, compare=[compare], **fields)
