"""Makes the header of each response: the ids of cluster and member, the revision and the term."""

from rusd.mvcc.encoding import varint


class Headers:
    def __init__(self, cluster_id: int, member_id: int, term: int = 0) -> None:
        self._ids = b"\x08" + varint(cluster_id) + b"\x10" + varint(member_id) + b"\x18"
        self._by_size: list[tuple[bytes, bytes]] = []
        self.set_term(term)

    def set_term(self, term: int) -> None:
        """The Raft term of the headers from now on."""
        suffix = b"\x20" + varint(term) if term else b""
        # Head and tail of the header field by the length of the revision's varint.
        self._by_size = [
            (b"\x0a" + varint(len(self._ids) + size + len(suffix)) + self._ids, suffix)
            for size in range(11)
        ]

    def at(self, revision: int, body: bytes = b"") -> bytes:
        """Field 1 of a response: its header with a revision. `body` has the other fields."""
        packed = varint(revision)
        head, tail = self._by_size[len(packed)]
        return b"%b%b%b%b" % (head, packed, tail, body)
