"""The proofs of passwords, and the member's key file."""

import bcrypt
import pytest

from rusd.membership.credentials import is_password_proof, prove_password, rejoin_claim, salt_of
from rusd.pb.membership_pb2 import RejoinRequest

_HASH = bcrypt.hashpw(b"right", bcrypt.gensalt(4))


@pytest.mark.medium
def test_password_proof_is_valid_only_for_its_password_and_claim() -> None:
    request = RejoinRequest(peer_urls=["http://a"])
    claim = rejoin_claim(request, b"challenge", b"key")
    proof = prove_password("right", salt_of(_HASH), claim, 4)
    assert is_password_proof(proof, _HASH, claim)
    assert not is_password_proof(prove_password("wrong", salt_of(_HASH), claim, 4), _HASH, claim)
    for other in (
        rejoin_claim(request, b"challenge", b"another key"),
        rejoin_claim(request, b"another challenge", b"key"),
        rejoin_claim(RejoinRequest(peer_urls=["http://b"]), b"challenge", b"key"),
    ):
        assert not is_password_proof(proof, _HASH, other)


@pytest.mark.parametrize(
    "salt",
    [b"", _HASH, bcrypt.gensalt(31), b"$2b$03$" + _HASH[7:29]],
    ids=["empty", "whole hash", "high cost", "low cost"],
)
def test_unacceptable_salt_gets_no_proof(salt: bytes) -> None:
    assert prove_password("right", salt, b"claim", 10) == b""
