"""No client or peer can stall the event loop by flooding the server."""

import sys
from collections.abc import Callable
from itertools import chain
from pathlib import Path

import pytest

from rusd.auth.simple_tokens import TokenRecord, secret_digest
from tests.fuzz.calls import METHODS
from tests.fuzz.loop_latency import (
    Attacks,
    Steps,
    measured,
    slowness,
    to_members,
    to_methods,
    to_methods_at_length,
    to_pages,
)
from tests.timing import time_limit
from tests.unit.users import Users

_LONGEST = time_limit(0.020)
"""Limit in CPU seconds on an idle core. A follower misses no heartbeat in this time."""
_MANY = 200
"""Number of connections that send the same burst simultaneously."""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux per-thread CPU clocks")


def slow(attacks: Attacks, longest: Callable[[list[bytes]], float]) -> dict[str, list[float]]:
    """Returns the bursts that exceed the iteration time limit, with their measured times."""
    found = {}
    for name, sent in attacks:
        # Retry: the first attempt may import a module, and machine load may distort any.
        times: list[float] = []
        while not times or (len(times) < 4 and min(times) > _LONGEST):
            times.append(longest([*sent]) / slowness())
        if min(times) > _LONGEST:
            found[name] = times
    return found


def test_many_small_messages_at_once_leave_others_their_turn(tmp_path: Path) -> None:
    """The client is unauthenticated and reads nothing. New endpoints are covered automatically."""
    with measured(tmp_path / "member") as steps:
        attacks = chain(to_methods(METHODS.values()), to_pages(steps.pages))
        assert not slow(attacks, lambda sent: steps.longest(steps.clients, sent))


def test_one_long_message_leaves_others_their_turn(tmp_path: Path) -> None:
    """The message has as many elements as fit, and comes from an unauthenticated client."""
    with measured(tmp_path / "member") as steps:
        attacks = to_methods_at_length([*METHODS.values()])
        assert not slow(attacks, steps.longest_of_parts)


def test_many_connections_at_once_leave_others_their_turn(tmp_path: Path) -> None:
    """Each connection sends only a few calls, which wait for other members or open streams."""
    paths = (
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.Watch/Watch",
        "/etcdserverpb.Lease/LeaseKeepAlive",
        "/v3electionpb.Election/Observe",
    )
    with measured(tmp_path / "member") as steps:
        attacks = to_methods([METHODS[path] for path in paths], calls=10)
        small = ((name, sent) for name, sent in attacks if name.startswith("calls"))
        assert not slow(small, lambda sent: steps.longest(steps.clients, sent, _MANY))


def test_members_leave_others_their_turn(tmp_path: Path) -> None:
    """Without peer certificates, any process can claim to be a member."""
    with measured(tmp_path / "member") as steps:
        attacks = [*to_members(*_introduced(steps))]
        assert not slow(iter(attacks), lambda sent: steps.longest(steps.members, sent))
        few = [(name, sent[:100]) for name, sent in attacks if "STATUS" in name or "HTTP" in name]
        assert not slow(iter(few), lambda sent: steps.longest(steps.members, sent, _MANY))


def _introduced(steps: Steps) -> tuple[int, int, int]:
    """Adds a learner. Returns the cluster ID, the local member ID and the learner's ID."""
    member = steps.member
    added, _ = steps.do(member.membership_changer.add(["http://127.0.0.1:1"], is_learner=True))
    return member.membership.cluster_id, member.membership.local_id, added.ID


def test_calls_without_rights_leave_others_their_turn(tmp_path: Path) -> None:
    """Covers calls without a token, and with the token of a user who has no permissions."""
    with measured(tmp_path / "member") as steps:
        steps.do(Users(steps.member).set_up())  # type: ignore[arg-type]
        token = steps.do(_token(steps))
        streams = [method for method in METHODS.values() if method.streams_requests]
        attacks = chain(to_methods(streams), to_methods(streams, token))
        assert not slow(attacks, lambda sent: steps.longest(steps.clients, sent))


async def _token(steps: Steps) -> str:
    applied = steps.member.replica.applied_index
    steps.member.applier.auth_applier.tokens.add(
        TokenRecord("nobody", secret_digest("letters"), b""), applied
    )
    return f"letters.{applied}"
