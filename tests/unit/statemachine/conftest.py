"""A state machine for each test, on a database that they share."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from rusd.storage.engine import Engine
from tests.support.state_machine import StateMachine


@pytest.fixture(scope="package")
def shared_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with closing(Engine(tmp_path_factory.mktemp("statemachine"))) as engine:
        yield engine


@pytest.fixture
def machine(shared_engine: Engine) -> StateMachine:
    """An empty state machine."""
    return StateMachine(shared_engine.tables)
