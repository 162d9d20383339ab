"""Tests of the process pool: exceptions reach the parent, and no process is left running."""

import os
import signal
import time
from collections.abc import Callable
from functools import partial
from multiprocessing import active_children
from pathlib import Path

import pytest

from rusd.backup.process_pool import ProcessPool

LONG_SLEEP_S = 30.0


def test_pool_runs_all_closures(tmp_path: Path) -> None:
    """There are more tasks than the concurrency limit."""

    def write(name: str) -> None:
        (tmp_path / name).write_text(name)

    names = [str(number) for number in range(5)]
    with ProcessPool(2) as pool:
        for name in names:
            pool.start(partial(write, name))
        pool.finish()
    assert sorted(path.read_text() for path in tmp_path.iterdir()) == names


def run_in_pool(work: Callable[[], None]) -> None:
    with ProcessPool(1) as pool:
        pool.start(work)
        pool.start(lambda: None)
        pool.finish()


def test_pool_reraises_worker_exception() -> None:

    def fail() -> None:
        raise OSError("the disk is full")

    with pytest.raises(OSError, match="the disk is full"):
        run_in_pool(fail)


def test_pool_reports_killed_worker() -> None:
    """The OOM killer may kill a worker, for example."""
    with pytest.raises(OSError, match="was killed"):
        run_in_pool(lambda: os.kill(os.getpid(), signal.SIGKILL))


def test_pool_kills_workers_when_caller_raises() -> None:

    def raise_inside_pool() -> None:
        with ProcessPool(2) as pool:
            pool.start(lambda: time.sleep(LONG_SLEEP_S))
            raise ValueError("enough")

    with pytest.raises(ValueError, match="enough"):
        raise_inside_pool()
    assert not active_children()


def test_full_pool_waits_for_its_oldest_worker_which_ignores_ctrl_c() -> None:
    def fail() -> None:
        signal.raise_signal(signal.SIGINT)
        raise ValueError("the oldest")

    with ProcessPool(2) as pool:
        pool.start(fail)
        pool.start(lambda: None)
        with pytest.raises(ValueError, match="the oldest"):
            pool.start(lambda: None)
