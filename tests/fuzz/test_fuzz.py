"""Fuzz tests: no API call crashes a member or makes members diverge."""

from collections import Counter
from itertools import count

import pytest
from google.protobuf.message import Message

from rusd.mvcc.execution import txn
from rusd.mvcc.execution.txn import WriteResult
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.rpc_pb2 import DeleteRangeRequest
from rusd.statemachine.lessor import Lessor
from tests.fuzz.calls import METHODS, CallGenerator, FuzzCall, ValuePool, nested_fields
from tests.fuzz.runs import fuzz_seed, shrink_failure
from tests.support.compat.side_by_side import RunFailedError

_CALLS_PER_SEED = 1000


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Uses the seeds from --seed, or fixed ones. `make soak` runs others."""
    if "seed" in metafunc.fixturenames:
        metafunc.parametrize("seed", metafunc.config.getoption("--seed") or (1, 2))


@pytest.mark.soak
def test_random_calls_cause_no_failure_or_divergence(seed: int) -> None:
    fuzz_seed(seed, _CALLS_PER_SEED)


def test_fuzzer_sets_every_request_field() -> None:
    pool = ValuePool(revision=100, members=(1, 2))
    seen: Counter[str] = Counter()
    for method in METHODS.values():
        generator = CallGenerator(1, pool, [method])
        for _ in range(100):
            for message in generator.next_call().messages:
                _count_set_fields(message, seen)
    missing = {
        field.full_name
        for method in METHODS.values()
        for field in nested_fields(method.request_descriptor)
        if not seen[field.full_name]
    }
    assert not missing


def _count_set_fields(message: Message, seen: Counter[str]) -> None:
    for field, value in message.ListFields():
        seen[field.full_name] += 1
        if field.message_type is not None:
            for inner in (value,) if isinstance(value, Message) else value:
                _count_set_fields(inner, seen)


@pytest.mark.interpreted
def test_fuzzer_detects_and_shrinks_exception_during_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    original_delete_range = txn.delete_range

    def delete_range(keyspace: Keyspace, request: DeleteRangeRequest) -> WriteResult:
        # Only DeleteRange sets prev_kv. Unlock deletes a key too, but the fuzzer does not wait for
        # its response, so a failure in it shows only if other calls follow.
        if request.prev_kv:
            raise ValueError("injected failure")
        return original_delete_range(keyspace, request)

    monkeypatch.setattr(txn, "delete_range", delete_range)
    with pytest.raises(RunFailedError, match="injected failure") as failed:
        fuzz_seed(1, 5000)
    steps, reason = shrink_failure(failed.value.steps)
    assert "injected failure" in reason
    (step,) = steps
    assert isinstance(step, FuzzCall)
    (request,) = step.messages
    assert isinstance(request, DeleteRangeRequest)
    assert request.prev_kv


@pytest.mark.interpreted
def test_fuzzer_detects_nondeterministic_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    original_grant = Lessor.grant
    numbers = count()

    def grant(lessor: Lessor, lease: int, ttl: int, position: int) -> None:
        original_grant(lessor, lease, ttl + next(numbers), position)

    monkeypatch.setattr(Lessor, "grant", grant)

    def fuzz_first_batches() -> None:
        # Some first batch grants a lease. Later batches depend on timing, and may revoke them all.
        for seed in range(1, 30):
            fuzz_seed(seed, 8)

    with pytest.raises(RunFailedError, match="a follower differs in leases"):
        fuzz_first_batches()
