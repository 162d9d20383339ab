"""The index from revisions to times: across restarts, after write errors, and with many samples."""

import time
from array import array
from bisect import bisect_right
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from threading import Event

import pytest

from rusd.maintenance import revision_times
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.mvcc.store.errors import UnknownTimeError
from rusd.node.environment import Environment
from rusd.pb.rpc_pb2 import PutRequest
from tests.support.inprocess_cluster import inprocess_cluster
from tests.support.inprocess_member import WAIT_TIMEOUT_S, ManualClock, until
from tests.support.mvcc.keyspace_harness import KeyspaceHarness


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[KeyspaceHarness]:
    with closing(KeyspaceHarness(tmp_path / "member")) as opened:
        yield opened


class TimeIndexHarness:
    """A revision time index on a real keyspace, with a manual clock and simulated restarts."""

    def __init__(self, opened: KeyspaceHarness, path: Path) -> None:
        self.opened = opened
        self.path = path
        self.clock = ManualClock()
        """The true time."""
        self.clock_error_s = 0.0
        self.booted_at = 0.0
        self.restart()
        self.run_one_second(0, elapsed_s=0)

    def monotonic(self) -> float:
        return self.clock.now - self.booted_at

    def restart(self) -> None:
        self.background = ThreadPoolExecutor(1)
        keyspace = self.opened.keyspace
        environment = Environment(
            now=self.monotonic, time=lambda: self.clock.now + self.clock_error_s
        )
        self.times = RevisionTimeIndex(self.path, keyspace, self.background, environment)
        self.times.start()

    def run_one_second(self, puts: int, elapsed_s: int = 1) -> None:
        """Simulates one second with `puts` writes, each of which creates a revision.

        With a longer `elapsed_s`, the member has been behind for that time.
        """
        for _ in range(puts):
            self.opened.execute(PutRequest(key=b"k"))
        self.clock.now += elapsed_s
        self.times.confirm(self.monotonic())
        self.background.submit(lambda: None).result()

    def crash(self) -> None:
        self.background.shutdown()
        self.restart()


async def test_revision_times_survive_a_crash(opened: KeyspaceHarness, tmp_path: Path) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    for puts in (2, 0, 3):
        harness.run_one_second(puts)
    for _ in range(2):
        assert [harness.times.time_of(revision) for revision in range(1, 7)] == [
            *(0, 1001, 1001),
            *(1003, 1003, 1003),
        ]
        assert [harness.times.revision_at(at) for at in range(1000, 1005)] == [1, 3, 3, 6, 6]
        with pytest.raises(UnknownTimeError, match="1970-01-01T00:16:40Z"):
            harness.times.revision_at(999)
        harness.crash()
    harness.path.write_bytes(harness.path.read_bytes()[:48] * 2)
    harness.crash()
    assert harness.times.time_of(6) == 0, "a corrupt file is ignored"


async def test_samples_are_rewritten_after_a_write_error(
    opened: KeyspaceHarness, tmp_path: Path
) -> None:
    directory = tmp_path / "missing"
    harness = TimeIndexHarness(opened, directory / "times")
    harness.run_one_second(1)
    directory.mkdir()
    harness.run_one_second(1)
    harness.crash()
    assert [harness.times.time_of(revision) for revision in (2, 3)] == [1001, 1002]


@pytest.mark.medium
async def test_old_samples_are_thinned_out(
    opened: KeyspaceHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revision_times, "_MAX_SAMPLES", 100)
    monkeypatch.setattr(revision_times, "_AGE_TO_GAP_RATIO", 10)
    harness = TimeIndexHarness(opened, tmp_path / "times")
    for _ in range(1000):
        harness.run_one_second(1)
    harness.crash()
    assert harness.path.stat().st_size <= 24 * 101
    for revision in range(2, 1002):
        late = harness.times.time_of(revision) - 999 - revision
        age = 1001 - revision
        assert 0 <= late <= max(1, age / 10)


@pytest.mark.parametrize("restarts", [False, True])
async def test_time_at_which_the_member_was_behind_is_unknown(
    opened: KeyspaceHarness, tmp_path: Path, restarts: bool
) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    for puts in (1, 0, 0, 0, 0):
        harness.run_one_second(puts)
    if restarts:
        harness.times.stop()
        harness.crash()
    harness.run_one_second(5, elapsed_s=10)
    assert [harness.times.revision_at(at) for at in (1005, 1015)] == [2, 7]
    for at in (1006, 1014):
        with pytest.raises(UnknownTimeError, match=r"after .*16:45Z and before .*16:55Z"):
            harness.times.revision_at(at)
        assert not harness.times.is_before_first_write(at)
    assert harness.times.time_of(3) == 0


