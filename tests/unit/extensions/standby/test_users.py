"""Logins on a standby share their observations of the source."""

import asyncio
from unittest.mock import Mock

from rusd.extensions.standby.users import UserPoller
from tests.support.inprocess_member import until


async def test_logins_share_only_a_complete_observation_that_began_after_they_arrived() -> None:
    responses: list[asyncio.Future[None]] = [asyncio.Future() for _ in range(3)]
    observe = Mock(side_effect=responses)
    poller = UserPoller(Mock(), Mock(observe=observe))
    first, abandoned, *later = (asyncio.create_task(poller.poll()) for _ in range(10))
    await until(lambda: observe.call_count, "the first login observes the source")
    responses[0].set_result(None)
    await first
    await until(lambda: observe.call_count == 2, "the next login observes it again")
    abandoned.cancel()
    await until(lambda: observe.call_count == 3, "another login takes over")
    assert not any(login.done() for login in later)
    responses[2].set_result(None)
    await asyncio.gather(*later)
    assert observe.call_count == 3
