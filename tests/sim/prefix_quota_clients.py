"""The workload that changes prefix quotas and writes against them, and the check of their usage."""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Any, Final

from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from rusd.wire.grpc import Status
from tests.sim.clients import LEASED_KEY_PREFIX
from tests.sim.history import KeyspaceHistory
from tests.sim.violation import require
from tests.support.methods import UNARY_METHODS
from tests.support.mvcc.prefix_quota_recount import recount, tracked_usage

if TYPE_CHECKING:
    from tests.sim.cluster import SimulatedCluster
    from tests.sim.members import SimulatedMember

_OWN_PREFIXES: Final = (b"tenant/", b"tenant/a/")
_SHARED_PREFIXES: Final = (b"", b"key/", LEASED_KEY_PREFIX)
"""They cover the other workloads' keys, so their quotas only warn."""
_KEYS: Final = [b"tenant/%b%d" % (child, n) for child in (b"", b"a/", b"b/") for n in range(4)]
_MEAN_PAUSE_S: Final = 0.2


def check_prefix_quota_usage(member: SimulatedMember, history: KeyspaceHistory) -> None:
    """Requires that each quota's usage equals a recount of the history at the member's revision."""
    keyspace = member.opened.storage.keyspace
    if keyspace.quotas.accounts:
        live = history.range(b"\0", b"\xff", keyspace.revision)
        for prefix, account in keyspace.quotas.accounts.items():
            tracked = tracked_usage(account)
            expected = recount(account, live)
            require(tracked == expected, member, "counts", tracked, "for", prefix, "not", expected)


class PrefixQuotaWorkload:
    """A client that sets and deletes quotas, and sends transactions that may exceed them."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._numbers = count()

    def send_next_request(self) -> None:
        """Sends a random request to a random member, and schedules the next one."""
        cluster = self._cluster
        rng = self._cluster.world.rng
        if cluster.is_healed:
            return
        cluster.world.call_later(rng.expovariate(1 / _MEAN_PAUSE_S), self.send_next_request)
        if (member := cluster.random_member()) is None:
            return
        prefix = rng.choice(_OWN_PREFIXES + _SHARED_PREFIXES)
        roll = rng.random()
        if roll < 0.05:
            self.send(member, QuotaDeleteRequest(prefix=prefix))
        elif roll < 0.3:
            quota = PrefixQuota(
                prefix=prefix,
                max_keys=rng.randint(1, 8),
                max_bytes=rng.randint(50, 300),
                each_child=rng.random() < 0.5,
                warn_only=prefix in _SHARED_PREFIXES,
            )
            self.send(member, quota)
        else:
            self.send(member, self._draw_txn())

    def _draw_txn(self) -> TxnRequest:
        rng = self._cluster.world.rng
        first, second, start, end = sorted(rng.sample(_KEYS, 4), reverse=rng.random() < 0.5)
        request = TxnRequest()
        for key in (first, second):
            value = b"tenant.%d" % next(self._numbers) + b"." * rng.randrange(20)
            request.success.append(RequestOp(request_put=PutRequest(key=key, value=value)))
        if rng.random() < 0.5:
            delete = DeleteRangeRequest(key=min(start, end), range_end=max(start, end))
            request.success.append(RequestOp(request_delete_range=delete))
        return request

    def send(self, member: SimulatedMember, request: Any) -> None:
        """Sends a request. If a quota rejects it, none of its values may ever be applied."""
        cluster = self._cluster

        def on_response(response: bytes | Status) -> None:
            if isinstance(response, Status) and "prefix quota exceeded" in response.message:
                cluster.count("over a prefix quota")
                puts = [op.request_put for op in request.success if op.HasField("request_put")]
                cluster.rejected_values += [put.value for put in puts]

        cluster.trace("tenant", "sends to", member, type(request).__name__, request)
        member.call(UNARY_METHODS[type(request)].path, request.SerializeToString(), on_response)
