"""Recognizes a fence: the CORRUPT alarm that stops a cluster's writes for another to take over."""

from collections.abc import Container

from rusd.pb.rpc_pb2 import CORRUPT
from rusd.runtime.replicated_rules import FENCE_GENERATION_BITS, FENCE_PREFIX, FENCE_RANDOM_BITS


def is_fence(member: int) -> bool:
    """Returns whether a CORRUPT alarm with this member ID is a fence."""
    low_bits = FENCE_GENERATION_BITS + FENCE_RANDOM_BITS
    return member >> low_bits << low_bits == FENCE_PREFIX


def is_fence_alarm(kind: int, member: int, members: Container[int]) -> bool:
    """Returns whether an alarm is a fence. A real member's ID may look like one by chance."""
    return kind == CORRUPT and is_fence(member) and member not in members
