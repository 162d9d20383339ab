"""Flow control primitives: receive windows, send queues and the budget for large messages."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.wire.http2.windows import LargeMessageBudget, ReceiveWindow, SendQueue


@given(st.lists(st.integers(0, 400), max_size=50))
def test_receive_window_returns_only_consumed_bytes(sizes: list[int]) -> None:
    window = ReceiveWindow(1000)
    granted = 1000
    for size in sizes:
        assert window.charge(size)
        granted += window.consume(size) - size
        assert 500 <= granted <= 1000
        assert window.available == granted


@given(st.lists(st.binary(max_size=30), max_size=10), st.data())
@pytest.mark.medium
def test_send_queue_preserves_byte_order(pieces: list[bytes], data: st.DataObject) -> None:
    queue = SendQueue()
    queue.push(pieces, sum(map(len, pieces)))
    out = b""
    while queue.size:
        size = data.draw(st.integers(1, queue.size))
        taken = b"".join(queue.pop(size))
        assert len(taken) == size
        out += taken
    assert out == b"".join(pieces)


def test_send_queue_does_not_copy_whole_chunk() -> None:
    queue = SendQueue()
    chunk = bytes(1000)
    queue.push([chunk], 1000)
    assert queue.pop(1000)[0] is chunk


def test_budget_admits_in_order_within_limit() -> None:
    budget: LargeMessageBudget[str] = LargeMessageBudget(100)
    assert budget.reserve("a", 60)
    assert not budget.reserve("b", 60)
    assert not budget.reserve("c", 10), "c came after b"
    assert budget.reserve("a", 60), "a has it already"
    assert budget.release("unknown") == []
    assert budget.release("a") == ["b", "c"]
    assert not budget.reserve("d", 40)
    assert budget.release("c") == ["d"]
    assert budget.release("b") == []


def test_budget_admits_next_owner_when_waiter_leaves() -> None:
    budget: LargeMessageBudget[str] = LargeMessageBudget(100)
    budget.reserve("a", 60)
    budget.reserve("b", 90)
    budget.reserve("c", 40)
    assert budget.release("b") == ["c"]
