"""Calls every registered RPC on members that are cut off from the writes of others.

Each call must fail because of the cut, unless it is listed here. So a new RPC fails this test until
it waits on the read barrier or is listed.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from rusd.api import errors
from rusd.extensions.standby.errors import AUTH_READ_ONLY, READ_ONLY
from rusd.node.errors import ReadTimeoutError, StoppedError
from rusd.node.proposer import ProposalLimits
from rusd.node.read_barrier import ReadBarrier, ReadScope
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.insight_pb2 import DiffRequest, HistoryRequest
from rusd.runtime.replicated_rules import FENCE_PREFIX
from rusd.statemachine.alarms import FencedError
from rusd.wire.grpc import Status
from rusd.wire.service import RequestHeaders
from tests.support.inprocess_cluster import inprocess_cluster
from tests.support.inprocess_member import (
    WAIT_TIMEOUT_S,
    ResponseRecorder,
    RunningMember,
    in_process_server,
    running,
)
from tests.support.members import rusd_command
from tests.support.methods import METHODS
from tests.support.node.reading_follower import reading_follower
from tests.support.node.scripted import ScriptedRole
from tests.support.node.virtual_time import in_virtual_time
from tests.support.standby.harness import Lab, enable_auth, grant, put
from tests.support.users import AuthUsers, IdentifiedClient

SERIALIZABLE: Final = {
    "Watch/Watch",
    "Insight/Usage",
    "Insight/Search",
    "Insight/RevisionAt",
    "Insight/KeysAt",
    "Insight/ArchivedHistory",
}
"""The methods that return a consistent state, which may be an old one."""
DIAGNOSTIC: Final = {
    "Maintenance/Status",
    "Maintenance/Hash",
    "Maintenance/HashKV",
    "Insight/Top",
    "Overview/Members",
    "Overview/Diagnostics",
    "Standby/Status",
    "Health/Check",
    "Health/Watch",
}
"""The methods that describe this member, and are needed most when it is cut off."""
WITHOUT_DATA: Final = {"Insight/Yaml", "Maintenance/Defragment", "Overview/Finalize"}
"""The methods that succeed, but return no stored data."""
OWN_CLUSTER: Final = {
    "Cluster/MemberList",
    "Maintenance/Alarm",
    "Auth/AuthStatus",
    "Auth/Authenticate",
    "Login/LogOut",
    "Standby/Abort",
    "Config/Set",
    "Config/Unset",
    "Config/Show",
    "Quota/Set",
    "Quota/Delete",
    "Quota/List",
}
"""The methods about the standby cluster itself, which need its quorum but not its source."""
COMMANDS: Final = {
    *(f"Cluster/Member{verb}" for verb in ("Add", "Remove", "Update", "Promote")),
    *(f"Standby/{verb}" for verb in ("Promote", "Follow")),
    "Overview/AddReadReplica",
    "Maintenance/MoveLeader",
    "Maintenance/Downgrade",
}
"""The operator's commands. They must fail, but may do so because of their empty arguments."""
_CUT_OFF_MESSAGES: Final = (
    errors.TIMEOUT.message,
    "has no quorum",
    "could not confirm that it has all acknowledged writes",
    READ_ONLY.message,
    AUTH_READ_ONLY.message,
)

KEY = b"key"
LEASE = 7
_LEADER_KEY: Final = {"name": KEY, "key": KEY, "rev": 2, "lease": LEASE}

REQUESTS: Final[dict[str, dict[str, Any]]] = {
    "KV/Txn": {"success": [{"request_range": {"key": KEY}}]},
    "Watch/Watch": {"create_request": {"key": KEY}},
    "Cluster/MemberList": {"linearizable": True},
    "Lock/Lock": {"name": KEY, "lease": LEASE},
    "Election/Campaign": {"name": KEY, "lease": LEASE},
    "Election/Proclaim": {"leader": _LEADER_KEY},
    "Election/Resign": {"leader": _LEADER_KEY},
    "Election/Leader": {"name": KEY},
    "Election/Observe": {"name": KEY},
    "Config/Set": {"name": "max-txn-ops", "value": "100"},
    "Config/Unset": {"name": "max-txn-ops"},
    "Auth/UserGet": {"name": "user"},
    "Lease/LeaseKeepAlive": {"ID": LEASE},
    "Lease/LeaseTimeToLive": {"ID": LEASE},
}
"""Request fields, by method. A field `key` is always set."""


