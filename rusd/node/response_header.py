"""Encodes etcd's ResponseHeader: the cluster ID, member ID, revision and Raft term."""

from rusd.mvcc.store.encoding import varint


class ResponseHeaderEncoder:
    """Encodes a member's response headers, with its current Raft term."""

    def __init__(self, cluster_id: int, member_id: int, term: int = 0) -> None:
        self._encoded_ids = b"\x08" + varint(cluster_id) + b"\x10" + varint(member_id) + b"\x18"
        self.set_term(term)

    def set_term(self, term: int) -> None:
        """Sets the Raft term of all later headers."""
        self._encoded_term = b"\x20" + varint(term) if term else b""

    def encode(self, revision: int, body: bytes = b"") -> bytes:
        """Returns a serialized response: a header with `revision` as field 1, then `body`."""
        packed = varint(revision)
        size = varint(len(self._encoded_ids) + len(packed) + len(self._encoded_term))
        return b"\x0a%b%b%b%b%b" % (size, self._encoded_ids, packed, self._encoded_term, body)
