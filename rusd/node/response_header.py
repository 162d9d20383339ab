"""Encodes etcd's ResponseHeader: the cluster ID, member ID, revision and Raft term."""

from rusd.mvcc.store.encoding import varint


class ResponseHeaderCache:
    """Encodes response headers from cached bytes, so that only the revision is encoded per
    response.
    """

    def __init__(self, cluster_id: int, member_id: int, term: int = 0) -> None:
        self._encoded_ids = b"\x08" + varint(cluster_id) + b"\x10" + varint(member_id) + b"\x18"
        self._affixes_by_size: list[tuple[bytes, bytes]] = []
        self.set_term(term)

    def set_term(self, term: int) -> None:
        """Sets the Raft term of all later headers."""
        suffix = b"\x20" + varint(term) if term else b""
        # The bytes before and after the revision, indexed by the length of its varint.
        self._affixes_by_size = [
            (
                b"\x0a" + varint(len(self._encoded_ids) + size + len(suffix)) + self._encoded_ids,
                suffix,
            )
            for size in range(11)
        ]

    def encode(self, revision: int, body: bytes = b"") -> bytes:
        """Returns a serialized response: a header with `revision` as field 1, followed by
        `body`.
        """
        packed = varint(revision)
        head, tail = self._affixes_by_size[len(packed)]
        return b"%b%b%b%b" % (head, packed, tail, body)
