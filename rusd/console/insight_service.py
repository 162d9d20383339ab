"""The Insight service: storage usage, top clients, key history, diffs and key search."""

import asyncio
from collections import defaultdict
from collections.abc import Generator, Iterable
from functools import partial
from itertools import islice
from time import monotonic
from typing import Final

from google.protobuf.message import Message

from rusd.api import errors
from rusd.api.authenticator import Authenticator, identity_of
from rusd.api.decode import parse_calls
from rusd.api.read_scheduler import run_incremental_read
from rusd.api.watch import WatchService, WatchStream
from rusd.auth.errors import AuthError
from rusd.auth.simple_tokens import TokenAheadError
from rusd.auth.store import AuthIdentity
from rusd.console.key_history import differences, history
from rusd.console.key_search import search
from rusd.console.key_usage import Grouping, Usage, usage
from rusd.console.request_sampler import Kind, Sample, Sampler
from rusd.maintenance.revision_times import RevisionTimes
from rusd.mvcc.errors import UnknownTimeError
from rusd.mvcc.keyspace import Keyspace
from rusd.node.linearizable_read import Reads
from rusd.node.replica import Replica
from rusd.node.response_header import Headers
from rusd.pb import insight_pb2 as pb
from rusd.pb.kv_pb2 import Event
from rusd.pb.ranges import KeyRange, key_range, prefix_range
from rusd.statemachine.authorizer import READ
from rusd.statemachine.revision_authors import writer_of
from rusd.wire.service import Call, Client, UnaryMethod

_SERVICE: Final = "/rusd.Insight/"
_MOST_GROUPS: Final = 1000
_MOST_DEPTH: Final = 100
_MOST_CHANGES: Final = 1000
_REVISIONS: Final = 100
_MOST_REVISIONS: Final = 1000
_FOUND: Final = 100
_MOST_FOUND: Final = 1000
_MOST_SEEN: Final = 1_000_000
"""The number of keys that one Search call scans at most: half a second of CPU time."""
_MOST_PARTS: Final = 10
_LEAST_MILLISECONDS: Final = 500
_MOST_MILLISECONDS: Final = 60_000
_SLICE: Final = 500
"""The number of samples or watchers to count between two yields: about a millisecond."""
_LOOKED_UP: Final = 50
"""The number of revision authors to look up between two yields: about a millisecond."""
_MOST_WATCHERS: Final = 20
"""An event is attributed to the clients of at most this many of its watchers."""
_EMPTY: Final = 1
"""The revision of a keyspace before its first write."""

Loads = defaultdict[bytes, pb.Load]


