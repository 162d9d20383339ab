"""A standby remembers that its source has rejected its credentials."""

import asyncio
from unittest.mock import Mock

import pytest

from rusd.extensions.standby.errors import CredentialsRejectedError
from rusd.extensions.standby.monitor import RemoteMonitor
from rusd.extensions.standby.remote import Observation, RemoteCluster
from rusd.pb import standby_pb2 as pb


async def test_only_an_observation_that_began_after_a_rejection_clears_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    responses: list[asyncio.Future[Observation]] = [asyncio.Future() for _ in range(3)]
    monkeypatch.setattr(RemoteCluster, "observe", Mock(side_effect=responses))
    context = Mock(auth_version=(0, False))
    context.role.state = pb.State()
    context.keyspace.revision = 1
    source = Mock(Observation, revision=1, raft_index=1, is_standby=False, corrupt_alarms=())
    source.auth_version = None
    monitor = RemoteMonitor(context)
    slow = asyncio.create_task(monitor.observe())
    rejected = asyncio.create_task(monitor.observe())
    responses[1].set_exception(CredentialsRejectedError("permission denied"))
    with pytest.raises(CredentialsRejectedError):
        await rejected
    outdated = []
    for response, observation in ((responses[0], slow), (responses[2], monitor.observe())):
        response.set_result(source)
        await observation
        outdated.append(monitor.is_auth_outdated)
    assert outdated == [True, False]
