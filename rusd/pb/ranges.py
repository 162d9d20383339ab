"""Key ranges as requests encode them: from `key` up to, but excluding, `range_end`."""

from typing import NamedTuple


class KeyRange(NamedTuple):
    """The keys in [start, end). Authorize a request and execute it with the same KeyRange, so that
    the two cannot interpret the request differently.
    """

    start: bytes
    end: bytes | None
    """None if the range has no upper bound."""

    @property
    def range_end(self) -> bytes:
        """The end as requests and permissions encode it."""
        return b"\0" if self.end is None else self.end


def key_range(key: bytes, range_end: bytes = b"") -> KeyRange:
    r"""Returns the keys that `key` and `range_end` select in etcd's RangeRequest. An empty key
    stands for the smallest key, `\0`.
    """
    start = key or b"\0"
    if not range_end:
        return KeyRange(start, start + b"\0")
    return KeyRange(start, None if range_end == b"\0" else range_end)


def prefix_range(prefix: bytes) -> KeyRange:
    """Returns the keys that begin with `prefix`."""
    return key_range(prefix, prefix_end(prefix))


def prefix_end(prefix: bytes) -> bytes:
    r"""Returns the `range_end` that selects all keys with `prefix`. `\0` means no upper bound."""
    head = prefix.rstrip(b"\xff")
    return head[:-1] + bytes([head[-1] + 1]) if head else b"\x00"
