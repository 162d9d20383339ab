"""Compares the encoded response headers with those that protobuf encodes."""

from random import Random

from rusd.node.response_header import ResponseHeaderEncoder
from rusd.pb.rpc_pb2 import RangeResponse, ResponseHeader


def test_header_equals_that_of_protobuf_for_all_varint_sizes_and_terms() -> None:
    random = Random(0)

    def draw(max_bits: int) -> int:
        """Returns a positive number of a random length, often the least or greatest such."""
        least = 1 << random.randrange(max_bits)
        return random.choice((least, 2 * least - 1, least + random.randrange(least)))

    body = RangeResponse(count=3).SerializeToString()
    for _ in range(300):
        terms = [random.choice((0, draw(64), draw(64))) for _ in range(4)]
        header = ResponseHeader(cluster_id=draw(64), member_id=draw(64), raft_term=terms[0])
        encoder = ResponseHeaderEncoder(header.cluster_id, header.member_id, header.raft_term)
        for next_term in terms[1:]:
            header.revision = draw(63)
            expected = RangeResponse(header=header).SerializeToString()
            assert encoder.encode(header.revision) == expected
            assert encoder.encode(header.revision, body) == expected + body
            encoder.set_term(next_term)
            header.raft_term = next_term


def test_header_without_a_revision_or_a_term_decodes_to_zeros() -> None:
    response = RangeResponse.FromString(ResponseHeaderEncoder(1, 2).encode(0))
    assert response.header == ResponseHeader(cluster_id=1, member_id=2)
