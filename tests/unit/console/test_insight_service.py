"""The Insight service: permissions, diffs, search and request sampling."""

from collections.abc import Sequence
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from google.protobuf.message import Message

from rusd.api import errors
from rusd.console.key_search import search_keys
from rusd.pb import insight_pb2 as pb
from rusd.pb.ranges import prefix_end
from rusd.pb.rpc_pb2 import PutRequest, RangeRequest
from rusd.statemachine.entry import RequestKind
from rusd.wire.dispatcher import BatchDispatcher
from rusd.wire.grpc import Status
from tests.unit.running import Recorder, Running, call, called_inside, running
from tests.unit.users import RIGHTS, Calling, Users

PUT, RANGE = b"/etcdserverpb.KV/Put", b"/etcdserverpb.KV/Range"


async def test_each_user_sees_what_it_may_read(tmp_path: Path) -> None:
    """A user needs read permission on the whole prefix. Only root sees other users and clients."""
    async with running(tmp_path) as member:
        users = Users(member)
        await users.set_up()
        for key in (b"a", b"pq", b"z"):
            await users.ask("root", RequestKind.PUT, PutRequest(key=key, value=key))
        insight = member.services.insight

        async def seen(user: str | None, method: Any, request: Any) -> bool:
            caller = Calling(users.identity(user))
            method([call(caller, 1, request)])
            answer = await caller.answer()
            refused = errors.USER_EMPTY if user is None else errors.PERMISSION_DENIED
            assert isinstance(answer, bytes) or answer == refused
            return isinstance(answer, bytes)

        for user in (None, *RIGHTS, "root"):
            of_p, is_root = user in ("reader", "both", "root"), user == "root"
            assert await seen(user, insight.history, pb.HistoryRequest(key=b"a")) is of_p
            assert await seen(user, insight.history, pb.HistoryRequest(key=b"z")) is is_root
            for prefix, allowed in ((b"p", of_p), (b"pq", of_p), (b"", is_root), (b"z", is_root)):
                grouping = pb.Grouping(prefix=prefix)
                assert (
                    await seen(user, insight.usage, pb.UsageRequest(grouping=grouping)) is allowed
                )
                assert await seen(user, insight.diff, pb.DiffRequest(prefix=prefix)) is allowed
                searched = pb.SearchRequest(key=prefix or b"\0", range_end=prefix_end(prefix))
                assert await seen(user, insight.search, searched) is allowed
        for user, writer in (("reader", ""), ("root", "root")):
            caller = Calling(users.identity(user))
            insight.history([call(caller, 1, pb.HistoryRequest(key=b"a"))])
            answer = await caller.answer()
            assert isinstance(answer, bytes)
            (revision,) = pb.HistoryResponse.FromString(answer).revisions
            assert revision.user == writer
        # Both users call Top while root reads two keys.
        turn = sampled(member)
        top = pb.TopRequest(grouping=pb.Grouping(prefix=b"p"), milliseconds=500)
        callers = [Calling(users.identity(user)) for user in ("reader", "root")]
        for caller in callers:
            insight.top([call(caller, 1, top)])
        client = Recorder()
        client.common_name = "root"
        await make(turn, client, RANGE, [RangeRequest(key=b"pq"), RangeRequest(key=b"z")])
        for caller in callers:
            answer = await caller.answer()
            assert isinstance(answer, bytes)
            found = pb.TopResponse.FromString(answer)
            assert [(each.name, each.reads) for each in found.prefixes] == [(b"p", 1)]
            shown = [(each.name, each.reads) for each in found.users]
            assert shown == ([(b"root", 1)] if caller is callers[1] else [])
            assert len(found.clients) == len(shown)


