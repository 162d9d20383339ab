"""Restores of users and roles, and the permissions that archive queries require."""

from typing import Any
from unittest.mock import patch

import pytest

from rusd.api import errors
from rusd.extensions.archive.query_client import QueryClient
from rusd.extensions.archive.writer import SegmentCut, SegmentWriter
from rusd.pb import insight_pb2 as pb
from rusd.pb.rpc_pb2 import (
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
)
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.revision_authors import author_of
from rusd.wire.grpc import Code, Status
from rusd.wire.service import UnaryMethod
from tests.support.archive.harness import ArchiveHarness
from tests.support.inprocess_member import RunningMember, running, unary_call, until
from tests.support.users import USER_PERMISSIONS, AuthUsers, IdentifiedClient
from tests.unit.api.test_auth import AuthHarness

# The passwords of the user ann before and after the change.
OLD_PASSWORD = "then"
NEW_PASSWORD = "now"

LEASE_ID = 7


async def can_log_in(member: RunningMember, password: str) -> bool:
    return not isinstance(await AuthHarness(member).log_in("ann", password), Status)


async def change_users(users: AuthUsers, archive: ArchiveHarness) -> int:
    """Creates users, writes keys, then revokes a lease and changes the users.

    Returns the last revision before the revocation.
    """
    member = users.member
    root = IdentifiedClient(users.identity("root"))
    await users.request("root", RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=LEASE_ID, TTL=1000))
    await archive.wait_caught_up(member)
    await member.request(AuthUserAddRequest(name="ann", password=OLD_PASSWORD), root)
    for key in (b"a", b"pq", b"z"):
        await users.request("root", RequestKind.PUT, PutRequest(key=key, value=key, lease=LEASE_ID))
    revision_before = member.keyspace.revision
    await users.request("root", RequestKind.LEASE_REVOKE, LeaseRevokeRequest(ID=LEASE_ID))
    await archive.wait_caught_up(member)
    root = IdentifiedClient(users.identity("root"))
    await member.request(AuthUserChangePasswordRequest(name="ann", password=NEW_PASSWORD), root)
    await users.delete("both")
    await users.revoke("reader", b"p", b"q")
    for _ in range(3):
        await users.request("root", RequestKind.PUT, PutRequest(key=b"a", value=b"new"))
    await archive.wait_caught_up(member)
    return revision_before


async def test_restored_cluster_has_the_users_of_the_recovery_target(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data") as member:
        users = AuthUsers(member)
        await users.set_up()
        revision_before = await change_users(users, archive)
        await assert_queries_use_current_permissions(users)
    for target_flags, password, names in (
        ([f"--at={revision_before}"], OLD_PASSWORD, {"ann", "root", *USER_PERMISSIONS}),
        ([], NEW_PASSWORD, {"ann", "root", *USER_PERMISSIONS} - {"both"}),
    ):
        async with running(archive.root / archive.restore(*target_flags)) as member:
            store = member.applier.authorizer.store
            assert store.enabled
            assert set(store.users()) == names
            assert (LEASE_ID in member.lessor) is bool(target_flags)
            assert await can_log_in(member, password)
            assert not await can_log_in(
                member, NEW_PASSWORD if password == OLD_PASSWORD else OLD_PASSWORD
            )


async def test_author_survives_the_base_backup_of_an_idle_cluster(archive: ArchiveHarness) -> None:
    """The base backup's segment then has no change, but it names the current author."""
    put = PutRequest(key=b"a")
    async with archive.run_member("data") as member:
        users = AuthUsers(member)
        await users.set_up()
        await users.request("writer", RequestKind.PUT, put)
        await archive.wait_caught_up(member)
        await archive.advance(member, member.archiver.settings.base_interval + 10)
        await users.request("writer", RequestKind.PUT, put)
        await archive.wait_caught_up(member)
        revision = member.keyspace.revision
    async with running(archive.root / archive.restore()) as member:
        assert author_of(member.keyspace.backend.state, revision) == "writer"


async def test_restore_has_no_author_from_after_the_recovery_target(
    archive: ArchiveHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One segment has the target, the next author's first write, and its repeated row."""
    put = PutRequest(key=b"a")
    cut = SegmentWriter.cut
    async with archive.run_member("data") as member:
        users = AuthUsers(member)
        await users.set_up()
        await archive.wait_caught_up(member)
        target = member.keyspace.revision + 1

        async def cut_after_writes(writer: SegmentWriter, **_: bool) -> SegmentCut:
            monkeypatch.setattr(SegmentWriter, "cut", cut)
            for user in "writer", "writer", "both":
                await users.request(user, RequestKind.PUT, put)
            return await cut(writer, with_digest=True)

        monkeypatch.setattr(SegmentWriter, "cut", cut_after_writes)
        await until(lambda: member.keyspace.revision == target + 2, "the writes")
        await archive.wait_caught_up(member)
    data = archive.root / archive.restore(f"--at={target}", "--bump-revision=0")
    async with running(data) as member:
        for _ in range(3):
            await AuthUsers(member).request("root", RequestKind.PUT, put)
        state = member.keyspace.backend.state
        assert [author_of(state, target + each) for each in range(4)] == ["writer", *["root"] * 3]


async def assert_queries_use_current_permissions(users: AuthUsers) -> None:
    """Asserts that archive queries use a user's current permissions, as reads of old revisions do.

    Neither the permissions at the queried time nor those at the start of the request apply.
    """
    methods = {each.path.split("/")[-1]: each for each in users.member.services.methods}

    async def call(user: str | None, name: str, request: Any) -> Any:
        caller = IdentifiedClient(users.identity(user))
        method = methods[name]
        assert isinstance(method, UnaryMethod)
        method.handle([unary_call(caller, 1, request)])
        return await caller.wait_response()

    async def is_permitted(user: str | None, name: str, request: Any) -> bool:
        response = await call(user, name, request)
        expected_error = errors.USER_EMPTY if user is None else errors.PERMISSION_DENIED
        assert isinstance(response, bytes) or response == expected_error
        return isinstance(response, bytes)

    for user in (None, *USER_PERMISSIONS, "root"):
        for key, end, readers in (
            (b"a", b"", ("reader", "root")),
            (b"p", b"q", ("root",)),
            (b"a", b"b", ("root",)),
            (b"", b"\0", ("root",)),
            (b"\0", b"\0", ("root",)),
        ):
            request = pb.KeysAtRequest(key=key, range_end=end)
            assert await is_permitted(user, "KeysAt", request) is (user in readers), (
                user,
                key,
                end,
            )
        history = pb.ArchivedHistoryRequest(key=b"pq")
        assert await is_permitted(user, "ArchivedHistory", history) is (user == "root")
    response = await call("root", "ArchivedHistory", pb.ArchivedHistoryRequest(key=b"a"))
    assert [each.user for each in pb.HistoryResponse.FromString(response).revisions] == ["root"]
    assert await call("root", "ArchivedHistory", pb.ArchivedHistoryRequest()) == errors.EMPTY_KEY
    future = pb.KeysAtRequest(key=b"a", at=pb.HistoryPoint(revision=999))
    assert (await call("root", "KeysAt", future)).code == Code.FAILED_PRECONDITION
    query = QueryClient.query

    async def slow(client: QueryClient, kind: int, request: bytes, revision: int) -> bytes:
        await users.revoke("reader", b"a")
        return await query(client, kind, request, revision)

    with patch.object(QueryClient, "query", slow):
        assert not await is_permitted("reader", "KeysAt", pb.KeysAtRequest(key=b"a"))
