"""The fixture that the tests of the store share."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.mvcc.keyspace_harness import fresh_directory
from tests.support.mvcc.modelled_store import ModelledStore


@pytest.fixture
def store() -> Iterator[ModelledStore]:
    """An empty keyspace with its model. A tombstone block has two keys, and a step five."""
    with fresh_directory() as directory:
        opened = ModelledStore(directory)
        with closing(opened.harness):
            yield opened
