"""Fuzz tests: no API call crashes a member or makes members diverge."""

from collections import Counter
from itertools import count

import pytest
from google.protobuf.message import Message

from rusd.mvcc import txn
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.txn import WriteResult
from rusd.pb.rpc_pb2 import DeleteRangeRequest
from rusd.statemachine.lessor import Lessor
from tests.compat.side_by_side import RunFailedError
from tests.fuzz.calls import METHODS, Call, Generator, World, fields
from tests.fuzz.runs import run_seed, shrunk

_CALLS = 1000


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Uses the seeds from --seed, or fixed ones. `make soak` runs others."""
    if "seed" in metafunc.fixturenames:
        metafunc.parametrize("seed", metafunc.config.getoption("--seed") or (1, 2))


def test_a_member_and_those_that_apply_its_log_stand_any_calls(seed: int) -> None:
    run_seed(seed, _CALLS)


def test_every_field_of_every_request_is_drawn() -> None:
    world = World(revision=100, members=(1, 2))
    seen: Counter[str] = Counter()
    for method in METHODS.values():
        generator = Generator(1, world, [method])
        for _ in range(100):
            for message in generator.call().messages:
                _note(message, seen)
    missing = {
        field.full_name
        for method in METHODS.values()
        for field in fields(method.fields)
        if not seen[field.full_name]
    }
    assert not missing


def _note(message: Message, seen: Counter[str]) -> None:
    for field, value in message.ListFields():
        seen[field.full_name] += 1
        if field.message_type is not None:
            for inner in (value,) if isinstance(value, Message) else value:
                _note(inner, seen)


def test_an_exception_while_a_request_is_applied_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    applied = txn.delete_range

    def delete_range(keyspace: Keyspace, request: DeleteRangeRequest) -> WriteResult:
        if request.key == b"j":
            raise ValueError("injected failure")
        return applied(keyspace, request)

    monkeypatch.setattr(txn, "delete_range", delete_range)
    with pytest.raises(RunFailedError, match="injected failure") as failed:
        run_seed(1, 5000)
    steps, reason = shrunk(failed.value.steps)
    assert "injected failure" in reason
    # The calls of a seed depend on timing, and the one with the delete may need earlier ones.
    assert len(steps) <= 5
    assert isinstance(steps[-1], Call)
    assert '"j"' in str(steps[-1].messages[0])


def test_a_state_that_is_not_of_the_log_alone_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    granted, numbers = Lessor.grant, count()

    def grant(lessor: Lessor, lease: int, ttl: int, position: int) -> None:
        granted(lessor, lease, ttl + next(numbers), position)

    monkeypatch.setattr(Lessor, "grant", grant)
    with pytest.raises(RunFailedError, match="a follower differs in leases"):
        run_seed(1, 200)
