"""Derives the limits of a member's client port from its configuration and its memory."""

from typing import Final

from rusd.config import Config
from rusd.runtime.memory_plan import plan_memory
from rusd.wire.limits import GRPC_OVERHEAD_BYTES, STREAM_OVERHEAD_BYTES, ServerLimits
from rusd.wire.memory_budget import threshold_relations

_JSON_BYTES_PER_TXN_OP: Final = 1024
"""The allowance for JSON field names in a gateway request, per unit of --max-txn-ops.

It covers one compare, one success operation and one failure operation, each with all its fields.
"""


def server_limits(config: Config) -> ServerLimits:
    """Returns the limits. Raises ValueError if they contradict each other."""
    plan = plan_memory()
    limits = ServerLimits(
        anonymous_bytes=plan.anonymous_bytes,
        max_message_bytes=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
        # A JSON gateway request is larger than its protobuf form: base64 adds a third, and JSON
        # names each field of each transaction operation.
        max_http1_body_bytes=2 * (config.max_request_bytes + GRPC_OVERHEAD_BYTES)
        + _JSON_BYTES_PER_TXN_OP * config.max_txn_ops,
        max_open_streams=min(
            config.max_concurrent_streams,
            plan.max_share_bytes // (2 * STREAM_OVERHEAD_BYTES),
        ),
        keepalive_min_time=config.grpc_keepalive_min_time,
        keepalive_interval=config.grpc_keepalive_interval,
        keepalive_timeout=config.grpc_keepalive_timeout,
    )
    relations = {**plan.relations(), **threshold_relations(), **limits.relations()}
    if broken := [relation for relation, holds in relations.items() if not holds]:
        raise ValueError(f"the member's limits do not ensure that {', or that '.join(broken)}")
    return limits
