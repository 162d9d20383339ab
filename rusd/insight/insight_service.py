"""The `rusd.Insight` gRPC service, which reports storage usage, the busiest clients, key history
and diffs, and searches for keys.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from functools import partial
from itertools import islice
from time import monotonic
from typing import Final

from google.protobuf.message import Message

from rusd.api import errors
from rusd.api.authenticator import Authenticator, identity_of
from rusd.api.decode import parse_calls
from rusd.api.read_scheduler import IncrementalRead, run_incremental_read
from rusd.api.scan_limiter import ScanLimiter
from rusd.api.watch import WatchService, WatchStream
from rusd.auth.errors import AuthError
from rusd.auth.simple_tokens import TokenAheadError
from rusd.auth.store import AuthIdentity
from rusd.insight.key_search import search_keys
from rusd.insight.request_sampler import LoadSample, RequestSampler, SampleKind
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.mvcc.errors import UnknownTimeError
from rusd.mvcc.key_history import diff_revisions, read_key_history
from rusd.mvcc.key_usage import PrefixGrouping, PrefixUsage, compute_usage
from rusd.mvcc.keyspace import Keyspace
from rusd.node.read_barrier import ReadBarrier, ReadScope
from rusd.node.response_header import ResponseHeaderCache
from rusd.pb import insight_pb2 as pb
from rusd.pb.kv_pb2 import Event
from rusd.pb.ranges import KeyRange, key_range, prefix_range
from rusd.runtime.fair_queue import flow_of
from rusd.statemachine.authorizer import READ
from rusd.statemachine.revision_authors import author_of
from rusd.wire.memory_budget import MemoryBudget, Reservation
from rusd.wire.service import UnaryCall, UnaryClient, UnaryMethod

_SERVICE_PATH: Final = "/rusd.Insight/"
_MAX_PREFIX_GROUPS: Final = 1000
_MAX_GROUP_DEPTH: Final = 100
_MAX_DIFF_CHANGES: Final = 1000
_DEFAULT_HISTORY_LIMIT: Final = 100
_MAX_HISTORY_LIMIT: Final = 1000
_DEFAULT_SEARCH_LIMIT: Final = 100
_MAX_SEARCH_LIMIT: Final = 1000
_MAX_SCANNED_KEYS: Final = 1_000_000
"""The number of keys that one Search call scans at most: half a second of CPU time."""
_MAX_SEARCH_TERMS: Final = 10
_MIN_TOP_INTERVAL_MS: Final = 500
_MAX_TOP_INTERVAL_MS: Final = 60_000
_SAMPLES_PER_YIELD: Final = 500
"""How many request samples or watchers Insight.Top aggregates before yielding to the event loop.
That many take about a millisecond.
"""
_AUTHOR_LOOKUPS_PER_YIELD: Final = 50
"""For how many revisions Insight.History looks up the user who wrote them before yielding to the
event loop. That many take about a millisecond.
"""
_MAX_ATTRIBUTED_WATCHERS: Final = 20
"""In the per-client statistics of Insight.Top, the load of a sampled watch event is divided among
at most this many of its watchers.
"""
_INITIAL_REVISION: Final = 1
"""The revision of a keyspace before its first write."""
_PAGE_MEMORY_BYTES: Final = 8 << 20
"""Reserved for a call that reads values: its page of results, and its open iterators."""

ComputePage = Callable[[Reservation], Generator[None, None, Message]]
LoadsByName = defaultdict[bytes, pb.Load]


class InsightService:
    """Serves the read-only `rusd.Insight` RPCs behind the console and `rusd ctl du`, `top`,
    `history` and `diff`.

    Long scans are generators that run in time slices, so they do not block the event loop.
    """

    def __init__(
        self,
        sampler: RequestSampler,
        keyspace: Keyspace,
        reads: ReadBarrier,
        revision_times: RevisionTimeIndex,
        watch_service: WatchService,
        headers: ResponseHeaderCache,
        authenticator: Authenticator,
        memory: MemoryBudget,
    ) -> None:
        self._keyspace, self._reads, self._memory = keyspace, reads, memory
        self._revision_times, self._watch_service, self._headers = (
            revision_times,
            watch_service,
            headers,
        )
        self._authenticator, self._auth_store = authenticator, authenticator.store
        self.sampler = sampler
        self._usages, self._searches = ScanLimiter(), ScanLimiter()

    def methods(self) -> list[UnaryMethod]:
        """Returns the gRPC methods of this service."""
        return [
            UnaryMethod(_SERVICE_PATH + "Usage", self.usage),
            UnaryMethod(_SERVICE_PATH + "Top", self.top),
            UnaryMethod(_SERVICE_PATH + "History", self.history),
            UnaryMethod(_SERVICE_PATH + "Diff", self.diff),
            UnaryMethod(_SERVICE_PATH + "Search", self.search),
            UnaryMethod(_SERVICE_PATH + "RevisionAt", self.revision_at),
        ]

    def _authorize_read(self, caller: UnaryClient, tag: int, keys: KeyRange) -> bool:
        """Returns whether the caller may read all keys in the range `keys`. If not, it also fails
        the RPC with the auth error.
        """
        try:
            self._auth_store.check(identity_of(caller), READ, keys.start, keys.range_end)
        except AuthError as error:
            caller.fail(tag, errors.status_of(error))
            return False
        return True

    def _may_see_users(self, caller: UnaryClient) -> bool:
        """Returns whether responses to the caller may include user names and client addresses. They
        may if the caller is root, or auth is disabled.
        """
        return not self._auth_store.enabled or self._auth_store.is_root(identity_of(caller))

    def _run_in_time_slices(
        self, caller: UnaryClient, tag: int, steps: Generator[None, None, Message]
    ) -> None:
        """Runs the generator `steps` in time slices, so that it does not block the event loop, and
        sends its result to the caller. The response header has the revision at completion.
        """
        reply = partial(self._reply, caller, tag)
        run_incremental_read(steps, caller, tag, reply, self._keyspace.report_corruption)

    def _reply(self, caller: UnaryClient, tag: int, response: Message) -> None:
        header = self._headers.encode(self._keyspace.revision)
        caller.reply(tag, header + response.SerializeToString())

    def _read_page(
        self, caller: UnaryClient, tag: int, keys: KeyRange, compute: ComputePage
    ) -> None:
        """Like `_run_in_time_slices`, but waits for memory. The call fails if the caller has
        meanwhile lost the permission to read `keys`.
        """
        if not caller.may_build_large_response(tag):
            caller.defer(tag, partial(self._read_page, caller, tag, keys, compute))
            return
        reservation = Reservation(self._memory, flow_of(caller))

        def begin() -> Generator[None, None, Message]:
            self._auth_store.check(identity_of(caller), READ, keys.start, keys.range_end)
            reservation.take(_PAGE_MEMORY_BYTES)
            return compute(reservation)

        reply, on_corruption = partial(self._reply, caller, tag), self._keyspace.report_corruption
        IncrementalRead(begin, caller, tag, reply, on_corruption, reservation).start()

    def _run_linearizable(
        self, caller: UnaryClient, tag: int, keys: KeyRange, compute: ComputePage
    ) -> None:
        """Waits on the read barrier, and then calls `_read_page`."""

        def on_released(error: Exception | None) -> None:
            if error is not None:
                caller.fail(tag, errors.status_of(error))
            else:
                self._read_page(caller, tag, keys, compute)

        self._reads.wait(ReadScope.KEYS, on_released)

    # Usage.

    def usage(self, calls: list[UnaryCall]) -> None:
        """Handles Insight.Usage, which returns key counts and sizes by prefix."""
        for caller, tag, _, request in parse_calls(calls, pb.UsageRequest.FromString):
            if self._authorize_read(caller, tag, prefix_range(request.grouping.prefix)):
                steps = self._usages.run(self._compute_usage(request))
                self._run_in_time_slices(caller, tag, steps)

    def _compute_usage(self, request: pb.UsageRequest) -> Generator[None, None, pb.UsageResponse]:
        grouping, limit = _parse_grouping(request.grouping)
        by_prefix = yield from compute_usage(self._keyspace, grouping, keys_only=request.keys_only)
        groups = sorted(by_prefix.items())
        if not request.keys_only:
            groups.sort(key=lambda group: group[1].size + group[1].old_size, reverse=True)
        total = PrefixUsage(
            sum(group.keys for group in by_prefix.values()),
            sum(group.size for group in by_prefix.values()),
            sum(group.old_revisions for group in by_prefix.values()),
            sum(group.old_size for group in by_prefix.values()),
        )
        return pb.UsageResponse(
            groups=[_usage_to_proto(prefix, group) for prefix, group in groups[:limit]],
            count=len(groups),
            total=_usage_to_proto(grouping.prefix, total),
        )

    # Top.

    def top(self, calls: list[UnaryCall]) -> None:
        """Handles Insight.Top, which samples requests for an interval and returns the busiest
        prefixes and clients.
        """
        for caller, tag, _, request in parse_calls(calls, pb.TopRequest.FromString):
            if self._authorize_read(caller, tag, prefix_range(request.grouping.prefix)):
                interval_ms = request.milliseconds or 1000
                seconds = max(_MIN_TOP_INTERVAL_MS, min(interval_ms, _MAX_TOP_INTERVAL_MS)) / 1000
                self.sampler.acquire()
                finish = partial(self._finish_sampling, caller, tag, request, monotonic())
                asyncio.get_running_loop().call_later(seconds, finish)

    def _finish_sampling(
        self, caller: UnaryClient, tag: int, request: pb.TopRequest, since: float
    ) -> None:
        """Ends the sampling interval of an Insight.Top call, and responds with the load measured
        since the monotonic time `since`.
        """
        # Copy the weights now: they double whenever the sampler drops samples.
        samples = [
            (sample, sample.weight) for sample in self.sampler.samples if sample.taken_at >= since
        ]
        self.sampler.release()
        self._run_in_time_slices(
            caller, tag, self._compute_top(request, since, samples, self._may_see_users(caller))
        )

    def _compute_top(
        self,
        request: pb.TopRequest,
        since: float,
        samples: list[tuple[LoadSample, float]],
        shows_clients: bool,
    ) -> Generator[None, None, pb.TopResponse]:
        response = pb.TopResponse(milliseconds=round((monotonic() - since) * 1000))
        grouping, limit = _parse_grouping(request.grouping)
        prefixes, clients, users = LoadsByName(pb.Load), LoadsByName(pb.Load), LoadsByName(pb.Load)
        total = response.total

        def address(remote: str) -> bytes:
            return (remote if request.by_connection else remote.rpartition(":")[0]).encode()

        for index, (sample, weight) in enumerate(samples):
            if index % _SAMPLES_PER_YIELD == _SAMPLES_PER_YIELD - 1:
                yield
            if not sample.key.startswith(grouping.prefix):
                continue
            group = prefixes[grouping.group_of(sample.key)[0]]
            if sample.client is not None and sample.head is not None:
                user = self._user_name_of(sample)
                remote = getattr(sample.client, "remote", "")  # internal calls have none
                _add_sample(sample, weight, (total, group, clients[address(remote)], users[user]))
                continue
            watchers = self._watch_service.hub.watchers_of(sample.key)
            attributed = list(islice(watchers, _MAX_ATTRIBUTED_WATCHERS))
            watcher_count = len(attributed) + sum(1 for _ in watchers)
            _add_sample(sample, weight * watcher_count, (total, group))
            for watcher in attributed:
                assert isinstance(watcher.sink, WatchStream)
                remote, name = watcher.sink.client
                _add_sample(
                    sample,
                    weight * watcher_count / len(attributed),
                    (clients[address(remote)], users[name.encode()]),
                )
        index = 0
        for stream in list(self._watch_service.streams):
            for watcher in stream.watchers:
                index += 1
                if index % _SAMPLES_PER_YIELD == 0:
                    yield
                start = watcher.event_filter.start
                if start.startswith(grouping.prefix):
                    remote, name = stream.client
                    for load in (
                        total,
                        prefixes[grouping.group_of(start)[0]],
                        clients[address(remote)],
                        users[name.encode()],
                    ):
                        load.watchers += 1
        response.prefixes.extend(_top_loads(prefixes, limit))
        if shows_clients:
            response.clients.extend(_top_loads(clients, limit))
            response.users.extend(_top_loads(users, limit))
        return response

    def _user_name_of(self, sample: LoadSample) -> bytes:
        """Returns the user name of a sampled request; empty if auth is disabled or the request is
        unauthenticated.
        """
        assert sample.client is not None
        assert sample.head is not None
        if not self._auth_store.enabled:
            return b""
        try:
            identity: AuthIdentity | None = self._authenticator.identify_call(
                sample.client, sample.head
            )
        except (AuthError, TokenAheadError):
            return b""
        return identity.user.encode() if identity is not None else b""

    # History.

    def history(self, calls: list[UnaryCall]) -> None:
        """Handles Insight.History, which returns a key's revisions, newest first."""
        for caller, tag, _, request in parse_calls(calls, pb.HistoryRequest.FromString):
            if not request.key:
                caller.fail(tag, errors.EMPTY_KEY)
            elif self._authorize_read(caller, tag, keys := key_range(request.key)):
                run = self._read_page if request.serializable else self._run_linearizable
                run(caller, tag, keys, partial(self._compute_history, request, caller))

    def _compute_history(
        self, request: pb.HistoryRequest, caller: UnaryClient, _reservation: Reservation
    ) -> Generator[None, None, pb.HistoryResponse]:
        shows_users = self._may_see_users(caller)
        keyspace, limit = (
            self._keyspace,
            min(request.limit or _DEFAULT_HISTORY_LIMIT, _MAX_HISTORY_LIMIT),
        )
        before = request.before if request.before > 0 else keyspace.revision + 1
        compacted = max(0, keyspace.compacted_revision)
        page = yield from read_key_history(keyspace, request.key, before, limit)
        response = pb.HistoryResponse(more=page.more, compact_revision=compacted)
        for index, event in enumerate(map(Event.FromString, page.events)):
            if index % _AUTHOR_LOOKUPS_PER_YIELD == _AUTHOR_LOOKUPS_PER_YIELD - 1:
                yield
            revision = event.kv.mod_revision
            user = author_of(keyspace.backend.state, revision) if shows_users else ""
            created = event.kv.create_revision
            if request.keys_only:
                event.kv.ClearField("value")
            response.revisions.add(
                event=event,
                time=self._revision_times.time_of(revision),
                user=user,
                create_time=self._revision_times.time_of(created) if created else 0,
            )
        return response

    # Diff.

    def diff(self, calls: list[UnaryCall]) -> None:
        """Handles Insight.Diff, which returns the keys that differ between two revisions
        or times.
        """
        for caller, tag, _, request in parse_calls(calls, pb.DiffRequest.FromString):
            if self._authorize_read(caller, tag, keys := prefix_range(request.prefix)):
                self._run_linearizable(caller, tag, keys, partial(self._compute_diff, request))

    def _compute_diff(
        self, request: pb.DiffRequest, reservation: Reservation
    ) -> Generator[None, None, pb.DiffResponse]:
        revisions = (
            self._resolve_start_revision(request.before),
            self._resolve_revision(request.after),
        )
        limit = min(request.limit or _MAX_DIFF_CHANGES, _MAX_DIFF_CHANGES)
        diffs, more = yield from diff_revisions(
            self._keyspace, request.prefix, request.after_key, revisions, limit, reservation.take
        )
        return pb.DiffResponse(
            before_revision=revisions[0],
            after_revision=revisions[1],
            changes=[pb.Change(before=diff.before, after=diff.after) for diff in diffs],
            more=more,
        )

    def _resolve_start_revision(self, point: pb.Moment) -> int:
        """Resolves the start of a diff, given as a time or revision, to a revision. A time before
        the first write resolves to revision 1.

        The end of a diff has no such fallback and raises UnknownTimeError, because `rusd ctl
        restore` would otherwise delete all keys.
        """
        try:
            return self._resolve_revision(point)
        except UnknownTimeError:
            if self._revision_times.time_of(
                _INITIAL_REVISION + 1
            ):  # then the times of all writes are known
                return _INITIAL_REVISION
            raise

    # Search.

    def search(self, calls: list[UnaryCall]) -> None:
        """Handles Insight.Search, which finds keys by substrings."""
        for caller, tag, _, request in parse_calls(calls, pb.SearchRequest.FromString):
            keys = key_range(request.key, request.range_end)
            if not request.key:
                caller.fail(tag, errors.EMPTY_KEY)
            elif self._authorize_read(caller, tag, keys):
                steps = self._searches.run(self._compute_search(request, keys))
                self._run_in_time_slices(caller, tag, steps)

    def _compute_search(
        self, request: pb.SearchRequest, keys: KeyRange
    ) -> Generator[None, None, pb.SearchResponse]:
        limit = min(request.limit or _DEFAULT_SEARCH_LIMIT, _MAX_SEARCH_LIMIT)
        parts = request.parts[:_MAX_SEARCH_TERMS]
        page = yield from search_keys(
            self._keyspace, keys.start, keys.end, parts, limit, _MAX_SCANNED_KEYS
        )
        return pb.SearchResponse(keys=page.keys, next_key=page.next_key)

    # RevisionAt.

    def revision_at(self, calls: list[UnaryCall]) -> None:
        """Handles Insight.RevisionAt, which maps a time to a revision."""
        for caller, tag, _, request in parse_calls(calls, pb.Moment.FromString):
            try:
                response = pb.RevisionAtResponse(revision=self._resolve_revision(request))
            except UnknownTimeError as error:
                caller.fail(tag, errors.status_of(error))
            else:
                header = self._headers.encode(self._keyspace.revision)
                caller.reply(tag, header + response.SerializeToString())

    def _resolve_revision(self, point: pb.Moment) -> int:
        """Returns the revision for `point`, which holds either a time or a revision (0 for the
        current one). Raises UnknownTimeError if the time is too old to be mapped.
        """
        if point.WhichOneof("moment") == "time":
            return self._revision_times.revision_at(point.time)
        return point.revision if point.revision > 0 else self._keyspace.revision


