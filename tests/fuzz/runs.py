"""Runs the fuzzer against an in-process member from a seed, and shrinks failing runs."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import islice
from random import Random
from typing import Final
from unittest.mock import patch

import uvloop

from rusd.mvcc import bulk_delete, incremental_txn, tombstone_blocks
from rusd.statemachine import apply
from rusd.storage import wal
from tests.compat.side_by_side import RunFailedError, shrink
from tests.fuzz.calls import Call, Generator, World
from tests.fuzz.member import FaultError, compare_others, served
from tests.unit.mvcc.keyspace_harness import fresh_directory

_TOGETHER: Final = (1, 8, 64, 400)
"""Choices for the number of concurrent calls, and thus roughly of requests per entry."""

_PASSES: Final = 0.01


@dataclass(frozen=True, slots=True)
class Pass:
    """A fuzzer step that advances the lease clock."""

    seconds: float


Step = Call | Pass
Draw = Callable[[World], Iterator[Step]]


def run_seed(seed: int, calls: int) -> Counter[str]:
    """Sends `calls` random calls to a new member, then checks that its WAL replays equally.

    Returns the number of responses by method and status code. Raises RunFailedError.
    """
    random = Random(seed)
    together = random.choice(_TOGETHER)

    def draw(world: World) -> Iterator[Step]:
        generator = Generator(seed, world)
        for _ in range(calls):
            yield (
                Pass(random.choice((1, 10, 1000)))
                if random.random() < _PASSES
                else (generator.call())
            )

    done: list[Step] = []
    try:
        return uvloop.run(_run(draw, together, done))
    except FaultError as error:
        raise RunFailedError(seed, done, f"{together} at a time: {error}") from None


def fault(steps: Sequence[Step], together: int) -> str:
    """Runs `steps` on a new member. Returns the failure message, or "" if there is none."""
    try:
        uvloop.run(_run(lambda _: iter(steps), together, []))
    except FaultError as error:
        return str(error)
    return ""


def shrunk(failed: Sequence[Step]) -> tuple[Sequence[Step], str]:
    """Returns a minimal subsequence of `failed` that still fails, and its failure message.

    Returns all steps and "" if the failure does not reproduce.
    """
    together = next((each for each in _TOGETHER if fault(failed, each)), 0)
    if not together:
        return failed, ""
    steps = shrink(failed, lambda steps: bool(fault(steps, together)))
    return steps, fault(steps, together)


@contextmanager
def _small_limits() -> Iterator[None]:
    """Lowers the thresholds for large data, so that a few keys and calls reach them."""
    with ExitStack() as stack:
        stack.enter_context(patch.object(wal, "SEGMENT_BYTES", 4 << 20))
        for module in (bulk_delete, incremental_txn, apply):
            stack.enter_context(patch.object(module, "LARGE", 6))
        stack.enter_context(patch.object(bulk_delete, "_KEYS_PER_STEP", 4))
        stack.enter_context(patch.object(tombstone_blocks, "MAX_BLOCK_KEYS", 3))
        yield


async def _run(draw: Draw, together: int, done: list[Step]) -> Counter[str]:
    with _small_limits(), fresh_directory() as directory:
        async with served(directory) as member:
            steps = draw(member.world)
            while some := list(islice(steps, together)):
                done += some
                for step in some:
                    if isinstance(step, Pass):
                        await member.pass_time(step.seconds)
                await member.run([step for step in some if isinstance(step, Call)])
            await compare_others(member, directory)
            return Counter(member.counts)
