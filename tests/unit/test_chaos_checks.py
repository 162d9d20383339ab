"""Each check of the chaos test passes a correct run, and fails a wrong one."""

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

import rusd
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event, KeyValue
from tests.support.cluster.chaos.history import ChaosHistory, LockHold, lock_problems
from tests.support.cluster.chaos.resources import levels_off
from tests.support.cluster.chaos.run import ChaosRun, CheckList
from tests.support.upgrade.next_release import NEXT_VERSION, relabel_as_next_release

_KEY = b"/registry/a"
_OLD = KeyValue(key=_KEY, value=b"old", mod_revision=2)
_NEW = KeyValue(key=_KEY, value=b"new", mod_revision=3)


def acknowledge(history: ChaosHistory, value: bytes, revision: int) -> None:
    response = rpc.PutResponse(header={"revision": revision})
    history.record_call(rpc.PutRequest(key=_KEY, value=value), response, time.monotonic())


@pytest.fixture
def history() -> ChaosHistory:
    history = ChaosHistory()
    for kv in (_OLD, _NEW):
        history.record_events([Event(kv=kv)])
        acknowledge(history, kv.value, kv.mod_revision)
    return history


@pytest.mark.parametrize("is_revision_reused", [False, True])
def test_history_check_finds_a_lost_write(history: ChaosHistory, is_revision_reused: bool) -> None:
    acknowledge(history, b"lost", 4)
    if is_revision_reused:
        history.record_events([Event(kv=KeyValue(key=_KEY, value=b"other", mod_revision=4))])
    (problem,) = history.linearizability_problems()
    assert problem.startswith("write at 4")


@pytest.mark.parametrize(("kv", "revision", "problems"), [(_NEW, 3, 0), (_OLD, 2, 1), (_OLD, 3, 1)])
def test_history_check_finds_stale_reads(
    history: ChaosHistory, kv: KeyValue, revision: int, problems: int
) -> None:
    response = rpc.RangeResponse(header={"revision": revision}, kvs=[kv])
    history.record_call(rpc.RangeRequest(key=_KEY), response, time.monotonic())
    assert len([*history.linearizability_problems()]) == problems


@pytest.mark.parametrize(
    ("value", "revision", "text"), [(b"old", 4, "twice"), (b"x", 5, "follows")]
)
def test_history_check_finds_repeated_and_missing_events(
    history: ChaosHistory, value: bytes, revision: int, text: str
) -> None:
    history.record_events([Event(kv=KeyValue(key=_KEY, value=value, mod_revision=revision))])
    (problem,) = history.linearizability_problems()
    assert text in problem


@pytest.mark.parametrize(
    "stored",
    [
        [],
        [_NEW],
        [_OLD, KeyValue(key=b"extra")],
        [KeyValue(key=_KEY, value=b"odd", mod_revision=2)],
    ],
)
def test_state_check_finds_a_wrong_restore(history: ChaosHistory, stored: list[KeyValue]) -> None:
    assert not [*history.state_problems([_OLD], 2)]
    assert len([*history.state_problems(stored, 2)]) == 1


def test_recovery_point_check_finds_a_wrong_revision(history: ChaosHistory) -> None:
    before = history.calls[0].started_at - 1
    after = time.monotonic() + 3
    assert not [*history.recovery_point_problems(1, before)]
    assert not [*history.recovery_point_problems(3, after)]
    assert "has the later" in next(history.recovery_point_problems(2, before))
    assert "lacks the earlier" in next(history.recovery_point_problems(2, after))


def test_peak_key_count_includes_deleted_keys(history: ChaosHistory) -> None:
    history.record_events([Event(type=Event.DELETE, kv=KeyValue(key=_KEY, mod_revision=4))])
    assert (history.peak_key_count(_KEY), history.peak_key_count(b"other")) == (1, 0)


def test_lock_check_finds_overlaps_old_tokens_and_an_unused_lock() -> None:
    first = LockHold(0, 2, token=5)
    assert not [*lock_problems([LockHold(2, 3, token=6), first])]
    assert "overlap" in next(lock_problems([first, LockHold(1, 3, token=6)]))
    assert "came after" in next(lock_problems([first, LockHold(2, 3, token=4)]))
    assert "never" in next(lock_problems([first]))


@pytest.mark.parametrize(
    ("resource", "usual"),
    [("memory MiB", 300), ("descriptors", 80), ("threads", 30), ("disk MiB", 1200)],
)
def test_usage_check_tells_leaks_from_steps_and_cycles(resource: str, usual: int) -> None:
    assert not levels_off(resource, [usual + usual * n // 100 for n in range(60)])
    assert not levels_off(resource, [usual] * 40 + [3 * usual] * 20)
    assert levels_off(resource, [usual] * 20 + [2 * usual] * 40)
    assert levels_off(resource, [usual, 2 * usual, 3 * usual] * 20)


def test_check_list_reports_every_failed_check() -> None:
    def crash() -> Iterator[str]:
        yield "found"
        raise TimeoutError("late")

    checks = CheckList()
    checks.check("a", crash)
    checks.check("b", lambda: None)
    checks.check("c", lambda: ["wrong"])
    assert checks.failures == ["a: TimeoutError: late", "a: found", "c: wrong"]


@pytest.mark.parametrize(
    ("leader_term", "silent", "passes"),
    [(2, {100, 101}, True), (2, {101, 102}, False), (2, {99}, False), (0, {101}, False)],
)
def test_availability_check_allows_only_the_election_timeout_after_a_lost_leader(
    leader_term: int, silent: set[int], passes: bool
) -> None:
    seconds = list(range(600))
    run = ChaosRun(Mock(hosts={}), 1, 10, (), Mock(seconds_with_writes={*seconds} - silent))
    with patch("time.monotonic", return_value=100.5):
        run._availability.expect_failover(Mock(leader_term=lambda: leader_term))
    assert any(run._availability_problems(seconds)) != passes


@pytest.mark.medium
def test_release_that_the_chaos_test_upgrades_to_can_be_built(tmp_path: Path) -> None:
    """It is made by editing the source text, so a change of the source can break it."""
    relabel_as_next_release(Path(rusd.__file__).parents[1], tmp_path)
    program = "import rusd.peers.bootstrap_client; print(rusd.__version__)"
    shown = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
    assert shown.strip() == NEXT_VERSION