def _parse_grouping(requested: pb.Grouping) -> tuple[PrefixGrouping, int]:
    """Converts a request's options for grouping keys by prefix, applying defaults and limits.
    Returns the `PrefixGrouping` and the maximum number of groups to report.
    """
    depth = min(requested.depth or 1, _MAX_GROUP_DEPTH)
    limit = min(requested.limit or _MAX_PREFIX_GROUPS, _MAX_PREFIX_GROUPS)
    return PrefixGrouping(requested.prefix, depth, requested.delimiter or b"/"), limit


def _usage_to_proto(prefix: bytes, group: PrefixUsage) -> pb.Usage:
    return pb.Usage(
        prefix=prefix,
        keys=group.keys,
        size=round(group.size),
        old_revisions=group.old_revisions,
        old_size=round(group.old_size),
    )


def _add_sample(sample: LoadSample, weight: float, loads: Iterable[pb.Load]) -> None:
    """Adds a sampled request or watch event to the operation and byte counters of each of `loads`,
    counting it `weight` times.
    """
    count, size = round(weight), round(weight * sample.size)
    for load in loads:
        if sample.kind is SampleKind.READ:
            load.reads += count
            load.read_bytes += size
        elif sample.kind is SampleKind.WRITE:
            load.writes += count
            load.written_bytes += size
        else:
            load.events += count
            load.event_bytes += size


def _top_loads(loads: LoadsByName, limit: int) -> list[pb.Load]:
    """Returns the load counters of the `limit` busiest prefixes, clients or users, ordered by their
    number of operations and then of watchers.
    """
    for name, load in loads.items():
        load.name = name
    nonempty = [each for each in loads.values() if each.ByteSize() > 0]

    def key(load: pb.Load) -> tuple[int, int]:
        return load.reads + load.writes + load.events, load.watchers

    return sorted(nonempty, key=key, reverse=True)[:limit]
