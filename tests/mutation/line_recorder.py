"""A pytest plugin that tells coverage.py which test runs, and how long it took."""

import os
import time
from collections.abc import Generator
from pathlib import Path

import pytest
from coverage import Coverage

from tests.support.branch_coverage import CURRENT_TEST_VARIABLE


def costs_file(data_file: Path) -> Path:
    """Returns the file that has a line `SECONDS NODE_ID` for each test."""
    return data_file.with_name("costs")


def pytest_collection_modifyitems() -> None:
    # The fork server starts before the first test, and must inherit the variable.
    current = Path(os.environ["COVERAGE_FILE"]).with_name(f"current-{os.getpid()}")
    current.touch()
    os.environ[CURRENT_TEST_VARIABLE] = str(current)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    coverage = Coverage.current()
    assert coverage is not None, "run pytest with `coverage run`"
    coverage.switch_context(item.nodeid)
    data_file = Path(os.environ["COVERAGE_FILE"])
    Path(os.environ[CURRENT_TEST_VARIABLE]).write_text(item.nodeid)
    started_at = time.monotonic()
    result = yield
    with costs_file(data_file).open("a") as costs:
        costs.write(f"{time.monotonic() - started_at} {item.nodeid}\n")
    return result
