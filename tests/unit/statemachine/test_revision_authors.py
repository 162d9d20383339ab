"""Tests of recording the author of each revision in the state table."""

from pathlib import Path

import pytest

from rusd.api import errors
from rusd.node.proposal import MEMBER_CALLER
from rusd.pb.rpc_pb2 import LeaseGrantRequest, PutRequest
from rusd.runtime import replicated_rules as rules
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.lessor import LeaseExpireRequest
from rusd.statemachine.revision_authors import RevisionAuthors, author_of, latest_author_row
from tests.support.inprocess_member import RunningMember, running
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.state_machine import APP, ENABLE_AUTH, ROOT, StateMachine
from tests.support.users import AuthUsers

PUT = PutRequest(key=b"a", value=b"1")


def authors_since(member: RunningMember, first: int) -> list[str]:
    """Returns the authors of all revisions from `first` on."""
    state = member.engine.tables.state
    return [author_of(state, each) for each in range(first, member.keyspace.revision + 1)]


@pytest.mark.medium
async def test_author_of_each_revision_is_recorded_while_auth_is_enabled(tmp_path: Path) -> None:
    async with running(tmp_path / "first") as member:
        users = AuthUsers(member)
        await users.request(None, RequestKind.PUT, PUT)
        first = member.keyspace.revision
        await users.set_up()
        await users.request("root", RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=7, TTL=60))
        # Rejected requests create no revision, so they record no author.
        for user in ("root", "both", "both", "nobody", None, "both", "root"):
            await users.request(user, RequestKind.PUT, PUT)
        together = [
            users.propose(users.identity(user), RequestKind.PUT, PutRequest(key=b"a", lease=7))
            for user in ("root", "nobody", "both", "both", "writer")
        ]
        for caller in together:
            await caller.wait_response()
        expiry = LeaseExpireRequest(7, member.applier.lessor.get(7).grant_index)
        member.proposer.propose(RequestKind.LEASE_EXPIRE, expiry.encode(), expiry, MEMBER_CALLER, 0)
        await users.disable()
        await users.request("root", RequestKind.PUT, PUT)
        await users.enable()
        await users.request("root", RequestKind.PUT, PUT)
        expected = ["", "root", "both", "both", "both", "root"]
        expected += ["root", "both", "both", "writer", "", "", "root"]
        assert authors_since(member, first) == expected
        crashed = member.crash_copy(tmp_path / "crashed")
        async with running(crashed) as restarted:
            assert authors_since(restarted, first) == expected


@pytest.mark.interpreted
async def test_internal_error_in_recording_author_grants_no_other_permissions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as member:
        users = AuthUsers(member)
        await users.set_up()

        def note(_: RevisionAuthors, user: str) -> None:
            assert user != "nobody"

        monkeypatch.setattr(RevisionAuthors, "record", note)
        callers = [
            users.propose(users.identity(user), RequestKind.PUT, PUT) for user in ("root", "nobody")
        ]
        responses = [await caller.wait_response() for caller in callers]
        assert isinstance(responses[0], bytes)
        assert responses[1] == errors.PERMISSION_DENIED


def test_compaction_keeps_authors_of_last_million_revisions(tmp_path: Path) -> None:
    opened = KeyspaceHarness(tmp_path)
    keyspace = opened.keyspace
    writers = RevisionAuthors(keyspace)
    for revision, user in ((10, "a"), (20, "b"), (30, "c")):
        keyspace.state.revision = revision - 1
        writers.record(user)
    for compacted, first in ((5, "a"), (rules.RETAINED_AUTHOR_REVISIONS + 25, "")):
        keyspace.compact(compacted)
        keyspace.write()
        writers.prune()
        keyspace.write()
        found = [author_of(keyspace.backend.state, each) for each in (9, 10, 20, 29, 30, 99)]
        assert found == ["", first, "b", "b", "c", "c"]
    opened.close()


def test_author_row_is_written_only_when_the_user_changes(machine: StateMachine) -> None:
    assert latest_author_row(machine.tables.state) is None
    machine.apply(*ENABLE_AUTH, ROOT, PUT, ROOT, PUT, APP, PUT)
    machine.restart()
    machine.apply(APP, PUT)
    rows = [(b"writer/\0\0\0\0\0\0\0\2", b"root"), (b"writer/\0\0\0\0\0\0\0\4", b"app")]
    assert machine.rows(b"writer/") == dict(rows)
    assert latest_author_row(machine.tables.state) == rows[-1]
