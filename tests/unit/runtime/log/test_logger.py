"""The logger writes one machine-readable line per event, whatever the field values are."""

import calendar
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.runtime.log import NULL_LOGGER, Logger
from rusd.runtime.log.logger import LOG_LEVELS, MAX_FIELD_BYTES
from tests.unit.runtime.log.log_files import events


def here() -> int:
    """Returns the caller's line number."""
    return sys._getframe(1).f_lineno


# Lines


def test_a_line_has_etcds_fields_first_and_in_order(path: Path) -> None:
    before = time.time()
    log = Logger(outputs=[str(path)])
    log.info("ready to serve client requests", data_dir="/d", count=3, listen_urls=["a", "b"])
    line = here() - 1
    after = time.time()
    (event,) = events(path)
    assert list(event) == ["level", "ts", "caller", "msg", "data-dir", "count", "listen-urls"]
    assert (event["level"], event["msg"]) == ("info", "ready to serve client requests")
    assert (event["data-dir"], event["count"], event["listen-urls"]) == ("/d", 3, ["a", "b"])
    assert event["caller"] == f"log/test_logger.py:{line}"
    stamp = str(event["ts"])
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z", stamp)
    then = time.strptime(stamp[:19], "%Y-%m-%dT%H:%M:%S")
    assert before - 1 <= calendar.timegm(then) <= after


def test_bytes_exceptions_and_long_values_are_shown(path: Path) -> None:
    Logger(outputs=[str(path)]).warn(
        "slow",
        key=b"foo\x00\xff\n",
        view=memoryview(b"abc"),
        long=b"x" * (MAX_FIELD_BYTES + 5),
        error=ValueError("bad"),
        empty=ValueError(),
        where={2, 1},
        none=None,
    )
    (event,) = events(path)
    assert event["key"] == r"foo\x00\xff\n"
    assert event["view"] == "abc"
    assert event["long"] == "x" * MAX_FIELD_BYTES + "...(+5 bytes)"
    assert (event["error"], event["empty"]) == ("bad", "ValueError()")
    assert event["where"] == ["1", "2"]
    assert event["none"] is None


def test_a_field_cannot_hide_what_begins_the_line(path: Path) -> None:
    fields = {"level": "x", "ts": 1, "caller": 2, "msg": 3}
    Logger(outputs=[str(path)]).error("real", **fields)
    (event,) = events(path)
    assert (event["level"], event["msg"], event["_level"], event["_msg"]) == (
        "error",
        "real",
        "x",
        3,
    )


class Unwritable:
    """A value whose `__str__` raises."""

    def __str__(self) -> str:
        raise RuntimeError


class Unprintable(Unwritable):
    """A value whose `__str__` and `__repr__` both raise."""

    def __repr__(self) -> str:
        raise RuntimeError


def test_a_value_that_cannot_be_shown_costs_only_itself(path: Path) -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    log = Logger(outputs=[str(path)])
    log.info("x", bad=[Unprintable()], nan=float("nan"), cycle=cycle, key=b"k", keys={b"a": 1}, n=1)
    (event,) = events(path)
    assert (event["level"], event["msg"], event["key"], event["n"]) == ("info", "x", "k", 1)
    assert event["bad"] == "<list that cannot be shown>"
    assert (event["nan"], event["cycle"], event["keys"]) == ("nan", "[[...]]", "{b'a': 1}")


_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary()
    | st.builds(Unwritable) | st.builds(ValueError, st.text()),
    lambda inner: st.lists(inner) | st.dictionaries(st.text() | st.binary() | st.none(), inner),
    max_leaves=8,
)  # fmt: skip


@given(st.text(), st.dictionaries(st.text(max_size=5), _values, max_size=5))
def test_every_message_and_value_is_one_line_that_parses(
    tmp_path_factory: pytest.TempPathFactory, msg: str, fields: dict[str, object]
) -> None:
    path = tmp_path_factory.mktemp("log") / "line"
    log = Logger(outputs=[str(path)])
    log.info(msg, **fields)
    log.close()
    content = path.read_bytes()
    assert content.count(b"\n") == 1
    assert content.endswith(b"\n")
    event = json.loads(content)
    assert event["level"] == "info"
    assert event["msg"] == msg.encode("utf-8", "backslashreplace").decode()


def test_surrogates_do_not_stop_a_line(path: Path) -> None:
    Logger(outputs=[str(path)]).info("file", path=os.fsdecode(b"\xff"))
    assert path.read_bytes().count(b"\n") == 1


def test_console_lines_have_tabs_and_the_fields_as_json(path: Path) -> None:
    log = Logger(line_format="console", outputs=[str(path)])
    log.info("two\nlines", took="1.2ms")
    log.info("bare")
    first, second = path.read_text().splitlines()
    _, level, caller, msg, fields = first.split("\t")
    assert (level, caller.split(":")[0], msg) == ("info", "log/test_logger.py", "two\\nlines")
    assert json.loads(fields) == {"took": "1.2ms"}
    assert second.endswith("\tbare")


# Levels


@pytest.mark.parametrize("level", LOG_LEVELS)
def test_what_is_below_the_level_is_not_written(path: Path, level: str) -> None:
    log = Logger(level=level, outputs=[str(path)])
    methods: dict[str, Callable[[str], None]] = {
        "debug": log.debug, "info": log.info, "warn": log.warn, "error": log.error,
        "fatal": log.fatal,
    }  # fmt: skip
    for method in methods.values():
        method("x")
    wanted = [name for name in methods if LOG_LEVELS[name] >= LOG_LEVELS[level]]
    assert [event["level"] for event in events(path)] == wanted
    assert [name for name in methods if log.enabled(name)] == wanted


def test_the_silent_logger_writes_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    NULL_LOGGER.fatal("x")
    assert not NULL_LOGGER.enabled("fatal")
    assert capfd.readouterr() == ("", "")


def test_a_logger_loads_nothing_else_of_rusd() -> None:
    """In particular, it must not import the configuration package."""
    program = (
        "import sys; from rusd.runtime.log import Logger; Logger().info('x')\n"
        "print(*sorted(name for name in sys.modules if name.startswith('rusd')))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout.split() == [
        "rusd",
        "rusd.runtime",
        "rusd.runtime.log",
        "rusd.runtime.log.logger",
        "rusd.runtime.log.sinks",
    ]
