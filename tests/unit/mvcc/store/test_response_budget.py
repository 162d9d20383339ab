"""A response is dropped when it exceeds its budget or its read fails, and its write is not."""

from collections.abc import Callable

import pytest

from rusd.mvcc.store.errors import ResponseDroppedError
from rusd.mvcc.store.response_budget import ResponseBudget
from rusd.runtime.steps import Steps, run_to_completion

LIMIT = 100_000
GUARANTEED = 16 << 10
Build = Callable[[ResponseBudget, Callable[[], bytes]], bytes]


def build_in_steps(budget: ResponseBudget, read: Callable[[], bytes]) -> bytes:
    def steps() -> Steps[bytes]:
        yield None
        return read()

    return run_to_completion(budget.build_incrementally(steps()))


each_build = pytest.mark.parametrize("build", [ResponseBudget.build, build_in_steps])


def test_limits_follow_the_memory_up_to_that_of_grpc() -> None:
    budget = ResponseBudget(1200)
    assert (budget.max_range_bytes, budget.max_txn_bytes) == (900, 400)
    budget.begin_request()
    assert budget.remaining_bytes == 400
    assert budget.end_request(b"body", 0) == b"body"
    budget.resize(1 << 40)
    assert budget.max_range_bytes == budget.max_txn_bytes == 2**31 - 1


@each_build
def test_requests_of_an_entry_share_the_budget(build: Build) -> None:
    budget = ResponseBudget(3 * LIMIT)
    for _ in range(2):
        budget.begin_entry(is_awaited=True)
        for remaining, size in (LIMIT, 30_000), (70_000, 70_000), (GUARANTEED, GUARANTEED):
            budget.begin_request()
            assert len(build(budget, bytes(size).upper)) == size
            assert budget.remaining_bytes == remaining - size
            assert budget.end_request(b"body", 0) == b"body"


@each_build
@pytest.mark.parametrize(
    ("error", "revision", "message"), [(None, 5, "at revision 5"), (OSError(), 0, "without")]
)
def test_failed_part_drops_the_response_and_uses_up_its_budget(
    build: Build, error: Exception | None, revision: int, message: str
) -> None:
    def read() -> bytes:
        if error is not None:
            raise error
        return bytes(LIMIT + 1)

    budget = ResponseBudget(3 * LIMIT)
    budget.begin_request()
    assert build(budget, read) == build(budget, lambda: b"later") == b""
    with pytest.raises(ResponseDroppedError, match=message):
        budget.end_request(b"body", revision)
    budget.begin_request()
    assert (budget.remaining_bytes, budget.read_error) == (GUARANTEED, error)
    assert build(budget, lambda: b"next") == b"next"
    budget.begin_entry(is_awaited=True)
    assert budget.read_error is None


@each_build
def test_response_that_no_client_awaits_is_not_built(build: Build) -> None:
    budget = ResponseBudget(LIMIT)
    budget.begin_entry(is_awaited=False)
    budget.begin_request()
    assert build(budget, lambda: pytest.fail("it was read")) == b""
    assert budget.end_request(b"body", 5) == b""
