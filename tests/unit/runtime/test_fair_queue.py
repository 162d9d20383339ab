"""The fair queue shares by cost among users, and among the connections of a user."""

from collections import Counter

from rusd.runtime.fair_queue import FairQueue, Flow


def backlogged(flows: list[Flow], items: int = 1000) -> FairQueue[Flow]:
    queue: FairQueue[Flow] = FairQueue()
    for flow in flows * items:
        queue.push(flow, flow)
    return queue


def serve(queue: FairQueue[Flow], count: int) -> list[Flow]:
    """Pops items that cost 1 ms each, or 9 ms on the connection "costly"."""
    served = []
    for _ in range(count):
        served.append(flow := queue.peek())
        assert queue.pop() == flow
        queue.charge(flow, 0.009 if flow[1] == "costly" else 0.001)
    return served


def test_more_connections_buy_no_larger_share() -> None:
    flows: list[Flow] = [("many", number) for number in range(10)]
    served = Counter(serve(backlogged([*flows, ("one", 0)]), 200))
    assert served == {("one", 0): 100, **dict.fromkeys(flows, 10)}


def test_shares_are_equal_in_cost() -> None:
    assert serve(backlogged([("", "costly"), ("", "cheap")]), 100).count(("", "costly")) == 10


def test_idle_flow_goes_first_but_saves_up_little() -> None:
    queue = backlogged([("", number) for number in range(5)])
    serve(queue, 502)
    for _ in range(100):
        queue.push(("", "idle"), ("", "idle"))
    served = serve(queue, 60)
    assert served[0] == ("", "idle")
    assert served.count(("", "idle")) < 16


def test_new_connections_starve_no_old_one_and_are_forgotten() -> None:
    queue = backlogged([("", "old")])
    served: list[Flow] = []
    for number in range(4000):
        queue.push(("", number), ("", number))
        while served[-1:] != [("", number)]:
            served += serve(queue, 1)
    assert served[:1000].count(("", "old")) > 100
    assert len(queue._root.children[""].children) < 1100


def test_shed_takes_newest_item_of_largest_user() -> None:
    queue: FairQueue[int] = FairQueue()
    for item, (flow, size) in enumerate(
        [(("a", 1), 3), (("a", 1), 3), (("a", 2), 5), (("b", 3), 9)]
    ):
        queue.push(flow, item, size)
    assert [queue.shed(), queue.shed()] == [1, 3]
    assert queue.remove(lambda item: item == 0) == [0]
    assert (queue.pop(), len(queue)) == (2, 0)


def test_removing_all_items_of_a_user_forgets_its_connections() -> None:
    queue: FairQueue[str] = FairQueue()
    for connection in range(100):
        queue.push(("gone", connection), "abandoned")
    queue.push(("busy", 1), "waiting")
    assert len(queue.remove(lambda item: item == "abandoned")) == 100
    assert [len(user.children) for user in queue._root.children.values()] == [0, 1]
    queue.push(("gone", 1), "new")
    assert {queue.pop(), queue.pop()} == {"waiting", "new"}


def test_equal_costs_give_round_robin_on_both_levels() -> None:
    """This is how logins are ordered, by address and user."""
    queue: FairQueue[tuple[Flow, str]] = FairQueue()
    for source, jobs in (("a", "root"), "123"), (("b", "ann"), "45"), (("a", "ann"), "67"):
        for job in jobs:
            queue.push(source, (source, job))
    order = ""
    while len(queue):
        flow, job = queue.pop()
        queue.charge(flow, 0.05)
        order += job
    assert order == "1465273"
