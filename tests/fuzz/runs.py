"""Runs the fuzzer against an in-process member from a seed, and shrinks failing runs."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from random import Random
from typing import Final

import uvloop

from tests.fuzz.calls import CallGenerator, FuzzCall, ValuePool
from tests.fuzz.lengths import with_random_huge_lengths
from tests.fuzz.member import FuzzFailureError, check_replay, fuzz_target
from tests.support.compat.side_by_side import RunFailedError, shrink
from tests.support.mvcc.keyspace_harness import fresh_directory

_CONCURRENCY_LEVELS: Final = (1, 8, 64, 400)
"""Choices for the number of concurrent calls, and thus roughly of requests per entry."""

_CORRUPTION_PROBABILITY: Final = 0.05
_CLOCK_ADVANCE_PROBABILITY: Final = 0.01


@dataclass(frozen=True, slots=True)
class AdvanceClock:
    """A fuzzer step that advances the lease clock."""

    seconds: float


FuzzStep = FuzzCall | AdvanceClock
StepSource = Callable[[ValuePool], Iterator[FuzzStep]]


def fuzz_seed(seed: int, calls: int) -> Counter[str]:
    """Sends `calls` random calls to a new member, then checks that its WAL replays equally.

    Returns the number of responses by method and status code. Raises RunFailedError.
    """
    random = Random(seed)
    concurrency = random.choice(_CONCURRENCY_LEVELS)

    def generate_steps(pool: ValuePool) -> Iterator[FuzzStep]:
        generator = CallGenerator(seed, pool)
        for _ in range(calls):
            yield (
                AdvanceClock(random.choice((1, 10, 1000)))
                if random.random() < _CLOCK_ADVANCE_PROBABILITY
                else _sometimes_corrupted(generator.next_call(), random)
            )

    executed: list[FuzzStep] = []
    try:
        return uvloop.run(_run_steps(generate_steps, concurrency, executed))
    except FuzzFailureError as error:
        raise RunFailedError(seed, executed, f"{concurrency} at a time: {error}") from None


def _sometimes_corrupted(call: FuzzCall, random: Random) -> FuzzCall:
    # A MemberAdd that lost its `isLearner` would cost the member its quorum.
    if random.random() > _CORRUPTION_PROBABILITY or call.method.name == "MemberAdd":
        return call
    message = call.messages[0].SerializeToString()
    return replace(call, corrupted=with_random_huge_lengths(message, random))


def replay_steps(steps: Sequence[FuzzStep], concurrency: int) -> str:
    """Runs `steps` on a new member. Returns the failure message, or "" if there is none."""
    try:
        uvloop.run(_run_steps(lambda _: iter(steps), concurrency, []))
    except FuzzFailureError as error:
        return str(error)
    return ""


def shrink_failure(failed: Sequence[FuzzStep]) -> tuple[Sequence[FuzzStep], str]:
    """Returns a minimal subsequence of `failed` that still fails, and its failure message.

    Returns all steps and "" if the failure does not reproduce.
    """
    concurrency = next((each for each in _CONCURRENCY_LEVELS if replay_steps(failed, each)), 0)
    if not concurrency:
        return failed, ""
    steps = shrink(failed, lambda steps: bool(replay_steps(steps, concurrency)))
    return steps, replay_steps(steps, concurrency)


async def _run_steps(
    generate_steps: StepSource, concurrency: int, executed: list[FuzzStep]
) -> Counter[str]:
    with fresh_directory() as directory:
        async with fuzz_target(directory) as member:
            steps = generate_steps(member.pool)
            while batch := list(islice(steps, concurrency)):
                executed += batch
                for step in batch:
                    if isinstance(step, AdvanceClock):
                        await member.advance_clock(step.seconds)
                await member.run([step for step in batch if isinstance(step, FuzzCall)])
            await check_replay(member, directory)
            return Counter(member.response_counts)
