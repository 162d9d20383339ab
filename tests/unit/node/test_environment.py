"""What members get from outside, where it does more than pass a call on."""

import threading
from queue import SimpleQueue

from rusd.node.environment import REAL


def test_a_thread_that_waits_takes_at_once_what_is_handed_over() -> None:
    queue: SimpleQueue[int] = SimpleQueue()
    taken: list[int] = []

    def take() -> None:
        while (item := queue.get()) >= 0:
            taken.append(item)

    thread = threading.Thread(target=take)
    thread.start()
    at_once = 0
    for number in range(200):
        REAL.hand_over(queue, number)
        at_once += queue.empty()
    queue.put(-1)
    thread.join()
    assert taken == list(range(200))
    assert at_once > 20  # all, but on busy cores
