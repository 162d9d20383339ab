import gc
import os
import random
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from rusd.archive import codec as module
from rusd.archive.codec import Codec, UnreadableError
from tests.members import wait_for

_DATA = b"one, two, " * 100_000


def test_data_comes_back_also_from_several_frames() -> None:
    codec = Codec()
    assert codec.open(codec.close([_DATA])) == _DATA
    assert codec.open(codec.seal([codec.pack(_DATA), codec.pack(b"three")])) == _DATA + b"three"


def test_zstd_reads_all_frames() -> None:
    if not (zstd := shutil.which("zstd")):
        pytest.skip("needs the program zstd")
    content = Codec().seal([Codec().pack(_DATA), Codec().pack(b"three")])
    assert subprocess.check_output((zstd, "-d"), input=content) == _DATA + b"three"


def test_half_an_object_is_unreadable() -> None:
    with pytest.raises(UnreadableError):
        Codec().open(Codec().close([_DATA])[:-1])


def test_short_pieces_are_compressed_together() -> None:
    codec, pieces = (
        Codec(),
        [b"a change of the key /registry/pods/%d" % each for each in range(999)],
    )
    together = codec.close(pieces)
    assert codec.open(together) == b"".join(pieces)
    assert 3 * len(together) < len(codec.seal(map(codec.pack, pieces)))


_WITH_IDLE = pytest.mark.skipif(not hasattr(os, "SCHED_IDLE"), reason="macOS has no such priority")


def _idle_thread() -> int:
    """The compressor's, once the thread that began it and those of other tests have ended."""
    found: list[int] = []

    def is_alone() -> bool:
        threads = [int(task.name) for task in Path("/proc/self/task").iterdir()]
        with suppress(ProcessLookupError):
            found[:] = (each for each in threads if os.sched_getscheduler(each) == os.SCHED_IDLE)
        return len(found) == 1

    gc.collect()
    wait_for(is_alone, 60, "one thread of the lowest priority")
    return found[0]


@_WITH_IDLE
def test_changes_are_compressed_while_the_processor_is_idle_but_do_not_wait_for_it() -> None:
    data, codec, pieces = random.randbytes(1 << 19).hex().encode(), Codec(), 100
    assert codec.open(codec.pack(data)) == data
    idle, processor = _idle_thread(), min(os.sched_getaffinity(0))
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:
        for process in (busy.pid, idle):
            os.sched_setaffinity(process, {processor})
        began = time.monotonic()
        for _ in range(pieces):
            codec.pack(data)
        took = time.monotonic() - began
        busy.kill()
    assert took < 5, f"{pieces} pieces took {took:.1f} s"


@_WITH_IDLE
def test_the_thread_that_waits_for_the_compressor_leaves_it_the_processor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "_REST", 0)
    data, codec = _DATA * 5, Codec()
    codec.pack(data)
    idle, processor = _idle_thread(), min(os.sched_getaffinity(0))
    status = Path(f"/proc/self/task/{idle}/status")

    def spent() -> float:
        for thread in (0, idle):
            os.sched_setaffinity(thread, {processor})
        wait_for(lambda: "sleeping" in status.read_text(), 60, "a compressor without work")
        began = time.thread_time()
        codec.pack(data)
        return time.thread_time() - began

    with ThreadPoolExecutor(1) as threads:
        assert sum(threads.submit(spent).result() for _ in range(3)) < 0.05
