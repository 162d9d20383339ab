"""Fixtures for the tests of rusd/peers."""

from functools import partial

import pytest

from rusd.peers import bootstrap_client
from rusd.peers.limits import PeerLimits
from tests.support.peers.harness import TIMEOUT_S


@pytest.fixture(autouse=True)
def _long_connect_timeout_for_non_members(monkeypatch: pytest.MonkeyPatch) -> None:
    """`call_as_non_member` dials each URL once, so a stalled machine would make the call fail."""
    monkeypatch.setattr(
        bootstrap_client, "PeerLimits", partial(PeerLimits, connect_timeout=TIMEOUT_S)
    )
