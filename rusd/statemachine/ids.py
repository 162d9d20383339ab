"""Ids of members and clusters, computed as etcd computes them."""

import hashlib
from collections.abc import Iterable
from enum import StrEnum


class Origin(StrEnum):
    """How a learner has come that nobody has to promote. Its id tells, so that all members know it,
    also those of older releases: see `generated_id`.
    """

    REPLACES = "replaces"
    """It takes the place of a voter that has lost its data."""
    JOINS = "joins"
    """It was started with --join."""


def member_id(peer_urls: Iterable[str], cluster_token: str, added_at: int | None = None) -> int:
    """Id of a member: a hash of its peer URLs and the cluster's token. For a member added to a
    running cluster, the hash includes the time of adding, in seconds since the epoch.
    """
    text = "".join(sorted(peer_urls)) + cluster_token
    if added_at is not None:
        text += str(added_at)
    return int.from_bytes(hashlib.sha1(text.encode()).digest()[:8], "big")


def generated_id(peer_urls: Iterable[str], origin: Origin, random_bits: int) -> int:
    """Returns the ID of a learner of that origin: 32 random bits, and 32 bits that prove it.

    The ID must not follow from the URLs. Two histories would give it to different members, and an
    empty learner of one could then vote as a member of the other.
    """
    return random_bits << 32 | member_id(peer_urls, origin, random_bits) >> 32


def origin_of(id_: int, peer_urls: Iterable[str]) -> Origin | None:
    """Returns the origin of a learner; None if an operator has added it."""
    urls = tuple(peer_urls)
    for origin in Origin:
        if id_ == generated_id(urls, origin, id_ >> 32):
            return origin
    return None


def cluster_id(member_ids: Iterable[int]) -> int:
    """Id of a cluster: a hash of the ids of its first members."""
    packed = b"".join(member.to_bytes(8, "big") for member in sorted(member_ids))
    return int.from_bytes(hashlib.sha1(packed).digest()[:8], "big")
