"""The pre-flight checks of limits: the next primary must accept what the current one does.

One member over its quota stops the writes of its whole cluster, so every member is checked.
"""

import asyncio
import re
from contextlib import closing
from functools import partial
from math import inf
from typing import Final

from rusd.client import methods
from rusd.client.errors import StatusError
from rusd.config import Config
from rusd.config.url import parse_url
from rusd.diagnosis.findings import display_name
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.errors import SwitchoverError
from rusd.extensions.standby.remote import CALL_TIMEOUT_S, Observation, is_too_large
from rusd.extensions.standby.verify import KeyPages
from rusd.mvcc.store.encoding import varint
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.tls.trust import http_connection
from rusd.wire.limits import GRPC_OVERHEAD_BYTES

_MAX_QUOTA_FRACTION: Final = 0.9
"""How much of its quota a member of the next primary may have used."""
PEER_TIMEOUT_S: Final = 3.0
_MAX_METRICS_BYTES: Final = 8 << 20
_MAX_PROBED_BYTES: Final = 16 << 20
_MAX_PROBED_OPS: Final = 20_000
"""The highest --max-request-bytes and --max-txn-ops for which an etcd source is probed, so that a
probe stays cheap. A limit of this cluster that is at least as high is not compared with the
source's.
"""
_PADDING_TAG: Final = b"\x7a"
"""The protobuf tag of a bytes field with the number 15, which StatusRequest does not have."""


def free_bytes(limits: pb.Limits) -> float:
    """Returns the bytes by which a member is below its quota; infinity if none is known."""
    return limits.quota - limits.size if limits.quota > 0 else inf


def _require_headroom(name: str, limits: pb.Limits) -> None:
    if 0 < _MAX_QUOTA_FRACTION * limits.quota < limits.size:
        raise SwitchoverError(
            f"{name} uses {limits.size} bytes of its quota of {limits.quota}, and would soon reject"
            " writes as the primary; defragment it, or restart it with"
            f" --quota-backend-bytes={2 * limits.size}"
        )


def _lower_limit_warning(name: str, flag: str) -> str:
    return f"The {flag} of {name} is lower than the primary's, so it rejects some requests."


async def require_own_space(context: StandbyContext, timeout_s: float) -> dict[str, pb.Limits]:
    """Raises SwitchoverError if an alarm or a quota would keep this cluster from accepting writes.

    Returns each member's description and limits, which are empty without a response in `timeout_s`.
    """
    found = {x: status.limits for x, status in (await context.peer_statuses(timeout_s)).items()}
    found[context.replica.id] = context.limits()
    members = {
        f"member {display_name(member)}": found.get(member.ID, pb.Limits())
        for member in context.applied.membership.members.values()
    }
    for name, limits in members.items():
        _require_headroom(name, limits)
    if context.applied.alarms.active():
        raise SwitchoverError("this cluster has an alarm; run `rusd doctor`")
    return members


async def check_own_limits(context: StandbyContext, source: Observation) -> list[str]:
    """Returns warnings about this standby's limits, compared with the source's.

    Raises SwitchoverError if they are too low for its data, and the other `EXPECTED_ERRORS`.
    """
    members = await require_own_space(context, PEER_TIMEOUT_S)
    known = {name: limits for name, limits in members.items() if limits.quota}
    warnings = [
        f"The limits of {name} are unknown, because it does not respond."
        for name in members
        if name not in known
    ]
    free, name = min((free_bytes(limits), name) for name, limits in known.items())
    if 2 * free < free_bytes(await read_limits(context, source)) < inf:
        warnings.append(
            f"The --quota-backend-bytes of {name} leaves {int(free) >> 20} MiB, less than half as"
            " much as the source has left."
        )
    size, name = min((limits.max_request_bytes, name) for name, limits in known.items())
    if size < _MAX_PROBED_BYTES and await _accepts_bytes(source, size + 1):
        await context.wait_for_revision(source.revision, CALL_TIMEOUT_S)
        largest = await _largest_key_bytes(context.keyspace)
        if largest > size:
            raise SwitchoverError(
                f"{name} would reject an update of the largest key, which has {largest} bytes;"
                " restart it with the primary's --max-request-bytes"
            )
        warnings.append(_lower_limit_warning(name, "--max-request-bytes"))
    count, name = min((limits.max_txn_ops, name) for name, limits in known.items())
    if count < _MAX_PROBED_OPS and await _accepts_ops(source, count + 1):
        warnings.append(_lower_limit_warning(name, "--max-txn-ops"))
    return warnings


async def _largest_key_bytes(keyspace: Keyspace) -> int:
    pages = KeyPages(keyspace)
    largest = 0
    while not pages.is_done:
        page = await pages.read(0)
        largest = max([largest, *(len(kv.key) + len(kv.value) for kv in page.kvs)])
        pages.advance(page)
        await asyncio.sleep(0)
    return largest


async def _accepts_bytes(other: Observation, size: int) -> bool:
    """Returns whether a member's --max-request-bytes is at least `size`.

    etcd does not report it, but derives its gRPC message limit from it. A padded read tests that.
    """
    if other.state is not None:
        return size <= other.limits.max_request_bytes
    field_bytes = size + GRPC_OVERHEAD_BYTES - len(_PADDING_TAG)
    padding = next(field_bytes - n for n in range(1, 6) if len(varint(field_bytes - n)) <= n)
    request = rpc.StatusRequest.FromString(_PADDING_TAG + varint(padding) + bytes(padding))
    try:
        await other.member.call(methods.STATUS, request)
    except StatusError as error:
        if not is_too_large(error):
            raise
        return False
    return True


async def _accepts_ops(other: Observation, count: int) -> bool:
    """Returns whether a member's --max-txn-ops is at least `count`. It executes no operation."""
    if other.state is not None:
        return count <= other.limits.max_txn_ops
    read = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"\0", serializable=True))
    try:
        await other.member.call(methods.TXN, rpc.TxnRequest(failure=[read] * count))
    except StatusError as error:
        if error.code != "INVALID_ARGUMENT":
            raise
        return False
    return True


async def read_limits(context: StandbyContext, other: Observation) -> pb.Limits:
    """Returns the size and quota of a member of the other cluster. An unknown quota is 0."""
    read = partial(_read_quota_metric, other.member.endpoint, context.config)
    return pb.Limits(
        size=other.limits.size, quota=other.limits.quota or await context.run_in_thread(read)
    )


def _read_quota_metric(endpoint: str, config: Config) -> int:
    """Returns the quota of etcd 3.5, which only its metrics have, or 0. Blocks."""
    # `http.client` is imported only here, because importing it would slow down every start.
    from http.client import HTTPException

    try:
        tls = config.standby_cacert, config.standby_cert, config.standby_key
        connection = http_connection(parse_url(endpoint), CALL_TIMEOUT_S, *tls)
        with closing(connection):
            connection.request("GET", "/metrics")
            with connection.getresponse() as response:
                text = response.read(_MAX_METRICS_BYTES).decode()
        (quota,) = re.findall(r"^etcd_server_quota_backend_bytes (\S+)$", text, re.MULTILINE)
        return int(float(quota))
    except (OSError, HTTPException, ValueError):
        return 0
