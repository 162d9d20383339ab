"""Differential tests: random calls get the same responses and errors from etcd and rusd.

`python -m tests.compat --kind KIND --seed N --steps N --runs N` runs longer tests and shrinks
failures. Kind `kv` covers keys, leases and watches. `auth` and `jwt` add users whose permissions
change, with simple tokens or JWTs. `any` fuzzes the whole API.
"""

from collections.abc import Sequence
from pathlib import Path

import pytest
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.conftest import StartMember
from tests.fuzz.calls import FuzzCall
from tests.support.compat.auth_steps import ROOT, UserCall, UserLogin, setup_steps
from tests.support.compat.side_by_side import (
    AUTH_RUN,
    FUZZ_RUN,
    REFERENCE_FLAGS,
    RUN_KINDS,
    find_difference,
    run_seed,
)
from tests.support.methods import UNARY_METHODS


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
    reference = start_member(etcd_command, *REFERENCE_FLAGS, *flags)
    subject = start_member(subject_command, *flags)
    run_seed(reference.channel(), subject.channel(), seed, steps, RUN_KINDS[kind])


@pytest.mark.parametrize(
    "requests",
    [
        [
            rpc.AuthRoleAddRequest(name="role"),
            rpc.AuthRoleGrantPermissionRequest(name="role", perm={"key": b"a", "range_end": b"b"}),
            *[rpc.AuthRoleGrantPermissionRequest(name="role", perm={"key": b"a"})] * 2,
            rpc.AuthRoleGetRequest(role="role"),
        ],
        [
            rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT"),
            rpc.TxnRequest(success=[{"request_txn": {}}]),
        ],
    ],
    ids=["second grant", "nested read under CORRUPT"],
)
def test_fuzzing_allows_for_documented_differences(
    requests: list[Message],
    etcd_command: Sequence[str],
    subject_command: Sequence[str],
    start_member: StartMember,
) -> None:
    calls = [FuzzCall(UNARY_METHODS[type(each)], (each,)) for each in requests]
    reference, subject = start_member(etcd_command), start_member(subject_command)
    assert not find_difference(reference.channel(), subject.channel(), calls, FUZZ_RUN)


def test_login_with_replaced_password_matches_etcd(
    etcd_command: Sequence[str],
    subject_command: Sequence[str],
    start_member: StartMember,
    tmp_path: Path,
) -> None:
    """If etcd 3.5 batches its writes, it finds eve's old password past the end of its buffer."""
    change = rpc.AuthUserChangePasswordRequest
    commit_batch = rpc.AuthRoleAddRequest(name="other"), rpc.AuthRoleDeleteRequest(role="other")
    requests = (
        *commit_batch,
        change(name="bob", password="old"),
        change(name="eve", password="old"),
        *commit_batch,
        change(name="eve", password="new"),
        *commit_batch,
        change(name="ann", password="new"),
    )
    attempt = [*(UserCall(ROOT, each) for each in requests), UserLogin("eve", "old")]
    steps = [*setup_steps(), *attempt * 5]  # a periodic commit can hide the stale entry
    flags = AUTH_RUN.flags(tmp_path)
    reference = start_member(etcd_command, *REFERENCE_FLAGS, *flags)
    subject = start_member(subject_command, *flags)
    assert not find_difference(reference.channel(), subject.channel(), steps, AUTH_RUN)
