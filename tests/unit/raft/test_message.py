"""Tests of the values that the Raft core stores or sends, which must never change."""

from enum import IntEnum

import pytest

from rusd.raft.confchange import ConfChange, ConfChangeKind
from rusd.raft.history import Epoch, Position, Relation, decode_epoch
from rusd.raft.message import COMMIT_ONLY, EntryKind, HardState, MessageKind, Snapshot


@pytest.mark.parametrize(
    ("kinds", "first", "names"),
    [
        (EntryKind, 0, "NORMAL CONF_CHANGE EPOCH"),
        (ConfChangeKind, 0, "ADD_VOTER ADD_LEARNER REMOVE"),
        (Relation, 0, "UNKNOWN CONTAINS CONFLICTS"),
        (
            MessageKind,
            1,
            "APPEND APPEND_REPLY HEARTBEAT HEARTBEAT_REPLY PRE_VOTE PRE_VOTE_REPLY VOTE VOTE_REPLY "
            "SNAPSHOT PROPOSE READ_INDEX READ_INDEX_REPLY TRANSFER_LEADER TIMEOUT_NOW",
        ),
    ],
)
def test_raft_enum_values_are_stable(kinds: type[IntEnum], first: int, names: str) -> None:
    assert {each.value: each.name for each in kinds} == dict(enumerate(names.split(), first))


def test_raft_encodings_are_stable() -> None:
    change = ConfChange(ConfChangeKind.REMOVE, 0x0102, b"context")
    assert change.encode() == b"\0\0\1\2\0\0\0\0\0\0\1\2context"
    assert ConfChange(context=b"context").encode() == b"\0\0\0context"
    for epoch, data in ((Epoch(7, b"id"), b"\0id"), (Epoch(7, b"id", is_root=True), b"\1id")):
        assert (epoch.encode(), decode_epoch(7, data)) == (data, epoch)
    assert COMMIT_ONLY == b"commit"


def test_default_raft_state_is_that_of_an_empty_log() -> None:
    assert (HardState(), Snapshot(), Position()) == ((0, 0, 0), Snapshot(0, 0), Position(0))
