"""Parsing and effects of `--feature-gates`."""

import pytest

from rusd.config import ConfigError, load
from rusd.config.feature_gates import (
    COMPACT_HASH_CHECK,
    INITIAL_CORRUPT_CHECK,
    SET_MEMBER_LOCAL_ADDR,
    parse_feature_gates,
)
from tests.unit.config.loading import config

BOTH = {COMPACT_HASH_CHECK, INITIAL_CORRUPT_CHECK}


@pytest.mark.parametrize(
    ("text", "on"),
    [
        ("", set()),
        ("InitialCorruptCheck=true", {INITIAL_CORRUPT_CHECK}),
        ("InitialCorruptCheck=T, CompactHashCheck=1", BOTH),
        ("InitialCorruptCheck=true,InitialCorruptCheck=false", set()),
        ("AllAlpha=true", {*BOTH, SET_MEMBER_LOCAL_ADDR}),
        ("CompactHashCheck=false,AllAlpha=true", {INITIAL_CORRUPT_CHECK, SET_MEMBER_LOCAL_ADDR}),
        ("LeaseCheckpoint=true,AllBeta=false", {"LeaseCheckpoint"}),
    ],
)
def test_the_gates_that_are_on(text: str, on: set[str]) -> None:
    assert parse_feature_gates(text) == on


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("Nonsense=true", "unrecognized feature gate: Nonsense"),
        ("InitialCorruptCheck", "missing bool value for feature gate InitialCorruptCheck"),
        ("InitialCorruptCheck=maybe", "invalid value of InitialCorruptCheck: maybe"),
    ],
)
def test_what_is_none_stops_the_start(text: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        load([f"--feature-gates={text}"], {})


def test_a_gate_that_does_nothing_here_is_said_so() -> None:
    config = load(["--feature-gates=LeaseCheckpoint=true,InitialCorruptCheck=true"], {})
    assert config.notices == ("the feature gate LeaseCheckpoint has no effect in rusd",)


def test_members_are_dialed_from_the_first_advertised_address_that_others_can_reach() -> None:
    urls = "http://0.0.0.0:1,http://127.0.0.1:1,http://192.0.2.7:1,http://192.0.2.8:1,http://a:1"
    flags = f"--initial-advertise-peer-urls={urls}", "--feature-gates=SetMemberLocalAddr=true"
    assert config(*flags).peer_source_address == "192.0.2.7"
    assert config(flags[0]).peer_source_address == config(flags[1]).peer_source_address == ""
