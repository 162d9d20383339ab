"""A call that waits before its service has exactly one outcome."""

import pytest

from rusd.api import errors
from rusd.api.parked_call import ParkedCall
from rusd.wire.service import UnaryCall
from tests.support.inprocess_member import ResponseRecorder, unary_call


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_parked_call_is_dispatched_once_unless_it_has_failed(is_cancelled: bool) -> None:
    dispatched: list[UnaryCall] = []
    call = unary_call(client := ResponseRecorder(), 1, b"")
    parked = ParkedCall(call, dispatched.append)
    if is_cancelled:
        parked.fail()
    parked.resume()
    parked.resume()
    parked.fail(errors.STOPPED)
    assert dispatched == ([] if is_cancelled else [call])
    assert client.responses == ({1: errors.CANCELED} if is_cancelled else {})