class Insight:
    """Serves the read-only `rusd.Insight` RPCs behind the console and `rusd ctl du`, `top`,
    `history` and `diff`.

    Long scans are generators that run in time slices, so they do not block the event loop.
    """

    def __init__(
        self,
        sampler: Sampler,
        replica: Replica,
        keyspace: Keyspace,
        reads: Reads,
        times: RevisionTimes,
        watch: WatchService,
        headers: Headers,
        identities: Authenticator,
    ) -> None:
        self._keyspace, self._replica, self._reads = keyspace, replica, reads
        self._times, self._watch, self._headers = times, watch, headers
        self._identities, self._auth = identities, identities.store
        self.sampler = sampler

    def methods(self) -> list[UnaryMethod]:
        """Returns the gRPC methods of this service."""
        return [
            UnaryMethod(_SERVICE + "Usage", self.usage),
            UnaryMethod(_SERVICE + "Top", self.top),
            UnaryMethod(_SERVICE + "History", self.history),
            UnaryMethod(_SERVICE + "Diff", self.diff),
            UnaryMethod(_SERVICE + "Search", self.search),
            UnaryMethod(_SERVICE + "RevisionAt", self.revision_at),
        ]

    def _may_read(self, caller: Client, tag: int, keys: KeyRange) -> bool:
        """Returns whether the caller may read the whole range. If not, it also fails the call."""
        try:
            self._auth.check(identity_of(caller), READ, keys.start, keys.range_end)
        except AuthError as error:
            caller.fail(tag, errors.status_of(error))
            return False
        return True

    def _may_see_users(self, caller: Client) -> bool:
        """Returns whether the caller may see other users and clients: root, or anyone
        without auth.
        """
        return not self._auth.enabled or self._auth.is_root(identity_of(caller))

    def _run(self, caller: Client, tag: int, answer: Generator[None, None, Message]) -> None:
        """Runs a response generator in time slices, and replies with the revision at its
        completion.
        """

        def done(response: Message) -> None:
            header = self._headers.at(self._keyspace.revision)
            caller.reply(tag, header + response.SerializeToString())

        run_incremental_read(answer, caller, tag, done, self._keyspace.on_damage)

    def _run_linearizable(
        self, caller: Client, tag: int, answer: Generator[None, None, Message]
    ) -> None:
        """Like `_run_sliced`, but first waits until this member has applied every entry committed
        before the call.
        """

        def confirmed(error: Exception | None) -> None:
            if error is None:
                self._run(caller, tag, answer)
            else:
                caller.fail(tag, errors.status_of(error))

        if self._replica.is_only_voter:
            self._run(caller, tag, answer)
        else:
            self._reads.wait(confirmed)

    # Usage.

    def usage(self, calls: list[Call]) -> None:
        """Handles Insight.Usage, which returns key counts and sizes by prefix."""
        for caller, tag, _, request in parse_calls(calls, pb.UsageRequest.FromString):
            if self._may_read(caller, tag, prefix_range(request.grouping.prefix)):
                self._run(caller, tag, self._usage(request))

    def _usage(self, request: pb.UsageRequest) -> Generator[None, None, pb.UsageResponse]:
        grouping, most = _grouping(request.grouping)
        found = yield from usage(self._keyspace, grouping, keys_only=request.keys_only)
        groups = sorted(found.items())
        if not request.keys_only:
            groups.sort(key=lambda each: each[1].size + each[1].old_size, reverse=True)
        total = Usage(
            sum(each.keys for each in found.values()),
            sum(each.size for each in found.values()),
            sum(each.old_revisions for each in found.values()),
            sum(each.old_size for each in found.values()),
        )
        return pb.UsageResponse(
            groups=[_usage_of(prefix, each) for prefix, each in groups[:most]],
            count=len(groups),
            total=_usage_of(grouping.prefix, total),
        )

    # Top.

    def top(self, calls: list[Call]) -> None:
        """Handles Insight.Top, which samples requests for an interval and returns the busiest
        prefixes and clients.
        """
        for caller, tag, _, request in parse_calls(calls, pb.TopRequest.FromString):
            if self._may_read(caller, tag, prefix_range(request.grouping.prefix)):
                wanted = request.milliseconds or 1000
                seconds = max(_LEAST_MILLISECONDS, min(wanted, _MOST_MILLISECONDS)) / 1000
                self.sampler.begin()
                done = partial(self._counted, caller, tag, request, monotonic())
                asyncio.get_running_loop().call_later(seconds, done)

    def _counted(self, caller: Client, tag: int, request: pb.TopRequest, since: float) -> None:
        """Ends the sampling interval that started at the monotonic time `since`, and responds."""
        # Copy the weights now: they double whenever the sampler drops samples.
        samples = [(each, each.weight) for each in self.sampler.samples if each.at >= since]
        self.sampler.end()
        self._run(caller, tag, self._top(request, since, samples, self._may_see_users(caller)))

    def _top(
        self,
        request: pb.TopRequest,
        since: float,
        samples: list[tuple[Sample, float]],
        shows_clients: bool,
    ) -> Generator[None, None, pb.TopResponse]:
        response = pb.TopResponse(milliseconds=round((monotonic() - since) * 1000))
        grouping, most = _grouping(request.grouping)
        prefixes, clients, users = Loads(pb.Load), Loads(pb.Load), Loads(pb.Load)
        total = response.total

        def address(remote: str) -> bytes:
            return (remote if request.by_connection else remote.rpartition(":")[0]).encode()

        for number, (each, weight) in enumerate(samples):
            if number % _SLICE == _SLICE - 1:
                yield
            if not each.key.startswith(grouping.prefix):
                continue
            group = prefixes[grouping.group(each.key)[0]]
            if each.client is not None and each.head is not None:
                user = self._user(each)
                remote = getattr(each.client, "remote", "")  # internal calls have none
                _count(each, weight, (total, group, clients[address(remote)], users[user]))
                continue
            watchers = self._watch.hub.at(each.key)
            some = list(islice(watchers, _MOST_WATCHERS))
            told = len(some) + sum(1 for _ in watchers)
            _count(each, weight * told, (total, group))
            for watcher in some:
                assert isinstance(watcher.sink, WatchStream)
                remote, name = watcher.sink.client
                _count(
                    each,
                    weight * told / len(some),
                    (clients[address(remote)], users[name.encode()]),
                )
        number = 0
        for stream in list(self._watch.streams):
            for watcher in stream.watchers:
                number += 1
                if number % _SLICE == 0:
                    yield
                start = watcher.selection.start
                if start.startswith(grouping.prefix):
                    remote, name = stream.client
                    for load in (
                        total,
                        prefixes[grouping.group(start)[0]],
                        clients[address(remote)],
                        users[name.encode()],
                    ):
                        load.watchers += 1
        response.prefixes.extend(_busiest(prefixes, most))
        if shows_clients:
            response.clients.extend(_busiest(clients, most))
            response.users.extend(_busiest(users, most))
        return response

    def _user(self, sample: Sample) -> bytes:
        """Returns the user name of a sampled request; empty if auth is disabled or the request is
        unauthenticated.
        """
        assert sample.client is not None
        assert sample.head is not None
        if not self._auth.enabled:
            return b""
        try:
            identity: AuthIdentity | None = self._identities.identify_call(
                sample.client, sample.head
            )
        except (AuthError, TokenAheadError):
            return b""
        return identity.user.encode() if identity is not None else b""

    # History.

    def history(self, calls: list[Call]) -> None:
        """Handles Insight.History, which returns a key's revisions, newest first."""
        for caller, tag, _, request in parse_calls(calls, pb.HistoryRequest.FromString):
            if not request.key:
                caller.fail(tag, errors.EMPTY_KEY)
            elif self._may_read(caller, tag, key_range(request.key)):
                shows_users = self._may_see_users(caller)
                self._run_linearizable(caller, tag, self._history(request, shows_users))

    def _history(
        self, request: pb.HistoryRequest, shows_users: bool
    ) -> Generator[None, None, pb.HistoryResponse]:
        keyspace, most = self._keyspace, min(request.limit or _REVISIONS, _MOST_REVISIONS)
        before = request.before if request.before > 0 else keyspace.revision + 1
        compacted = max(0, keyspace.compacted)
        page = yield from history(keyspace, request.key, before, most)
        response = pb.HistoryResponse(more=page.more, compact_revision=compacted)
        for number, event in enumerate(map(Event.FromString, page.events)):
            if number % _LOOKED_UP == _LOOKED_UP - 1:
                yield
            revision = event.kv.mod_revision
            user = writer_of(keyspace.tables.state, revision) if shows_users else ""
            created = event.kv.create_revision
            if request.keys_only:
                event.kv.ClearField("value")
            response.revisions.add(
                event=event,
                time=self._times.time_of(revision),
                user=user,
                create_time=self._times.time_of(created) if created else 0,
            )
        return response

    # Diff.

    def diff(self, calls: list[Call]) -> None:
        """Handles Insight.Diff, which returns the keys that differ between two revisions
        or times.
        """
        for caller, tag, _, request in parse_calls(calls, pb.DiffRequest.FromString):
            if self._may_read(caller, tag, prefix_range(request.prefix)):
                self._run_linearizable(caller, tag, self._diff(request))

    def _diff(self, request: pb.DiffRequest) -> Generator[None, None, pb.DiffResponse]:
        revisions = self._beginning(request.before), self._revision(request.after)
        most = min(request.limit or _MOST_CHANGES, _MOST_CHANGES)
        found, more = yield from differences(
            self._keyspace, request.prefix, request.after_key, revisions, most
        )
        return pb.DiffResponse(
            before_revision=revisions[0],
            after_revision=revisions[1],
            changes=[pb.Change(before=each.before, after=each.after) for each in found],
            more=more,
        )

    def _beginning(self, moment: pb.Moment) -> int:
        """Returns the revision that a diff starts from: 1 for a time before the first write.

        Only the start of a diff gets this fallback. At its end such a time raises UnknownTimeError,
        because `rusd ctl restore` would otherwise delete all keys.
        """
        try:
            return self._revision(moment)
        except UnknownTimeError:
            if self._times.time_of(_EMPTY + 1):  # then the times of all writes are known
                return _EMPTY
            raise

    # Search.

    def search(self, calls: list[Call]) -> None:
        """Handles Insight.Search, which finds keys by substrings."""
        for caller, tag, _, request in parse_calls(calls, pb.SearchRequest.FromString):
            keys = key_range(request.key, request.range_end)
            if not request.key:
                caller.fail(tag, errors.EMPTY_KEY)
            elif self._may_read(caller, tag, keys):
                self._run(caller, tag, self._search(request, keys))

    def _search(
        self, request: pb.SearchRequest, keys: KeyRange
    ) -> Generator[None, None, pb.SearchResponse]:
        most = min(request.limit or _FOUND, _MOST_FOUND)
        parts = request.parts[:_MOST_PARTS]
        found = yield from search(self._keyspace, keys.start, keys.end, parts, most, _MOST_SEEN)
        return pb.SearchResponse(keys=found.keys, next_key=found.following)

    # RevisionAt.

    def revision_at(self, calls: list[Call]) -> None:
        """Handles Insight.RevisionAt, which maps a time to a revision."""
        for caller, tag, _, request in parse_calls(calls, pb.Moment.FromString):
            try:
                response = pb.RevisionAtResponse(revision=self._revision(request))
            except UnknownTimeError as error:
                caller.fail(tag, errors.status_of(error))
            else:
                header = self._headers.at(self._keyspace.revision)
                caller.reply(tag, header + response.SerializeToString())

    def _revision(self, moment: pb.Moment) -> int:
        """Resolves a time or revision to a revision; 0 means the current one. Raises
        UnknownTimeError.
        """
        if moment.WhichOneof("moment") == "time":
            return self._times.revision_at(moment.time)
        return moment.revision if moment.revision > 0 else self._keyspace.revision


