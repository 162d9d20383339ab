"""Restores of users and roles, and the permissions that archive queries require."""

from typing import Any
from unittest.mock import patch

from rusd.api import errors
from rusd.backup.archive.query_client import QueryClient
from rusd.pb import insight_pb2 as pb
from rusd.pb.rpc_pb2 import (
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
)
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Status
from rusd.wire.service import UnaryMethod
from tests.unit.api.test_auth import Service
from tests.unit.backup.archive.harness import Archive
from tests.unit.running import Running, call, running
from tests.unit.users import RIGHTS, Calling, Users

BEFORE, AFTER = "then", "now"
"""The passwords of the user ann before and after the change."""
LEASE = 7


async def logs_in(member: Running, password: str) -> bool:
    return not isinstance(await Service(member).log_in("ann", password), Status)


async def changed(users: Users, archive: Archive) -> int:
    """Creates users, writes keys, then revokes a lease and changes the users.

    Returns the last revision before the revocation.
    """
    member, root = users.member, Calling(users.identity("root"))
    await users.ask("root", RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=LEASE, TTL=1000))
    await archive.caught_up(member)
    await member.ask(AuthUserAddRequest(name="ann", password=BEFORE), root)
    for key in (b"a", b"pq", b"z"):
        await users.ask("root", RequestKind.PUT, PutRequest(key=key, value=key, lease=LEASE))
    then = member.keyspace.revision
    await users.ask("root", RequestKind.LEASE_REVOKE, LeaseRevokeRequest(ID=LEASE))
    await archive.caught_up(member)
    root = Calling(users.identity("root"))
    await member.ask(AuthUserChangePasswordRequest(name="ann", password=AFTER), root)
    await users.delete("both")
    await users.revoke("reader", b"p", b"q")
    for _ in range(3):
        await users.ask("root", RequestKind.PUT, PutRequest(key=b"a", value=b"new"))
    await archive.caught_up(member)
    return then


async def test_a_restored_cluster_has_the_users_of_its_moment(archive: Archive) -> None:
    async with archive.member("data") as member:
        users = Users(member)
        await users.set_up()
        then = await changed(users, archive)
        await only_present_rights_count(users)
    for moment, password, names in (
        ([f"--at={then}"], BEFORE, {"ann", "root", *RIGHTS}),
        ([], AFTER, {"ann", "root", *RIGHTS} - {"both"}),
    ):
        async with running(archive.root / archive.restore(*moment)) as member:
            store = member.applier.authorizer.store
            assert store.enabled
            assert set(store.users()) == names
            assert (LEASE in member.lessor) is bool(moment)
            assert await logs_in(member, password)
            assert not await logs_in(member, AFTER if password == BEFORE else BEFORE)


async def only_present_rights_count(users: Users) -> None:
    """Asserts that archive queries use a user's current permissions, as reads of old revisions do.

    Neither the permissions at the queried time nor those at the start of the request apply.
    """
    methods = {each.path.split("/")[-1]: each for each in users.member.services.methods}

    async def seen(user: str | None, name: str, request: Any) -> bool:
        caller, method = Calling(users.identity(user)), methods[name]
        assert isinstance(method, UnaryMethod)
        method.handle([call(caller, 1, request)])
        answer = await caller.answer()
        refused = errors.USER_EMPTY if user is None else errors.PERMISSION_DENIED
        assert isinstance(answer, bytes) or answer == refused
        return isinstance(answer, bytes)

    for user in (None, *RIGHTS, "root"):
        for key, end, readers in (
            (b"a", b"", ("reader", "root")),
            (b"p", b"q", ("root",)),
            (b"a", b"b", ("root",)),
            (b"", b"\0", ("root",)),
            (b"\0", b"\0", ("root",)),
        ):
            request = pb.KeysAtRequest(key=key, range_end=end)
            assert await seen(user, "KeysAt", request) is (user in readers), (user, key, end)
        history = pb.ArchivedHistoryRequest(key=b"pq")
        assert await seen(user, "ArchivedHistory", history) is (user == "root")
    ask = QueryClient.query

    async def slow(client: QueryClient, kind: int, request: bytes, revision: int) -> bytes:
        await users.revoke("reader", b"a")
        return await ask(client, kind, request, revision)

    with patch.object(QueryClient, "query", slow):
        assert not await seen("reader", "KeysAt", pb.KeysAtRequest(key=b"a"))
