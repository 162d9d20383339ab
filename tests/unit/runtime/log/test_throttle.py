"""Repeated events and lasting conditions add few lines, which still show what happened."""

from pathlib import Path

import pytest

from rusd.runtime.log import Logger
from rusd.runtime.log.throttle import LogThrottle
from tests.support.runtime.log.log_files import read_log_events


class ThrottledLog:
    """A throttle on a manual clock, which is flushed once a second."""

    def __init__(self, directory: Path, level: str = "info") -> None:
        self.now = 0.0
        self._path = directory / "log"
        self.throttle = LogThrottle(Logger(level, outputs=[str(self._path)]), lambda: self.now)

    def sleep(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            self.throttle.flush()

    def values(self, field: str = "msg") -> list[object]:
        return [event.get(field) for event in read_log_events(self._path)]


@pytest.fixture
def log(tmp_path: Path) -> ThrottledLog:
    return ThrottledLog(tmp_path)


def test_condition_is_logged_at_its_start_at_growing_intervals_and_at_its_end(
    log: ThrottledLog,
) -> None:
    log.throttle.end_condition("disk", "recovered")
    for _ in range(1000):
        log.throttle.condition("disk", "stalled", age_s=1)
        log.sleep(1)
    for _ in range(2):
        log.throttle.end_condition("disk", "recovered")
    log.sleep(600)
    assert log.values() == ["stalled"] * 9 + ["recovered"]
    seconds = (1, 11, 21, 41, 81, 161, 321, 621, 921, 1001)
    assert log.values("lasted") == [f"{each}.00s" for each in seconds]


def test_flapping_condition_is_summarized_and_its_last_state_is_logged(log: ThrottledLog) -> None:
    for _ in range(300):
        log.throttle.condition("link", "down")
        log.sleep(1)
        log.throttle.end_condition("link", "up")
        log.sleep(1)
    log.sleep(60)
    messages = log.values()
    assert messages[:6] == ["down", "up"] * 3
    assert len(messages) == 13
    assert str(messages[-1]).endswith("ago: up")


def test_thousands_of_events_give_six_lines_and_one_summary(log: ThrottledLog) -> None:
    for number in range(5000):
        log.throttle.event("info", "lease", f"lease {number} expired")
    log.sleep(9)
    assert len(log.values()) == 6
    log.sleep(600)
    assert log.values()[6:] == ["4994 more like this, the last 10.00s ago: lease 4999 expired"]


def test_repeated_message_is_counted_and_does_not_hide_another(log: ThrottledLog) -> None:
    for message in ("lost", "lost", "lost", "won"):
        log.throttle.event("info", "campaign", message)
    log.throttle.event("info", "other topic", "won")
    log.sleep(600)
    assert log.values() == ["lost", "won", "won"]
    assert log.values("similar-lines-skipped") == [None, 2, None]


@pytest.mark.parametrize(("quiet_s", "expected"), [(59, 7), (60, 12)])
def test_topic_starts_afresh_after_a_quiet_minute(
    log: ThrottledLog, quiet_s: int, expected: int
) -> None:
    for _ in range(2):
        for number in range(6):
            log.throttle.event("info", "topic", str(number))
        log.now += quiet_s
    assert len(log.values()) == expected


def test_reset_writes_the_pending_summary(log: ThrottledLog) -> None:
    for _ in range(2):
        log.throttle.event("warn", "topic", "lost")
    log.throttle.reset()
    log.throttle.event("warn", "topic", "lost")
    assert log.values() == ["lost", "1 more like this, the last 0.00s ago: lost", "lost"]


def test_debug_level_has_every_event(tmp_path: Path) -> None:
    log = ThrottledLog(tmp_path, "debug")
    for _ in range(3):
        log.throttle.event("warn", "topic", "lost")
    assert log.values("level") == ["warn", "debug", "debug"]


def test_topics_are_capped_until_some_are_quiet(log: ThrottledLog) -> None:
    for number in range(101):
        log.throttle.event("info", number, "first")
    log.now += 60
    log.throttle.event("info", 100, "later")
    assert log.values() == ["first"] * 100 + ["later"]
