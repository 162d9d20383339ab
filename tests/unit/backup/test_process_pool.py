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

SECONDS = 30.0


def test_work_begins_with_what_is_in_memory_and_all_of_it_is_done(tmp_path: Path) -> None:
    """There are more tasks than the concurrency limit."""

    def write(name: str) -> None:
        (tmp_path / name).write_text(name)

    names = [str(number) for number in range(5)]
    with ProcessPool(2) as forks:
        for name in names:
            forks.start(partial(write, name))
        forks.finish()
    assert sorted(path.read_text() for path in tmp_path.iterdir()) == names


def one(work: Callable[[], None]) -> None:
    with ProcessPool(1) as forks:
        forks.start(work)
        forks.start(lambda: None)
        forks.finish()


def test_what_it_raises_is_raised_here() -> None:

    def fail() -> None:
        raise OSError("the disk is full")

    with pytest.raises(OSError, match="the disk is full"):
        one(fail)


def test_a_process_that_is_killed_is_an_error() -> None:
    """The OOM killer may kill a worker, for example."""
    with pytest.raises(OSError, match="was killed"):
        one(lambda: os.kill(os.getpid(), signal.SIGKILL))


def test_who_gives_up_leaves_no_process() -> None:

    def give_up() -> None:
        with ProcessPool(2) as forks:
            forks.start(lambda: time.sleep(SECONDS))
            raise ValueError("enough")

    with pytest.raises(ValueError, match="enough"):
        give_up()
    assert not active_children()
