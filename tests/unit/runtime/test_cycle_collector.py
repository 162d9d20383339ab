"""Young cycles are collected at once, and old ones when the process has grown."""

import gc
import weakref
from collections.abc import Iterator

import pytest

from rusd.runtime.cycle_collector import CycleCollector
from rusd.runtime.memory_plan import plan_memory


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture(autouse=True)
def no_automatic_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def test_young_cycle_is_collected_without_growth() -> None:
    garbage = weakref.ref(Cycle())
    CycleCollector(lambda: None, lambda: 1).collect()
    assert garbage() is None


def test_old_cycle_is_collected_at_twice_the_size_or_half_the_free_memory() -> None:
    percent = 10
    collector = CycleCollector(lambda: None, lambda: plan_memory().total_bytes * percent // 100)
    for below, above in (19, 21), (41, 60), (79, 110), (113, 114):
        cycle = Cycle()
        garbage = weakref.ref(cycle)
        collector.collect()
        del cycle
        percent = below
        collector.collect()
        assert garbage() is not None
        percent = above
        collector.collect()
        assert garbage() is None


def test_collection_is_prepared() -> None:
    cycles = [Cycle()]
    garbage = weakref.ref(cycles[0])
    CycleCollector(cycles.clear, lambda: 1).collect()
    assert garbage() is None


def test_collection_waits_until_the_process_has_used_cpu_time() -> None:
    cpu_s = 5.0
    collector = CycleCollector(lambda: None, lambda: 1, lambda: cpu_s)
    for _ in range(2):
        garbage = weakref.ref(Cycle())
        cpu_s += 0.006
        collector.collect_if_due()
        assert garbage() is not None
        cpu_s += 0.006
        collector.collect_if_due()
        assert garbage() is None
