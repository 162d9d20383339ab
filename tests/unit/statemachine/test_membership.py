"""Tests of the replicated membership. Errors have the same precedence as in etcd 3.5.30."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.pb.membership_pb2 import Resolution, Superseded
from rusd.pb.rpc_pb2 import Member
from rusd.raft.confchange import ConfChange, ConfChangeKind
from rusd.raft.message import ConfState
from rusd.statemachine.membership import (
    LastVoterError,
    MemberAction,
    MemberChange,
    MemberExistsError,
    MemberNotFoundError,
    Membership,
    MembershipError,
    NotLearnerError,
    PeerUrlsExistError,
    TooManyLearnersError,
    decode_conf_state,
    encode_conf_state,
)
from rusd.storage.engine import Engine
from tests.support.mvcc.keyspace_harness import fresh_directory


def member(id_: int, *, learner: bool = False, url: str = "") -> Member:
    return Member(
        ID=id_,
        name=f"m{id_}",
        peerURLs=[url or f"http://m{id_}:2380"],
        clientURLs=[f"http://m{id_}:2379"],
        isLearner=learner,
    )


def three_voters() -> Membership:
    members = {id_: member(id_) for id_ in (1, 2, 3)}
    return Membership(77, 2, members, {9}, ConfState(voters=(1, 2, 3)))


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (MemberChange(MemberAction.ADD, member(1, url="http://new:1")), MemberExistsError),
        (MemberChange(MemberAction.ADD, member(4, url="http://m1:2380")), PeerUrlsExistError),
        (MemberChange(MemberAction.ADD, member(9)), MemberNotFoundError),
        (MemberChange(MemberAction.ADD_LEARNER, member(9)), MemberNotFoundError),
        (MemberChange(MemberAction.ADD_LEARNER, member(4), 0), TooManyLearnersError),
        (MemberChange(MemberAction.PROMOTE, Member(ID=1)), NotLearnerError),
        (MemberChange(MemberAction.PROMOTE, Member(ID=4)), MemberNotFoundError),
        (MemberChange(MemberAction.UPDATE, member(4)), MemberNotFoundError),
        (MemberChange(MemberAction.UPDATE, member(1, url="http://m2:2380")), PeerUrlsExistError),
        (MemberChange(MemberAction.REMOVE, Member(ID=4)), MemberNotFoundError),
        (MemberChange(MemberAction.REMOVE, Member(ID=9)), MemberNotFoundError),
    ],
)
def test_rejected_member_change_has_no_effect(
    change: MemberChange, error: type[MembershipError]
) -> None:
    membership = three_voters()
    with pytest.raises(error):
        membership.check(change)
    with pytest.raises(error):
        membership.apply(change)
    assert membership == three_voters()


def test_only_last_voter_cannot_be_removed() -> None:
    membership = Membership(77, 1, {1: member(1), 2: member(2)})
    membership.apply(MemberChange(MemberAction.ADD_LEARNER, member(3)))
    membership.apply(MemberChange(MemberAction.REMOVE, Member(ID=1)))
    assert membership.is_removed
    with pytest.raises(LastVoterError):
        membership.apply(MemberChange(MemberAction.REMOVE, Member(ID=2)))
    membership.apply(MemberChange(MemberAction.PROMOTE, Member(ID=3)))
    membership.apply(MemberChange(MemberAction.REMOVE, Member(ID=2)))
    assert membership.members == {3: member(3)}


@pytest.mark.parametrize(
    ("action", "kind"),
    [
        (MemberAction.ADD, ConfChangeKind.ADD_VOTER),
        (MemberAction.ADD_LEARNER, ConfChangeKind.ADD_LEARNER),
        (MemberAction.PROMOTE, ConfChangeKind.ADD_VOTER),
        (MemberAction.REMOVE, ConfChangeKind.REMOVE),
        (MemberAction.UPDATE, None),
    ],
)
def test_member_action_maps_to_raft_conf_change(
    action: MemberAction, kind: ConfChangeKind | None
) -> None:
    change = MemberChange(action, member(4))
    proposed = ConfChange.decode(change.to_conf_change(7, 99).encode())
    assert (proposed.kind, proposed.member) == (kind, 0 if kind is None else 4)
    assert MemberChange.from_conf_change(proposed) == (7, 99, change)
    assert MemberChange.from_conf_change(ConfChange()) is None


ids = st.lists(st.integers(1, 2**64 - 1), max_size=5).map(tuple)


@given(st.builds(ConfState, ids, ids))
def test_conf_state_round_trips(conf_state: ConfState) -> None:
    stored = encode_conf_state(conf_state)
    assert decode_conf_state(stored) == conf_state
    if any(conf_state):
        with pytest.raises(ValueError, match="is truncated"):
            decode_conf_state(stored[:-8])


@pytest.mark.parametrize("offset", [0, 5, 6, 7, 8])
def test_conf_state_with_a_reserved_byte_set_is_rejected(offset: int) -> None:
    stored = bytearray(encode_conf_state(ConfState((1, 2), (3,))))
    stored[offset] = 1
    with pytest.raises(ValueError, match="unsupported format"):
        decode_conf_state(bytes(stored))


actions = st.sampled_from(MemberAction)


changes = st.builds(
    MemberChange,
    actions,
    st.builds(
        member,
        st.integers(1, 6),
        learner=st.booleans(),
        url=st.sampled_from(["", "http://m1:2380", "http://x:2380"]),
    ),
    st.integers(0, 2),
)


@given(st.lists(changes, max_size=20))
@pytest.mark.medium
def test_stored_rows_reproduce_membership_after_changes(script: list[MemberChange]) -> None:
    """This also holds for `reload` on another member, and for changes that were encoded and
    decoded.
    """
    with fresh_directory() as directory:
        engine = Engine(directory)
        state = engine.tables.state
        membership = three_voters()
        other = three_voters()
        rows = membership.rows()
        for change in script:
            decoded = MemberChange.decode(change.encode())
            assert decoded == change
            try:
                rows += membership.apply(change)
            except MembershipError as error:
                with pytest.raises(type(error)):
                    other.apply(decoded)
                continue
            other.apply(decoded)
            rows += membership.set_conf_state(
                ConfState(
                    tuple(sorted(each.ID for each in membership.voters)),
                    tuple(sorted(each.ID for each in membership.learners)),
                )
            )
        for name, row in rows:
            if row is None:
                state.delete(name)
            else:
                state.put(name, row)
        assert Membership.load(state) == membership
        other.set_conf_state(membership.conf_state)
        assert other == membership
        receiver = Membership(77, 3, {8: member(8)}, {1}, ConfState())
        receiver.reload(state)
        assert receiver.local_id == 3
        receiver.local_id = 2
        assert receiver == membership
        del state
        engine.close()
        vars(engine).clear()


def test_resolutions_accumulate_until_their_members_return() -> None:
    def superseded(id_: int, resolution: int) -> Superseded:
        return Superseded(peer_urls=member(id_).peerURLs, resolution=resolution)

    membership = three_voters()
    first = Resolution(id=7, superseded=[superseded(1, 7), superseded(3, 7)])
    second = Resolution(id=8, superseded=[superseded(3, 8)])
    membership.record_resolution(first)
    ((_, row),) = membership.record_resolution(second)
    merged = Resolution(id=8, superseded=[superseded(1, 7), superseded(3, 8)])
    assert Resolution.FromString(row or b"") == membership.resolution == merged
    assert membership.publish(member(9, url="http://m3:2380")) == [], "it was removed"
    _, (_, row) = membership.publish(member(3))
    assert membership.record_resolution(second) == [], "a retry"
    remaining = Resolution(id=8, superseded=[superseded(1, 7)])
    assert Resolution.FromString(row or b"") == membership.resolution == remaining
