"""The `rusd.Quota` gRPC service, which sets, deletes and lists prefix quotas."""

import asyncio
import os
from collections.abc import Iterator
from heapq import nlargest
from itertools import filterfalse
from math import inf
from typing import Any, Final

from rusd.api.method_permissions import Access
from rusd.api.pipeline import Call, Pipeline, Read
from rusd.api.rpc import Audit, Rpc
from rusd.config.go_literals import format_name
from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.mvcc.execution.prefix_quota_requests import preview_quota
from rusd.mvcc.store.prefix_quotas import MAX_REPORTED_PREFIX_BYTES, PrefixQuotaAccount
from rusd.node.read_barrier import ReadScope
from rusd.pb import quota_pb2 as pb
from rusd.runtime.steps import Steps
from rusd.statemachine.entry import RequestKind

_NEARLY_FULL_FRACTION: Final = 0.8
_RECENT_REJECTION_S: Final = 60.0
_MAX_LISTED_CHILDREN: Final = 100
_CHILDREN_PER_STEP: Final = 1000
"""How many children a list ranks before it yields to the event loop: about a millisecond."""


class PrefixQuotaService:
    """Serves `rusd quota`. A standby does not forward changes: it may have quotas of its own."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._rejections: dict[bytes, tuple[int, float, float]] = {}
        """By encoded quota: its `exceeded_writes`, and when those were last read and had grown."""

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        read = Read(
            parse=pb.QuotaListRequest.FromString,
            scope=lambda call: None if call.request.serializable else ReadScope.CLUSTER,
            execute=self._list,
        )
        set_quota = self._pipeline.proposing(RequestKind.QUOTA_SET)
        delete_quota = self._pipeline.proposing(RequestKind.QUOTA_DELETE)
        return [
            Rpc("/rusd.Quota/Set", set_quota, Access.ROOT, Audit.ALL, "quota/set"),
            Rpc("/rusd.Quota/Delete", delete_quota, Access.ROOT, Audit.ALL, "quota/delete"),
            Rpc("/rusd.Quota/List", read, Access.ROOT, Audit.DENIALS, "quota/list"),
        ]

    async def read_findings(self) -> list[Finding]:
        """Returns the findings of Quota.List, for the member's own use."""
        statuses: list[pb.QuotaStatus] = []

        def read() -> Steps[None]:
            for account in list(self._pipeline.keyspace.quotas.accounts.values()):
                statuses.append((yield from _read_status(account)))

        for _ in read():
            await asyncio.sleep(0)
        return list(self._check(statuses))

    def _check(self, statuses: list[pb.QuotaStatus]) -> Iterator[Finding]:
        """Reports the quotas that are nearly full, or have rejected a write a moment ago.

        A write that does not fit is rejected however empty its prefix is, so only the growing count
        shows that.
        """
        now = asyncio.get_running_loop().time()
        previous = self._rejections
        self._rejections = {}
        for status in statuses:
            key = status.quota.SerializeToString()
            count, read_at, grown_at = previous.get(key, (0, -inf, -inf))
            if status.exceeded_writes > count and now - read_at < _RECENT_REJECTION_S:
                grown_at = now
            self._rejections[key] = status.exceeded_writes, now, grown_at
            is_rejecting = now - grown_at < _RECENT_REJECTION_S and not status.quota.warn_only
            yield from _describe(status, is_rejecting=is_rejecting)

    def _list(self, call: Call[pb.QuotaListRequest]) -> Steps[pb.QuotaListResponse]:
        keyspace = self._pipeline.keyspace
        accounts = [account for _, account in sorted(keyspace.quotas.accounts.items())]
        if call.request.HasField("preview"):
            accounts = [(yield from preview_quota(keyspace, call.request.preview))]
        response = pb.QuotaListResponse()
        for account in accounts:
            response.quotas.append((yield from _read_status(account)))
        if not call.request.HasField("preview"):
            response.findings.extend(x.to_proto() for x in self._check(list(response.quotas)))
        return response


def _describe(status: pb.QuotaStatus, *, is_rejecting: bool) -> Iterator[Finding]:
    quota = status.quota
    fullest = status.usage[0]
    full = sum(each.fullness > _NEARLY_FULL_FRACTION for each in status.usage)
    prefix = fullest.prefix if full == 1 else quota.prefix
    name = format_name(prefix) or '""'
    message = f"the prefix {name} uses {fullest.fullness:.0%} of its prefix quota"
    if full > 1:
        count = f"at least {full}" if status.omitted and full == len(status.usage) else full
        share = f"{_NEARLY_FULL_FRACTION:.0%}"
        message = f"{count} children of {name} use more than {share} of their prefix quota"
    is_bytes = quota.HasField("max_bytes") and (
        not quota.HasField("max_keys")
        or fullest.size * quota.max_keys >= fullest.keys * quota.max_bytes
    )
    found: dict[str, Any] = {
        "limit": "max-bytes" if is_bytes else "max-keys",
        "prefix": os.fsdecode(prefix),
    }
    subject = format_name(quota.prefix)
    if full:
        message += ", which only warns" if quota.warn_only else ", and cannot grow beyond 100%"
        yield Problem.PREFIX_NEARLY_FULL.found(message, subject=subject, **found)
    if is_rejecting:
        message = f"writes to {name} are being rejected by a prefix quota"
        yield Problem.PREFIX_REJECTS_WRITES.found(message, subject=subject, **found)


def _read_status(account: PrefixQuotaAccount) -> Steps[pb.QuotaStatus]:
    """Incrementally finds a quota's fullest groups. Writes may be applied between the steps."""
    status = pb.QuotaStatus(quota=account.quota, is_counting=account.uncounted_from is not None)
    status.exceeded_writes = account.exceeded_writes
    groups = list(filterfalse(account.is_overridden, account.sizes)) or [account.prefix]
    fullest: list[tuple[float, bytes, int, int]] = []
    for first in range(0, len(groups), _CHILDREN_PER_STEP):
        for group in groups[first : first + _CHILDREN_PER_STEP]:
            keys = account.key_counts.get(group, 0)
            size = account.sizes.get(group, 0)
            fullest.append((account.fullness(keys, size), group, keys, size))
        fullest = nlargest(_MAX_LISTED_CHILDREN, fullest)
        yield None
    for fullness, group, keys, size in fullest:
        prefix = group[:MAX_REPORTED_PREFIX_BYTES]
        status.usage.add(prefix=prefix, keys=keys, size=size, fullness=fullness)
    status.omitted = len(groups) - len(fullest)
    return status