async def test_outage_without_writes_is_known_only_after_catching_up(
    opened: KeyspaceHarness, tmp_path: Path
) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    harness.run_one_second(1)
    harness.clock.now += 10
    for at in (1005, 1011):
        with pytest.raises(UnknownTimeError):
            harness.times.revision_at(at)
    harness.run_one_second(0)
    assert harness.times.revision_at(1005) == 2


def test_gap_within_the_resolution_is_known(opened: KeyspaceHarness, tmp_path: Path) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    harness.run_one_second(1)
    harness.run_one_second(1, elapsed_s=2)
    assert harness.times.revision_at(1002) == 2


def test_second_in_which_the_clock_was_set_is_unknown(
    opened: KeyspaceHarness, tmp_path: Path
) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    harness.clock_error_s = 100.5
    for _ in range(3):
        harness.run_one_second(1)
    with pytest.raises(UnknownTimeError, match="when its clock was set"):
        harness.times.revision_at(1101)


@pytest.mark.medium
async def test_partitioned_member_does_not_vouch_for_its_revision(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        for member in cluster:
            member.jobs.revision_times.start()
            member.jobs.service_probe.start()
        cluster.isolate(3)
        await cluster[1].write(b"missed")
        at = int(time.time()) + 3

        def knows(member: int) -> bool:
            with suppress(UnknownTimeError):
                return time.time() > at and bool(
                    cluster[member].jobs.revision_times.revision_at(at)
                )
            return False

        await until(lambda: knows(2), "a connected follower knows the revision")
        assert not knows(3)


class Timeline:
    """A cluster's writes at true times, and one member that follows them with a faulty clock."""

    def __init__(self, member: TimeIndexHarness, rng: Random) -> None:
        self._member = member
        self._rng = rng
        self._written_at = [0.0] * member.opened.keyspace.revision
        self._reads: list[tuple[float, int]] = []
        """The monotonic start and the revision of each linearizable read in flight."""

    def elapse(self, seconds: float) -> None:
        """Lets the cluster write, without the member."""
        clock = self._member.clock
        count = self._rng.choice((0, 0, 1, 3))
        self._written_at += sorted(clock.now + seconds * self._rng.random() for _ in range(count))
        clock.now += seconds

    def follow(self, seconds: int, lag_s: int = 0) -> None:
        """Lets the member read once a second, and complete each read `lag_s` later."""
        member = self._member
        for _ in range(seconds):
            self.elapse(self._rng.uniform(1, 1.05))
            self._reads.append((member.monotonic(), len(self._written_at)))
            while len(self._reads) > lag_s:
                started_at, revision = self._reads.pop(0)
                while member.opened.keyspace.revision < revision:
                    member.opened.execute(PutRequest(key=b"k"))
                member.times.confirm(started_at)
                member.background.submit(lambda: None).result()

    def inject_fault(self) -> None:
        member = self._member
        rng = self._rng
        fault = rng.choice(("step", "pause", "suspend", "stop", "crash", "reboot"))
        seconds = 0 if fault == "step" else rng.choice((0.5, 4, 20))
        if fault == "stop":
            member.times.stop()
        self.elapse(seconds)
        if fault == "step" or rng.random() < 0.3:
            error_s = rng.choice((-1, 1)) * rng.choice((0.4, 3, 6, 30, 600))
            is_corrected = member.clock_error_s and rng.random() < 0.8
            member.clock_error_s = 0 if is_corrected else error_s
        if fault == "suspend":  # the monotonic clock does not advance
            member.booted_at += seconds
        elif fault == "reboot":
            member.booted_at = member.clock.now - rng.random() / 2
        if fault in ("stop", "crash", "reboot"):
            self._reads.clear()
            member.crash()

    def check(self, at: int) -> None:
        """Requires a revision that was current around `at`. Raises UnknownTimeError."""
        oldest, newest = (bisect_right(self._written_at, at + each) for each in (-2, 2))
        assert oldest <= self._member.times.revision_at(at) <= newest, at


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.medium
def test_time_resolves_to_the_true_revision_or_is_unknown(
    opened: KeyspaceHarness, tmp_path: Path, seed: int
) -> None:
    rng = Random(seed)
    member = TimeIndexHarness(opened, tmp_path / "times")
    timeline = Timeline(member, rng)
    for _ in range(40):
        timeline.inject_fault()
        timeline.follow(rng.choice((0, 1, 5, 15)), lag_s=rng.choice((0, 0, 1, 8)))
        if not member.clock_error_s:  # otherwise `rusd ctl` rejects the response
            now = int(member.clock.now)
            for at in (*range(now - 60, now + 1), *rng.sample(range(now), 40)):
                with suppress(UnknownTimeError):
                    timeline.check(at)
    member.clock_error_s = 0
    timeline.follow(10)
    for age_s in range(5):
        timeline.check(int(member.clock.now) - age_s)


def test_reboot_keeps_the_times_of_revisions_only_for_display(
    opened: KeyspaceHarness, tmp_path: Path
) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    harness.run_one_second(1)
    harness.booted_at = harness.clock.now
    harness.crash()
    assert (harness.times.time_of(2), harness.times.current_until) == (1001, 1001)
    with pytest.raises(UnknownTimeError, match="its machine was started"):
        harness.times.revision_at(1001)


def test_index_knows_when_revisions_were_applied_but_not_the_future(
    opened: KeyspaceHarness, tmp_path: Path
) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    times = harness.times
    for puts, elapsed_s in (0, 1), (1, 3), (1, 2):
        harness.run_one_second(puts, elapsed_s)
    assert [times.time_of(revision) for revision in (1, 2, 3)] == [0, 0, 1006]
    assert [times.applied_at(revision) for revision in (1, 2, 3)] == [0, 1004, 1006]
    for revision, at in (1, 1000), (2, 1004), (3, 1006):
        assert times.was_applied_by(revision, at)
        assert not times.was_applied_by(revision, at - 1)
    assert not times.was_applied_by(4, 2000)
    opened.execute(PutRequest(key=b"not sampled yet"))
    assert [times.revision_at(at) for at in (1005, 1006, 1008)] == [2, 4, 4]
    with pytest.raises(UnknownTimeError, match="16:46Z, which is the time on its clock"):
        times.revision_at(1009)
    assert [times.is_before_first_write(at) for at in (1001, 1002)] == [True, False]
    harness.clock_error_s = 100
    assert not times.is_before_first_write(1001)


def test_index_takes_its_last_sample_when_it_stops(opened: KeyspaceHarness, tmp_path: Path) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    opened.execute(PutRequest(key=b"k"))
    for _ in range(2):
        harness.times.stop()
        harness.run_one_second(1)
    harness.crash()
    assert [harness.times.applied_at(revision) for revision in (2, 3)] == [1000, 1002]


@pytest.mark.parametrize(
    ("position", "value", "time_of_write"),
    [(0, 0, 991), (0, 1, 0), (3, 2, 0), (4, 0, 0), (6, 3, 0), (7, 1001, 0), (8, 1001, 0)],
    ids=["valid", "header", "order", "no time", "lost revision", "future", "confirmed in future"],
)
@pytest.mark.medium
def test_implausible_stored_samples_are_discarded(
    opened: KeyspaceHarness, tmp_path: Path, position: int, value: int, time_of_write: int
) -> None:
    opened.execute(PutRequest(key=b"k"))
    stored = array("q", (*(0, 0, 0), *(1, 990, 990), *(2, 991, 991)))
    stored[position] = value
    (tmp_path / "times").write_bytes(stored.tobytes() + b"torn")
    times = TimeIndexHarness(opened, tmp_path / "times").times
    assert times.applied_at(2) == time_of_write
    assert times.was_applied_by(2, 999) == bool(time_of_write)
    assert times.is_before_first_write(990) == bool(time_of_write)


def test_only_a_clock_step_above_half_a_second_makes_times_unknown(
    opened: KeyspaceHarness, tmp_path: Path
) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    for harness.clock_error_s in 0.5, -0.5:
        harness.run_one_second(1)
    assert harness.times.revision_at(1001) == 2
    harness.clock_error_s = 1000
    harness.run_one_second(0)
    harness.run_one_second(1, elapsed_s=5)
    harness.crash()
    assert harness.times.revision_at(2008) == 4
    with pytest.raises(UnknownTimeError, match=r"(?<!and )before \S*33:28Z"):
        harness.times.revision_at(2004)


def test_sampling_does_not_wait_for_a_slow_disk(opened: KeyspaceHarness, tmp_path: Path) -> None:
    harness = TimeIndexHarness(opened, tmp_path / "times")
    released = Event()
    stall = harness.background.submit(released.wait, WAIT_TIMEOUT_S)
    for _ in range(2):
        opened.execute(PutRequest(key=b"k"))
        harness.times.confirm(900)
    released.set()
    assert stall.result()
    assert harness.times.current_until == 1000, "an older read takes nothing back"
