"""Tests of the encoding of a batch of requests in a log entry."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.auth.store import AuthIdentity
from rusd.statemachine.entry import (
    MEMBER_IDENTITY,
    EntryRequest,
    RequestKind,
    decode,
    decode_identity,
    encode,
    encode_identity,
    read_batch_header,
    writes_only_keys,
)

requests = st.lists(
    st.tuples(
        st.sampled_from(sorted(set(RequestKind) - {RequestKind.BATCH})), st.binary(max_size=300)
    ),
    max_size=9,
)


def encode_pairs(pairs: list[tuple[int, bytes]]) -> bytes:
    return encode([EntryRequest(kind, message) for kind, message in pairs], 7, 9)


@given(requests)
def test_batch_round_trips_in_order(batch: list[tuple[int, bytes]]) -> None:
    assert list(decode(encode_pairs(batch))) == batch


@given(requests.filter(bool), st.data())
def test_truncated_batch_is_rejected(batch: list[tuple[int, bytes]], data: st.DataObject) -> None:
    """Data that is cut between two requests is a valid, shorter batch."""
    whole = encode_pairs(batch)
    cut = data.draw(st.integers(0, len(whole) - 1))
    boundaries = {len(encode_pairs(batch[:count])) for count in range(len(batch))}
    if cut in {0, *boundaries}:
        assert len(list(decode(whole[:cut]))) < len(batch)
    else:
        with pytest.raises(ValueError, match="ends within a request"):
            list(decode(whole[:cut]))


def test_entry_that_lacks_its_last_byte_is_rejected() -> None:
    with pytest.raises(ValueError, match="ends within a request at byte 21"):
        list(decode(encode_pairs([(RequestKind.PUT, b"ab")])[:-1]))


def test_stored_entry_format_is_stable() -> None:
    assert [(kind.name, kind.value) for kind in RequestKind] == [
        ("BATCH", 0),
        ("PUT", 1),
        ("DELETE_RANGE", 2),
        ("TXN", 3),
        ("COMPACT", 4),
        ("LEASE_GRANT", 5),
        ("LEASE_REVOKE", 6),
        ("LEASE_CHECKPOINT", 7),
        ("ALARM", 8),
        ("MEMBER", 9),
        ("LEASE_EXPIRE", 10),
        ("AUTH_ENABLE", 11),
        ("AUTH_DISABLE", 12),
        ("AUTHENTICATE", 13),
        ("USER_ADD", 14),
        ("USER_DELETE", 15),
        ("USER_CHANGE_PASSWORD", 16),
        ("USER_GRANT_ROLE", 17),
        ("USER_REVOKE_ROLE", 18),
        ("ROLE_ADD", 19),
        ("ROLE_DELETE", 20),
        ("ROLE_GRANT_PERMISSION", 21),
        ("ROLE_REVOKE_PERMISSION", 22),
        ("IDENTITY", 23),
        ("LEVEL", 25),
        ("ARCHIVE", 26),
        ("STANDBY", 27),
        ("RESOLUTION", 28),
        ("QUOTA_SET", 29),
        ("QUOTA_DELETE", 30),
        ("QUOTA_COUNT", 31),
        ("AUTOMATIC_ALARM", 32),
        ("MEMBER_KEY", 33),
        ("SETTING", 34),
        ("LOG_OUT", 35),
    ]
    origin = b"\x01" + bytes(7)
    sequence = b"\x02" + bytes(7)
    assert encode([EntryRequest(RequestKind.PUT, b"ab")], 1, 2) == (
        b"\x00\x10\x00\x00\x00" + origin + sequence + b"\x01\x02\x00\x00\x00ab"
    )


def test_batch_header_has_origin_and_sequence() -> None:
    assert read_batch_header(encode([EntryRequest(RequestKind.PUT, b"ab")], 2**64 - 1, 2**63)) == (
        2**64 - 1,
        2**63,
    )
    assert read_batch_header(encode([], 1, 2)) == (1, 2)
    assert read_batch_header(b"") == (0, 0)
    assert read_batch_header(b"\x01\x02\x00\x00\x00ab" + bytes(30)) == (0, 0), (
        "an entry without a batch header"
    )


@given(
    st.builds(AuthIdentity, st.text(), st.integers(0, 2**63))
    | st.sampled_from([None, MEMBER_IDENTITY])
)
def test_identity_round_trips_and_user_never_decodes_as_member(
    identity: AuthIdentity | None,
) -> None:
    found = decode_identity(encode_identity(identity))
    assert found == identity
    assert (found is MEMBER_IDENTITY) == (identity is MEMBER_IDENTITY)


def test_stored_identity_format_is_stable() -> None:
    identities = [None, MEMBER_IDENTITY, AuthIdentity("app", 5)]
    assert list(map(encode_identity, identities)) == [b"\0", b"\1", b"\2\5\0\0\0\0\0\0\0app"]


def test_entry_writes_only_keys_unless_it_has_any_other_request() -> None:
    kinds = [
        kind.name
        for kind in RequestKind
        if writes_only_keys(encode_pairs([(RequestKind.PUT, b""), (kind, b"")]))
    ]
    assert kinds == ["BATCH", "PUT", "DELETE_RANGE", "TXN", "IDENTITY"]


def test_new_request_has_no_caller_and_no_estimated_work() -> None:
    request = EntryRequest(RequestKind.PUT, b"")
    assert (request.caller, request.tag, request.key_count, request.arrived_at) == (None, 0, 0, 0)
