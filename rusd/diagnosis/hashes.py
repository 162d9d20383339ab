"""Decides which members are corrupt if their hashes differ."""

from collections import Counter
from collections.abc import Collection, Hashable, Mapping
from typing import Final

from rusd.raft.quorum import is_majority

UNKNOWN_MEMBER_ID: Final = 0
"""The member ID in a CORRUPT alarm when no quorum agrees on a hash, as in etcd."""


def find_corrupt_members(
    hashes: Mapping[int, Hashable], member_count: int, read_replicas: Collection[int] = ()
) -> list[int]:
    """Returns the IDs of the members whose hash differs from that of a quorum.

    `hashes` is keyed by member ID, and `member_count` is the size of the cluster. The result is
    `[UNKNOWN_MEMBER_ID]` if the hashes differ and no quorum agrees.

    The members in `read_replicas` are checked, but do not count toward the quorum: they may be down
    for long, and may all have copied one corrupt leader. One hash alone is no quorum.
    """
    if len(set(hashes.values())) == 1:
        return []
    counts = Counter(value for member, value in hashes.items() if member not in read_replicas)
    most_common, count = max(counts.items(), key=lambda item: item[1], default=(0, 0))
    if count < 2 or not is_majority(count, of=member_count - len(read_replicas)):
        return [UNKNOWN_MEMBER_ID]
    return sorted(member for member, value in hashes.items() if value != most_common)
