"""The index from revisions to times: across restarts, after write errors, and with many samples."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from rusd.maintenance import revision_times
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.mvcc.store.errors import UnknownTimeError
from rusd.pb.rpc_pb2 import PutRequest
from tests.support.inprocess_cluster import running_trio
from tests.support.inprocess_member import ManualClock, until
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
        self.restart()
        self.run_one_second(0, elapsed_s=0)

    def restart(self) -> None:
        self.background = ThreadPoolExecutor(1)
        keyspace = self.opened.keyspace
        self.times = RevisionTimeIndex(
            self.path, keyspace, self.background, lambda _: None, self.clock
        )
        self.times.start()

    def run_one_second(self, puts: int, elapsed_s: int = 1) -> None:
        """Simulates one second with `puts` writes, each of which creates a revision.

        With a longer `elapsed_s`, the member has been behind for that time.
        """
        for _ in range(puts):
            self.opened.execute(PutRequest(key=b"k"))
        self.clock.now += elapsed_s
        self.times.confirm(self.clock.now)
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
    harness.path.write_bytes(harness.path.read_bytes()[:24] * 2)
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


async def test_old_samples_are_thinned_out(
    opened: KeyspaceHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revision_times, "_MAX_SAMPLES", 100)
    monkeypatch.setattr(revision_times, "_AGE_TO_GAP_RATIO", 10)
    harness = TimeIndexHarness(opened, tmp_path / "times")
    for _ in range(1000):
        harness.run_one_second(1)
    harness.crash()
    assert harness.path.stat().st_size <= 24 * 100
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


async def test_partitioned_member_does_not_vouch_for_its_revision(tmp_path: Path) -> None:
    async with running_trio(tmp_path) as trio:
        for member in trio:
            member.jobs.revision_times.start()
        trio.isolate(3)
        await trio[1].write(b"missed")
        at = int(time.time()) + 3

        def knows(member: int) -> bool:
            with suppress(UnknownTimeError):
                return time.time() > at and bool(trio[member].jobs.revision_times.revision_at(at))
            return False

        await until(lambda: knows(2), "a connected follower knows the revision")
        assert not knows(3)
