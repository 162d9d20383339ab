"""Random requests from a seed. They cost a tenth of those from Hypothesis, so quick tests can run
thousands, and their revisions and values are close to those of a model's current state.
"""

from random import Random
from typing import Any

from rusd.api.validate import check_txn
from rusd.mvcc.execution.txn import TxnPlan
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from tests.support.mvcc.model import KeyspaceModel
from tests.support.mvcc.requests import KEYS, LEASES
from tests.support.prefix_quota_requests import txn


class SeededRequests:
    """Draws valid requests on `KEYS`, which may still fail."""

    def __init__(self, random: Random, model: KeyspaceModel) -> None:
        self._random = random
        self._model = model

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _bounds(self) -> dict[str, Any]:
        key, end = sorted(self._random.choices(KEYS, k=2), reverse=self._chance(0.1))
        return {"key": key, "range_end": self._random.choice((b"", b"\0", end, end))}

    def _revision(self) -> int:
        return self._model.revision + self._random.randint(-6, 1)

    def put(self) -> PutRequest:
        choice = self._random.choice
        request = PutRequest(key=choice(KEYS), prev_kv=self._chance(0.3))
        request.ignore_value = self._chance(0.1)
        request.ignore_lease = self._chance(0.1)
        if not request.ignore_value:
            request.value = self._random.randbytes(choice((0, 1, 1, 2, 130, 1100)))
        if not request.ignore_lease:
            request.lease = 9 if self._chance(0.03) else choice((0, 0, *LEASES))
        return request

    def delete(self) -> DeleteRangeRequest:
        return DeleteRangeRequest(**self._bounds(), prev_kv=self._chance(0.5))

    def read(self) -> RangeRequest:
        choice = self._random.choice
        options: dict[str, Any] = {
            "limit": choice((-1, 1, 1, 2, 3)),
            "sort_order": choice((1, 2)),
            "sort_target": choice((1, 2, 3, 4)),
        }
        rare_options: dict[str, Any] = {
            "revision": choice((-1, 1, *[self._revision()] * 8)),
            "keys_only": True,
            "count_only": self._chance(0.5),
            choice(("min_mod_revision", "max_mod_revision")): self._revision(),
            choice(("min_create_revision", "max_create_revision")): self._revision(),
        }
        return RangeRequest(
            **self._bounds(),
            **{name: value for name, value in options.items() if self._chance(0.4)},
            **{name: value for name, value in rare_options.items() if self._chance(0.15)},
        )

    def compare(self) -> Compare:
        fields: dict[str, Any] = (
            self._bounds() if self._chance(0.5) else {"key": self._random.choice(KEYS)}
        )
        kv = self._model.live.get(fields["key"], KeyValue())
        target, name = self._random.choice(
            list(enumerate(("version", "create_revision", "mod_revision", "value", "lease")))
        )
        fields[name] = getattr(kv, name)
        if self._chance(0.3):
            fields[name] += b"\0" if name == "value" else self._random.choice((-1, 1))
        fields.update(target=target, result=self._random.choice((0, 0, 1, 2, 3)))
        return Compare(**fields)

    def read_only_txn(self) -> TxnRequest:
        return self._txn(2, may_write=False)

    def txn(self) -> TxnRequest:
        while True:
            request = self._txn(2, may_write=True)
            if check_txn(TxnPlan(request), 1000) is None:
                return request

    def _txn(self, depth: int, *, may_write: bool) -> TxnRequest:
        def operation() -> Any:
            if depth and self._chance(0.2):
                return self._txn(depth - 1, may_write=may_write)
            if may_write and self._chance(0.55):
                return self.put() if self._chance(0.7) else self.delete()
            return self.read()

        randint = self._random.randint
        return txn(
            *(operation() for _ in range(randint(1, 2 + 2 * depth))),
            compare=[self.compare() for _ in range(randint(0, 2))],
            failure=txn(*(operation() for _ in range(randint(0, 1 + depth)))).success,
        )

    def write(self) -> PutRequest | DeleteRangeRequest | TxnRequest:
        """Returns a put, a delete, or a transaction of puts that may then delete some of them."""
        if self._chance(0.6):
            return self.put() if self._chance(0.75) else self.delete()
        puts = {each.key: each for each in (self.put() for _ in range(4))}.values()
        return txn(txn(*puts), txn(self.delete())) if self._chance(0.3) else txn(*puts)