async def test_changes_are_shown_since_before_the_first_one(tmp_path: Path) -> None:
    """A diff may start before the first write, but not end there: `restore` would delete
    all keys.
    """
    async with running(tmp_path) as member:
        await member.ask_all(PutRequest(key=b"a"), PutRequest(key=b"b"))
        early = pb.Moment(time=1)

        async def answer(request: pb.DiffRequest) -> object:
            caller = Recorder()
            member.services.insight.diff([call(caller, 1, request)])
            return await caller.answer()

        found = await answer(pb.DiffRequest(before=early))
        assert isinstance(found, bytes)
        response = pb.DiffResponse.FromString(found)
        assert [each.after.key for each in response.changes] == [b"a", b"b"]
        assert isinstance(await answer(pb.DiffRequest(after=early)), Status)
        member.services.insight._revision_times.reset()  # as after installing a snapshot
        assert isinstance(await answer(pb.DiffRequest(before=early)), Status)


async def test_a_search_pauses_and_goes_on(tmp_path: Path) -> None:
    """Search ignores case, and `next_key` resumes it."""
    async with running(tmp_path) as member:
        keys = [b"/Pods/shop/web-%04d" % number for number in range(3000)]
        puts = [PutRequest(key=key) for key in (*keys, b"/pods/bank/web-0001")]
        await member.ask_all(*puts)

        async def found(*parts: bytes, limit: int = 0) -> list[list[bytes]]:
            pages = []
            request = pb.SearchRequest(key=b"\0", range_end=b"\0", parts=parts, limit=limit)
            while request.key:
                caller = Recorder()
                member.services.insight.search([call(caller, 1, request)])
                answer = await caller.answer()
                assert isinstance(answer, bytes)
                response = pb.SearchResponse.FromString(answer)
                pages.append(list(response.keys))
                request.key = response.next_key
            return pages

        assert await found(b"WEB-0001") == [[keys[1], b"/pods/bank/web-0001"]]
        assert await found(b"pods", b"2999") == [[keys[2999]]]
        assert await found(b"none") == [[]]
        assert await found(b"-29", limit=60) == [keys[2900:2960], keys[2960:]]
        part = search_keys(member.keyspace, b"\0", None, [b"xx"], 100, 1000)
        with pytest.raises(StopIteration) as paused:
            next(part)
        assert paused.value.value == ([], keys[999] + b"\0")


async def test_many_requests_are_estimated_from_few(tmp_path: Path) -> None:
    """Also checks that the sampler removes its hooks when the last caller is done."""
    async with running(tmp_path) as member:
        insight, turn, client = member.services.insight, sampled(member), Recorder()
        applied = member.entry_applier.after_entry.callbacks.copy()
        caller, began = Recorder(), monotonic()
        insight.sampler.acquire()
        puts = [
            PutRequest(key=b"/%d/x" % (number % 4 == 0), value=b"v" * 90) for number in range(50)
        ]
        reads = [RangeRequest(key=b"/1/x")] * 150
        for _ in range(100):
            await make(turn, client, PUT, puts)
            await make(turn, client, RANGE, reads)
        assert len(insight.sampler.samples) <= 1000
        insight._finish_sampling(
            caller, 1, pb.TopRequest(), began
        )  # as `top` does after its interval
        answer = await caller.answer()
        assert isinstance(answer, bytes)
        found = pb.TopResponse.FromString(answer)
        loads = {each.name: each for each in found.prefixes}
        assert loads[b"/1/"].reads == pytest.approx(15_000, rel=0.2)
        assert loads[b"/1/"].read_bytes == pytest.approx(15_000 * 140, rel=0.3)
        assert loads[b"/0/"].writes == pytest.approx(3700, rel=0.4)
        assert loads[b"/0/"].written_bytes == loads[b"/0/"].writes * puts[1].ByteSize()
        assert (turn.observers, member.entry_applier.after_entry.callbacks) == ([], applied)


def sampled(member: Running) -> BatchDispatcher:
    """Returns the dispatcher that the member's request sampler observes."""
    return called_inside(member.services, member.log).dispatcher


async def make(
    turn: BatchDispatcher, client: Recorder, path: bytes, requests: Sequence[Message]
) -> None:
    """Dispatches `requests` as one batch, and waits for all responses."""
    client.answers.clear()
    turn.batches[path] += [call(client, tag, each) for tag, each in enumerate(requests)]
    turn.wake()
    for tag in range(len(requests)):
        assert isinstance(await client.answer(tag), bytes)
