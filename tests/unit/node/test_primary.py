"""How a member without the standby extension serves its role."""

from unittest.mock import AsyncMock, Mock

from rusd.node.primary import LocalLeases, PrimaryAvailability
from rusd.node.read_barrier import ReadScope
from rusd.statemachine.entry import MEMBER_IDENTITY
from rusd.statemachine.lessor import Lessor
from rusd.wire.grpc import Code
from tests.support.node.scripted import ScriptedRole


def test_calls_are_rejected_only_on_a_standby() -> None:
    role = ScriptedRole()
    availability = PrimaryAvailability(role)
    assert availability.on_change is role.on_change
    assert availability.rejection("/etcdserverpb.KV/Range") is None
    role.is_standby = True
    status = availability.rejection("/etcdserverpb.KV/Range")
    assert status is not None
    assert status.code == Code.UNAVAILABLE


def test_stored_passwords_are_never_outdated() -> None:
    availability = PrimaryAvailability(ScriptedRole())
    assert (availability.are_passwords_outdated, availability.outdated_passwords_revision) == (
        False,
        0,
    )
    assert not availability.accepts_token(MEMBER_IDENTITY, b"/etcdserverpb.KV/Range")


async def test_leases_are_listed_after_the_read_barrier() -> None:
    lessor = Lessor(lambda: 0.0)
    barrier = AsyncMock()
    barrier.confirm.side_effect = lambda _: lessor.grant(7, 60, 1)
    assert await LocalLeases(lessor, Mock(), barrier).list_ids() == [7]
    barrier.confirm.assert_awaited_once_with(ReadScope.METADATA)
