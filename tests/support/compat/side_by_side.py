"""Runs seeded differential tests against two servers, and shrinks failing runs."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Protocol, TypeVar

import grpc

from tests.fuzz.differential import FuzzPair
from tests.support.compat.auth_pair import AuthPair
from tests.support.compat.auth_steps import AuthStepGenerator
from tests.support.compat.client import RESPONSE_TIMEOUT_S
from tests.support.compat.etcd37 import Etcd37Pair, Etcd37StepGenerator
from tests.support.compat.pair import DifferenceError, ServerPair
from tests.support.compat.steps import StepGenerator

T = TypeVar("T")
MAX_REPORTED_STEPS = 20
SHRINK_TIMEOUT_S = 3.0
"""Timeout for events while shrinking. A spurious timeout only makes shrinking worse."""
REFERENCE_FLAGS = ("--unsafe-no-fsync", "--backend-batch-limit=1")
"""Flags of the reference etcd, whose durability is not under test.

It commits each write separately. Otherwise etcd 3.5 can read past the end of its buffer
(`bucketBuffer.Range`), and check a login against a replaced password or a deleted user.
"""


class StepRunner(Protocol):
    """Runs each step on two servers, and compares the results."""

    skipped_count: int
    """How many steps were not sent, because of a known difference."""

    def run(self, step: Any) -> None:
        """Runs one step on both servers. Raises DifferenceError if the results differ."""

    def settle(self) -> None:
        """Waits for all outstanding responses, and compares them."""

    def close(self) -> None:
        """Closes all streams and channels."""


@dataclass(frozen=True, slots=True)
class RunKind:
    """A kind of differential run: its step runner, step generator and server flags."""

    make_runner: Callable[[grpc.Channel, grpc.Channel, float], StepRunner]
    make_generator: Callable[[int, Any], Callable[[], object]]
    flags: Callable[[Path], tuple[str, ...]] = lambda _: ()
    """Returns both servers' flags, given a directory for any files that they refer to."""
    etcd_version: str = "3.7"
    """The etcd version to compare with, as passed to `tests/fetch-etcd`."""


def _jwt_flags(directory: Path) -> tuple[str, ...]:
    secret = directory / "secret"
    secret.write_text("s" * 40)
    return (*_FAST_BCRYPT_FLAGS, "--auth-token", f"jwt,sign-method=HS256,priv-key={secret},ttl=1h")


_FAST_BCRYPT_FLAGS = ("--bcrypt-cost", "4")
KV_RUN = RunKind(Etcd37Pair, lambda seed, pair: Etcd37StepGenerator(seed, pair).next_step)
AUTH_RUN = RunKind(
    AuthPair,
    lambda seed, pair: AuthStepGenerator(seed, pair).auth_step,
    lambda _: _FAST_BCRYPT_FLAGS,
)
JWT_RUN = replace(AUTH_RUN, make_runner=partial(AuthPair, uses_jwt=True), flags=_jwt_flags)
ETCD35_RUN = RunKind(
    ServerPair, lambda seed, pair: StepGenerator(seed, pair).next_step, etcd_version="3.5"
)
FUZZ_RUN = RunKind(
    FuzzPair, lambda seed, pair: FuzzPair.call_generator(pair, seed), lambda _: _FAST_BCRYPT_FLAGS
)
RUN_KINDS = {"kv": KV_RUN, "auth": AUTH_RUN, "jwt": JWT_RUN, "any": FUZZ_RUN, "3.5": ETCD35_RUN}


class RunFailedError(AssertionError):
    """A randomized run failed. `steps` are all steps up to the failure."""

    def __init__(self, seed: int, steps: Sequence[Any], reason: str) -> None:
        last_steps = "\n".join(f"  {str(step)[:1000]}" for step in steps[-MAX_REPORTED_STEPS:])
        super().__init__(
            f"--seed {seed}: after {len(steps)} steps: {reason}\nlast steps:\n{last_steps}"
        )
        self.steps = list(steps)


def run_seed(
    reference: grpc.Channel, subject: grpc.Channel, seed: int, count: int, kind: RunKind = KV_RUN
) -> int:
    """Runs `count` steps generated from `seed` on two fresh servers. Returns how many it compared.

    Raises RunFailedError if the servers differ, or if one of them is down.
    """
    pair = kind.make_runner(reference, subject, RESPONSE_TIMEOUT_S)
    executed: list[object] = []
    try:
        for step in islice(iter(kind.make_generator(seed, pair), None), count):
            executed.append(step)
            pair.run(step)
        pair.settle()
    except DifferenceError as error:
        raise RunFailedError(seed, executed, str(error)) from None
    finally:
        pair.close()
    if pair.skipped_count == count:
        raise RunFailedError(seed, executed, "no step was compared")
    return count - pair.skipped_count


def find_difference(
    reference: grpc.Channel, subject: grpc.Channel, steps: Iterable[object], kind: RunKind = KV_RUN
) -> str:
    """Runs `steps` on two fresh servers. Returns the difference, or "" if there is none."""
    pair = kind.make_runner(reference, subject, SHRINK_TIMEOUT_S)
    try:
        for step in steps:
            pair.run(step)
        pair.settle()
    except DifferenceError as error:
        return str(error)
    finally:
        pair.close()
    return ""


def shrink(steps: Sequence[T], fails: Callable[[Sequence[T]], bool]) -> list[T]:
    """Returns a subsequence of `steps` that still fails, and from which no step can be removed.

    `fails` runs steps on fresh servers. This is delta debugging: it removes ever smaller chunks.
    """
    kept = list(steps)
    size = max(1, len(kept) // 2)
    while True:
        start = 0
        smaller = False
        while start < len(kept):
            rest = kept[:start] + kept[start + size :]
            if rest and fails(rest):
                kept = rest
                smaller = True
            else:
                start += size
        if size == 1 and not smaller:
            return kept
        size = max(1, size // 2)
