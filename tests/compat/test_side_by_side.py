"""Differential tests: random calls get the same responses and errors from etcd and rusd.

`python -m tests.compat --kind KIND --seed N --steps N --runs N` runs longer tests and shrinks
failures. Kind `kv` covers keys, leases and watches. `auth` and `jwt` add users whose permissions
change, with simple tokens or JWTs. `any` fuzzes the whole API. These use etcd 3.7, and `3.5`
repeats `kv` on that version.
"""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.conftest import StartMember
from tests.fuzz.calls import FuzzCall
from tests.fuzz.differential import FuzzPair
from tests.support.compat.auth_steps import ROOT, UserCall, UserLogin, setup_steps
from tests.support.compat.client import RESPONSE_TIMEOUT_S
from tests.support.compat.pair import DifferenceError
from tests.support.compat.side_by_side import (
    AUTH_RUN,
    REFERENCE_FLAGS,
    RUN_KINDS,
    find_difference,
    run_seed,
)
from tests.support.compat.steps import CallStep
from tests.support.methods import UNARY_METHODS, WATCH_METHOD


@pytest.mark.soak_except("kv-8-500", "auth-1-800")
@pytest.mark.parametrize(
    ("kind", "seed", "steps"),
    [
        ("kv", 8, 500),
        ("3.5", 659819707, 1500),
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
    etcd37_command: Sequence[str],
    subject_command: Sequence[str],
    start_member: StartMember,
    tmp_path: Path,
) -> None:
    """Both servers start empty. Every response and every watcher's events must be equal."""
    flags = RUN_KINDS[kind].flags(tmp_path)
    command = {"3.5": etcd_command, "3.7": etcd37_command}[RUN_KINDS[kind].etcd_version]
    reference = start_member(command, *REFERENCE_FLAGS, *flags)
    subject = start_member(subject_command, *flags)
    run_seed(reference.channel(), subject.channel(), seed, steps, RUN_KINDS[kind])


@pytest.mark.parametrize("kind", ["kv", "auth", "any"])
def test_equal_connection_errors_are_a_failure(
    kind: str, etcd37_command: Sequence[str], start_member: StartMember
) -> None:
    member = start_member(etcd37_command)
    read = rpc.RangeRequest(key=b"a")
    step = {"kv": CallStep("Range", read), "auth": UserCall(ROOT, read), "any": _unary(read)}[kind]
    pair = RUN_KINDS[kind].make_runner(member.channel(), member.channel(), RESPONSE_TIMEOUT_S)
    with closing(pair):
        pair.run(step)
        member.kill()
        with pytest.raises(DifferenceError, match="the reference is down"):
            pair.run(step)


def _unary(request: Message) -> FuzzCall:
    return FuzzCall(UNARY_METHODS[type(request)], (request,))


def _grant(range_end: bytes) -> FuzzCall:
    permission = {"key": b"a", "range_end": range_end}
    return _unary(rpc.AuthRoleGrantPermissionRequest(name="role", perm=permission))


def _watch_and_cancel(revision: int) -> FuzzCall:
    create = rpc.WatchRequest(create_request={"key": b"a", "start_revision": revision})
    return FuzzCall(WATCH_METHOD, (create, rpc.WatchRequest(cancel_request={})))


@pytest.mark.parametrize(
    ("setup", "different", "similar"),
    [
        (
            [_unary(rpc.AuthRoleAddRequest(name="role")), _grant(b"b"), _grant(b"")],
            _grant(b""),
            _grant(b"b"),
        ),
        (
            [_unary(rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT"))],
            _unary(rpc.TxnRequest(success=[{"request_txn": {}}])),
            _unary(rpc.TxnRequest(success=[{"request_txn": {}}, {"request_put": {"key": b"a"}}])),
        ),
        (
            [*[_unary(rpc.PutRequest(key=b"b"))] * 2, _unary(rpc.CompactionRequest(revision=3))],
            _watch_and_cancel(2),
            _watch_and_cancel(3),
        ),
    ],
    ids=["second grant", "nested read under CORRUPT", "cancel of a compacted watcher"],
)
def test_fuzzing_skips_only_documented_differences(
    setup: list[FuzzCall],
    different: FuzzCall,
    similar: FuzzCall,
    etcd37_command: Sequence[str],
    subject_command: Sequence[str],
    start_member: StartMember,
) -> None:
    reference, subject = start_member(etcd37_command), start_member(subject_command)
    with closing(FuzzPair(reference.channel(), subject.channel(), RESPONSE_TIMEOUT_S)) as pair:
        for call in (*setup, similar):
            assert not pair.skip_reason(call)
            pair.run(call)
        assert pair.skip_reason(different)


def test_reads_with_an_outdated_jwt_differ_only_as_documented(
    etcd37_command: Sequence[str],
    subject_command: Sequence[str],
    start_member: StartMember,
    tmp_path: Path,
) -> None:
    kind = RUN_KINDS["jwt"]
    flags = kind.flags(tmp_path)
    read = rpc.TxnRequest(success=[{"request_range": {"key": b"a"}}])
    steps = [*setup_steps(), UserCall(ROOT, rpc.AuthRoleAddRequest(name="another"))]
    for txn in (rpc.TxnRequest(), read):
        nested = rpc.TxnRequest(failure=[{"request_txn": txn}])
        steps += [UserCall("ann", txn), UserCall("ann", nested)]
    reference, subject = start_member(etcd37_command, *flags), start_member(subject_command, *flags)
    assert not find_difference(reference.channel(), subject.channel(), steps, kind)


def test_login_with_replaced_password_matches_etcd(
    etcd37_command: Sequence[str],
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
    reference = start_member(etcd37_command, *REFERENCE_FLAGS, *flags)
    subject = start_member(subject_command, *flags)
    assert not find_difference(reference.channel(), subject.channel(), steps, AUTH_RUN)
