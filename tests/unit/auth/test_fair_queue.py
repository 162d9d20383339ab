"""The login queue is fair to clients and users."""

from rusd.auth.fair_queue import FairQueue, LoginSource


def test_clients_and_their_users_take_turns() -> None:
    turns: FairQueue[str] = FairQueue()
    for source, jobs in (("a", "root"), "123"), (("b", "ann"), "45"), (("a", "ann"), "67"):
        for job in jobs:
            turns.add(LoginSource(*source), job)
    assert "".join(turns.pop() for _ in "1234567") == "1465273"
    assert not turns