class FirstResponse:
    """Receives the first message or the error of a call."""

    congested = False

    def __init__(self) -> None:
        self.outcome: asyncio.Future[bytes | Status | None] = asyncio.Future()

    def message(self, outcome: bytes | Status | None, /) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)

    finished = message


async def call(member: RunningMember, path: str, **fields: Any) -> bytes | Status | None:
    """Calls a method through admission control, and returns its first response or its error."""
    method = METHODS[path]
    channel = member.services.local_channel
    first = FirstResponse()
    if "key" in method.request_descriptor.fields_by_name:
        fields["key"] = KEY
    head = RequestHeaders(path.encode(), {})
    request = method.request(**fields).SerializeToString()
    with ExitStack() as stack:
        if method.streams_responses:
            stream = channel.stream(head, first)
            stack.callback(stream.cancel)
            stream.message(request)
            if not method.streams_requests:
                stream.half_close()
        else:
            channel.call(head, request, first.message)
        return await asyncio.wait_for(first.outcome, 2 * WAIT_TIMEOUT_S)


async def served_methods(member: RunningMember) -> set[str]:
    """Calls all registered methods. Returns those that did not fail because of the cut."""
    paths = {each.path.rpartition(".")[2]: each.path for each in member.services.methods}
    assert set(paths.values()) == METHODS.keys()
    calls = [call(member, path, **REQUESTS.get(name, {})) for name, path in paths.items()]
    outcomes = zip(paths, await asyncio.gather(*calls), strict=True)
    return {name for name, outcome in outcomes if not is_rejected(name, outcome)}


def is_rejected(name: str, outcome: bytes | Status | None) -> bool:
    # Another error, such as "not found", may come from stale data, or hide a missing barrier.
    return isinstance(outcome, Status) and (
        name in COMMANDS or any(text in outcome.message for text in _CUT_OFF_MESSAGES)
    )


@asynccontextmanager
async def cut_off_standby(directory: Path, has_auth: bool = False) -> AsyncIterator[RunningMember]:
    """Runs a single-member standby, and kills its source after the first copy."""
    with ExitStack() as stack:
        lab = Lab(directory, stack)
        source = lab.member(rusd_command()).start()
        put(source, KEY.decode(), lease=grant(source, lease=LEASE))
        flags = [f"--standby-of={source.client_url}"]
        if has_auth:
            enable_auth(source)
            flags += lab.root_credentials()
        async with running(directory / "standby", *flags) as member:
            await asyncio.wait_for(member.conditions.wait_until_ready(), WAIT_TIMEOUT_S)
            source.kill()
            # Shortens the wait for the source, but not that for ReadIndex.
            member.proposer.limits = ProposalLimits(request_timeout_s=0.5)
            yield member


@pytest.mark.slow
async def test_cut_off_leader_and_follower_serve_only_listed_methods(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, ProposalLimits()) as cluster:
        await cluster[1].write(KEY)
        await cluster[1].grant(LEASE, 600)
        await cluster.wait_until_synced()
        for id_ in (1, 2):
            in_process_server(cluster[id_].services, cluster[id_].log)
            cluster.isolate(id_)
        on_leader, on_follower = await asyncio.gather(
            *map(served_methods, (cluster[1], cluster[2]))
        )
        assert cluster[1].is_ready_leader, "no Raft time has passed, so it has not noticed the cut"
        await cluster.reset()
    assert on_leader == on_follower == SERIALIZABLE | DIAGNOSTIC | WITHOUT_DATA


@pytest.mark.slow
async def test_cut_off_standby_serves_only_listed_methods(tmp_path: Path) -> None:
    async with cut_off_standby(tmp_path) as standby:
        in_process_server(standby.services, standby.log)
        served = await served_methods(standby)
        assert served == SERIALIZABLE | DIAGNOSTIC | WITHOUT_DATA | OWN_CLUSTER
        assert (await standby.request(HistoryRequest(key=KEY, serializable=True))).revisions


@pytest.mark.slow
async def test_cut_off_standby_shows_only_the_callers_own_permissions(tmp_path: Path) -> None:
    async with cut_off_standby(tmp_path, has_auth=True) as standby:

        async def request_as(user: str, request: object) -> Any:
            caller: Any = ResponseRecorder()
            caller.identity = standby.storage.authorizer.store.identity(user)
            return await standby.request(request, caller)

        for request in (rpc.AuthUserGetRequest(name="app"), rpc.AuthRoleGetRequest(role="app")):
            assert not isinstance(await request_as("app", request), Status)
            assert await request_as("root", request) == errors.TIMEOUT


