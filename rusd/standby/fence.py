"""The pre-flight check of how well a fence will hold on the source."""

import re
from contextlib import closing
from functools import partial
from typing import Final

from rusd.config import Config
from rusd.config.url import parse_url
from rusd.standby.context import StandbyContext
from rusd.standby.errors import StandbyError
from rusd.standby.remote import CALL_TIMEOUT_S, Observation
from rusd.tls.trust import http_connection

_MIN_QUOTA_HEADROOM_BYTES: Final = 32 << 20
"""More than the largest request, and the database's growth until it is fenced."""
_MAX_METRICS_BYTES: Final = 8 << 20
_REMAINING_CLIENTS_WARNING: Final = (
    "Clients that still use the source directly will get errors for writes, and stale data for"
    " reads. Move them to this cluster first."
)
_AUTH_WARNING: Final = (
    "While it is fenced, etcd 3.5 lets any client change users and roles. Let only this cluster"
    " reach its client port, and stop it right after the promotion."
)
_QUOTA_WARNING: Final = (
    "The source's /metrics is unreadable. Make sure that its database is at least 32 MiB below its"
    " quota: on etcd 3.5, a put that exceeds the quota lifts the fence."
)


async def check_fence(context: StandbyContext, source: Observation) -> list[str]:
    """Returns warnings about what a fence will not stop on the source.

    Raises StandbyError if a client's write could lift the fence.
    """
    warnings = [] if source.can_be_standby else [_REMAINING_CLIENTS_WARNING]
    if not source.has_fragile_fence:
        return warnings
    if context.auth_version[1]:
        warnings.append(_AUTH_WARNING)
    read = partial(_read_quota_headroom, source.member.endpoint, context.config)
    if (headroom := await context.run_in_thread(read)) is None:
        warnings.append(_QUOTA_WARNING)
    elif headroom < _MIN_QUOTA_HEADROOM_BYTES:
        raise StandbyError(
            "the source is within 32 MiB of its quota, and on etcd 3.5 a put that exceeds the quota"
            " lifts the fence; defragment it, or raise its --quota-backend-bytes"
        )
    return warnings


def _read_quota_headroom(endpoint: str, config: Config) -> float | None:
    """Returns the bytes by which an etcd member's database is below its quota, or None if that is
    unknown. Only its metrics have the quota. Blocks.
    """
    # Imported here, because it slows every start down.
    from http.client import HTTPException

    try:
        tls = config.standby_cacert, config.standby_cert, config.standby_key
        connection = http_connection(parse_url(endpoint), CALL_TIMEOUT_S, *tls)
        with closing(connection):
            connection.request("GET", "/metrics")
            with connection.getresponse() as response:
                text = response.read(_MAX_METRICS_BYTES).decode()
        gauges = dict(re.findall(r"^(etcd_\w+_bytes) (\S+)$", text, re.MULTILINE))
        quota = float(gauges["etcd_server_quota_backend_bytes"])
        size = float(gauges["etcd_mvcc_db_total_size_in_bytes"])
    except (OSError, HTTPException, KeyError, ValueError):
        return None
    return quota - size if quota > 0 else float("inf")
