"""The login queue is fair to clients and users."""

from rusd.auth.fair_queue import Source, Turns


def test_clients_and_their_users_take_turns() -> None:
    turns: Turns[str] = Turns()
    for source, jobs in (("a", "root"), "123"), (("b", "ann"), "45"), (("a", "ann"), "67"):
        for job in jobs:
            turns.add(Source(*source), job)
    assert "".join(turns.take() for _ in "1234567") == "1465273"
    assert not turns