async def test_fenced_primary_serves_leases_and_users_but_no_keys(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request(rpc.LeaseGrantRequest(ID=LEASE, TTL=600))
        fence = rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT", memberID=FENCE_PREFIX | 1)
        await member.request(fence)
        member.proposer.limits = ProposalLimits(request_timeout_s=0.05)
        assert await member.request(rpc.RangeRequest(key=KEY)) == errors.CORRUPT
        assert await member.request(HistoryRequest(key=KEY)) == errors.CORRUPT
        assert (await member.request(rpc.LeaseLeasesRequest())).leases[0].ID == LEASE
        lease = await member.request(rpc.LeaseTimeToLiveRequest(ID=LEASE, keys=True))
        assert lease.grantedTTL == 600
        assert (await member.request(rpc.AuthUserListRequest())).users == []


@pytest.mark.medium
@pytest.mark.parametrize(
    "read", [HistoryRequest(key=KEY), DiffRequest(prefix=KEY)], ids=["history", "diff"]
)
async def test_lagging_member_checks_permissions_after_the_barrier(
    tmp_path: Path, read: Any
) -> None:
    async with inprocess_cluster(tmp_path, ProposalLimits()) as cluster:
        cluster[2].stall_apply()
        await AuthUsers(cluster[1]).set_up()
        response = asyncio.ensure_future(cluster[2].request(read, IdentifiedClient(None)))
        asyncio.get_running_loop().call_soon(cluster[2].resume_apply)
        assert await response == errors.USER_EMPTY


@pytest.mark.parametrize(
    ("role", "foreign"),
    [
        (ScriptedRole(), set()),
        (ScriptedRole(is_writable=False), {ReadScope.KEYS}),
        (ScriptedRole(is_writable=False, is_standby=True), {ReadScope.KEYS, ReadScope.METADATA}),
    ],
)
@in_virtual_time
async def test_confirmed_read_of_another_clusters_data_needs_the_primary(
    tmp_path: Path, role: ScriptedRole, foreign: set[ReadScope]
) -> None:
    with reading_follower(tmp_path) as follower:
        barrier = ReadBarrier(follower.replica, follower.batcher, role)

        async def outcomes(finish: Callable[[], None]) -> list[type[Exception] | None]:
            follower.outcomes.clear()
            for scope in ReadScope:
                barrier.wait(scope, follower.read(scope.name))
            await asyncio.sleep(0.1)
            assert not follower.outcomes
            finish()
            await asyncio.sleep(0.1)
            return [error for _, error in follower.outcomes]

        assert await outcomes(follower.batcher.fail_all) == [StoppedError] * len(ReadScope)
        expected = [FencedError if scope in foreign else None for scope in ReadScope]
        assert await outcomes(follower.confirm) == expected
        barrier.register_primary(lambda done: done(KeyError()))
        assert await outcomes(follower.confirm) == [KeyError if x else None for x in expected]


@pytest.mark.parametrize(
    ("is_only_voter", "is_writable", "commit", "at_once", "when_confirmed"),
    [
        (True, True, 1, ["KEYS", "METADATA"], ["CLUSTER", "LIVENESS"]),
        (True, True, 2, [], ["LIVENESS"]),
        (True, False, 1, [], ["KEYS", "METADATA", "CLUSTER", "LIVENESS"]),
        (False, True, 1, [], ["KEYS", "METADATA", "CLUSTER", "LIVENESS"]),
    ],
)
@in_virtual_time
async def test_only_an_up_to_date_sole_voter_of_the_primary_skips_read_index(
    tmp_path: Path,
    is_only_voter: bool,
    is_writable: bool,
    commit: int,
    at_once: list[str],
    when_confirmed: list[str],
) -> None:
    with reading_follower(tmp_path) as follower:
        follower.is_stalled = True
        follower.heartbeat(commit)
        follower.replica.is_only_voter = is_only_voter
        barrier = ReadBarrier(follower.replica, follower.batcher, ScriptedRole(is_writable))
        for scope in ReadScope:
            barrier.wait(scope, follower.read(scope.name))
        assert follower.outcomes == [(name, None) for name in at_once]
        await asyncio.sleep(0.1)
        follower.confirm(commit)
        await asyncio.sleep(0.1)
        assert [name for name, _ in follower.outcomes] == at_once + when_confirmed
        with pytest.raises(ReadTimeoutError):
            await barrier.confirm(ReadScope.CLUSTER)
