"""Differential tests: random calls get the same responses and errors from etcd and rusd.

`python -m tests.compat --kind KIND --seed N --steps N --runs N` runs longer tests and shrinks
failures. Kind `kv` covers keys, leases and watches. `auth` and `jwt` add users whose permissions
change, with simple tokens or JWTs. `any` fuzzes the whole API.
"""

from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.conftest import StartMember
from tests.support.compat.side_by_side import NO_FSYNC_FLAGS, RUN_KINDS, run_seed


@pytest.mark.parametrize(
    ("kind", "seed", "steps"),
    [
        ("kv", 659819707, 1500),
        ("auth", 1, 800),
        pytest.param("jwt", 1, 800, marks=pytest.mark.soak),
        ("any", 1, 500),
    ],
)
def test_random_calls_match_etcd(
    kind: str,
    seed: int,
    steps: int,
    etcd_command: Sequence[str],
    subject_command: Sequence[str],
    start_member: StartMember,
    tmp_path: Path,
) -> None:
    """Both servers start empty. Every response and every watcher's events must be equal."""
    flags = RUN_KINDS[kind].flags(tmp_path)
    reference = start_member(etcd_command, *NO_FSYNC_FLAGS, *flags)
    subject = start_member(subject_command, *flags)
    run_seed(reference.channel(), subject.channel(), seed, steps, RUN_KINDS[kind])
