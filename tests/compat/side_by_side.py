"""Runs seeded differential tests against two servers, and shrinks failing runs."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Protocol, TypeVar

import grpc

from tests.compat.auth_pair import AuthPair
from tests.compat.auth_steps import AuthGenerator
from tests.compat.client import ANSWER_SECONDS
from tests.compat.etcd37 import NewerGenerator, NewerPair
from tests.compat.pair import DifferenceError, Pair, ReferenceStoppedError
from tests.compat.steps import Generator
from tests.fuzz.differential import Beside

T = TypeVar("T")
SHOWN_STEPS = 20
SHRINK_SECONDS = 3.0
"""Timeout for events while shrinking. A spurious timeout only makes shrinking worse."""
FAST = ("--unsafe-no-fsync",)
"""Flags that speed up the reference etcd, whose durability is not under test."""


class Sides(Protocol):
    """Runs each step on two servers, and compares the results."""

    def run(self, step: Any) -> None:
        """Runs one step on both servers. Raises DifferenceError if the results differ."""

    def settle(self) -> None:
        """Waits for all outstanding responses, and compares them."""

    def close(self) -> None:
        """Closes all streams and channels."""


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of differential run: its step runner, step generator and server flags."""

    sides: Callable[[grpc.Channel, grpc.Channel, float], Sides]
    draws: Callable[[int, Any], Callable[[], object]]
    flags: Callable[[Path], tuple[str, ...]] = lambda _: ()
    """Returns both servers' flags, given a directory for any files that they refer to."""
    version: str = ""
    """The etcd version to compare with, as passed to `tests/fetch-etcd`. "" for any."""


def _web_tokens(folder: Path) -> tuple[str, ...]:
    secret = folder / "secret"
    secret.write_text("s" * 40)
    return (*_CHEAP, "--auth-token", f"jwt,sign-method=HS256,priv-key={secret},ttl=1h")


_CHEAP = ("--bcrypt-cost", "4")
KV = Kind(Pair, lambda seed, pair: Generator(seed, pair).step)
AUTH = Kind(AuthPair, lambda seed, pair: AuthGenerator(seed, pair).auth_step, lambda _: _CHEAP)
JWT = replace(AUTH, sides=partial(AuthPair, web_tokens=True), flags=_web_tokens)
NEWER = Kind(NewerPair, lambda seed, pair: NewerGenerator(seed, pair).step, version="3.7")
ANY = Kind(Beside, lambda seed, pair: Beside.draws(pair, seed), lambda _: _CHEAP)
KINDS = {"kv": KV, "auth": AUTH, "jwt": JWT, "any": ANY, "newer": NEWER}


class RunFailedError(AssertionError):
    """A randomized run failed. `steps` are all steps up to the failure."""

    def __init__(self, seed: int, steps: Sequence[Any], reason: str) -> None:
        shown = "\n".join(f"  {str(step)[:1000]}" for step in steps[-SHOWN_STEPS:])
        super().__init__(f"--seed {seed}: after {len(steps)} steps: {reason}\nlast steps:\n{shown}")
        self.steps = list(steps)


def run_seed(
    reference: grpc.Channel, subject: grpc.Channel, seed: int, count: int, kind: Kind = KV
) -> None:
    """Runs `count` steps generated from `seed` on two fresh servers. Raises RunFailedError."""
    pair = kind.sides(reference, subject, ANSWER_SECONDS)
    done: list[object] = []
    try:
        for step in islice(iter(kind.draws(seed, pair), None), count):
            done.append(step)
            pair.run(step)
        pair.settle()
    except DifferenceError as error:
        raise RunFailedError(seed, done, str(error)) from None
    except ReferenceStoppedError as error:
        print(f"--seed {seed}: etcd itself has crashed: {error}")
    finally:
        pair.close()


def differs(
    reference: grpc.Channel, subject: grpc.Channel, steps: Iterable[object], kind: Kind = KV
) -> str:
    """Runs `steps` on two fresh servers. Returns the difference, or "" if there is none."""
    pair = kind.sides(reference, subject, SHRINK_SECONDS)
    try:
        for step in steps:
            pair.run(step)
        pair.settle()
    except DifferenceError as error:
        return str(error)
    except ReferenceStoppedError:
        pass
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
        start, smaller = 0, False
        while start < len(kept):
            rest = kept[:start] + kept[start + size :]
            if rest and fails(rest):
                kept, smaller = rest, True
            else:
                start += size
        if size == 1 and not smaller:
            return kept
        size = max(1, size // 2)
