"""The Overview service reports the status of all members."""

import rusd
from rusd.pb.overview_pb2 import MembersRequest, MembersResponse
from rusd.wire.service import UnaryMethod
from tests.unit.running import Recorder, call
from tests.unit.trio import Trio


async def members(trio: Trio, asked: int) -> MembersResponse:
    caller = Recorder()
    for method in trio[asked].services.methods:
        if method.path == "/rusd.Overview/Members" and isinstance(method, UnaryMethod):
            method.handle([call(caller, 1, MembersRequest())])
    answer = await caller.answer()
    assert isinstance(answer, bytes)
    return MembersResponse.FromString(answer)


async def test_a_member_says_how_all_are(trio: Trio) -> None:
    answer = await members(trio, 2)
    assert answer.header.member_id == trio[2].id
    assert [state.member.ID for state in answer.members] == [1, 2, 3]
    assert {state.status.leader for state in answer.members} == {1}
    assert {state.status.version for state in answer.members} == {rusd.ETCD_VERSION}
    assert {state.rusd_version for state in answer.members} == {rusd.__version__}


async def test_one_that_does_not_answer_is_named_with_the_reason(trio: Trio) -> None:
    trio.cut_off(3)
    answer = await members(trio, 1)
    assert [state.HasField("status") for state in answer.members] == [True, True, False]
    assert answer.members[2].error
