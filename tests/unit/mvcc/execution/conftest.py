"""Provides an empty keyspace."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rusd.mvcc.store.keyspace import Keyspace
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.mvcc.requests import LEASES


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[KeyspaceHarness]:
    with closing(KeyspaceHarness(tmp_path, LEASES, cache=1 << 30)) as opened:
        yield opened


@pytest.fixture
def keyspace(harness: KeyspaceHarness) -> Keyspace:
    return harness.keyspace