def _grouping(asked: pb.Grouping) -> tuple[Grouping, int]:
    """Returns the requested grouping and the maximum number of groups, with defaults and limits
    applied.
    """
    depth = min(asked.depth or 1, _MOST_DEPTH)
    most = min(asked.limit or _MOST_GROUPS, _MOST_GROUPS)
    return Grouping(asked.prefix, depth, asked.delimiter or b"/"), most


def _usage_of(prefix: bytes, each: Usage) -> pb.Usage:
    return pb.Usage(
        prefix=prefix,
        keys=each.keys,
        size=round(each.size),
        old_revisions=each.old_revisions,
        old_size=round(each.old_size),
    )


def _count(sample: Sample, times: float, loads: Iterable[pb.Load]) -> None:
    """Adds a sample to each of `loads`, counting it `weight` times."""
    number, size = round(times), round(times * sample.size)
    for load in loads:
        if sample.kind is Kind.READ:
            load.reads += number
            load.read_bytes += size
        elif sample.kind is Kind.WRITE:
            load.writes += number
            load.written_bytes += size
        else:
            load.events += number
            load.event_bytes += size


def _busiest(loads: Loads, most: int) -> list[pb.Load]:
    """Returns up to `limit` loads, ordered by operations and then by watchers, highest first."""
    for name, load in loads.items():
        load.name = name
    found = [each for each in loads.values() if each.ByteSize() > 0]

    def key(load: pb.Load) -> tuple[int, int]:
        return load.reads + load.writes + load.events, load.watchers

    return sorted(found, key=key, reverse=True)[:most]
