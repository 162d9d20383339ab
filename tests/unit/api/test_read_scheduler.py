"""Long reads leave the event loop time for other work, however many there are."""

import asyncio
from collections.abc import Generator
from time import sleep

from rusd.api import errors, read_scheduler
from rusd.api.read_scheduler import run_incremental_read
from tests.unit.running import Recorder

SLICE = 0.001


def read(length: int) -> Generator[None, None, int]:
    """A read of `length` steps that take a millisecond each."""
    for _ in range(length):
        sleep(SLICE)
        yield
    return length


async def test_many_long_reads_hold_the_loop_no_longer_than_one() -> None:
    """Counts slices per loop iteration: a busy machine can only make them fewer."""
    done: list[int] = []
    counts = [0]

    def counted() -> Generator[None, None, int]:
        for _ in read(2):
            counts[-1] += 1
            yield
        return 2

    for tag in range(200):
        run_incremental_read(counted(), Recorder(), tag, done.append, lambda _: None)
    while len(done) < 200:
        counts.append(0)
        await asyncio.sleep(0)
    assert sum(counts) == 400
    # One new and one continued read always get a slice.
    assert max(counts) <= read_scheduler._READ_BUDGET_S / SLICE + 2


async def test_a_short_read_passes_long_ones_that_have_begun() -> None:
    done: list[int] = []
    for length in (50, 50, 50, 0):
        run_incremental_read(read(length), Recorder(), 1, done.append, lambda _: None)
        await asyncio.sleep(0)
    while not done:
        await asyncio.sleep(0)
    assert done == [0]


class Gone(Recorder):
    """A client that can disconnect."""

    present = True

    def is_awaiting(self, _tag: int, /) -> bool:
        return self.present


async def test_a_read_ends_with_its_client() -> None:
    client = Gone()
    run_incremental_read(read(10**9), client, 1, lambda _: None, lambda _: None)
    await asyncio.sleep(0)
    client.present = False
    assert await client.answer() == errors.CANCELED
