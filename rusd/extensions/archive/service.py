"""Serves the RPCs of Insight that read past revisions, even compacted ones, from the continuous
backup or from the member's local backups.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from rusd.api import errors
from rusd.api.method_permissions import Access
from rusd.api.pipeline import Call, Read, RejectedError
from rusd.api.rpc import Audit, Rpc
from rusd.auth.store import AuthIdentity
from rusd.backup.local_backups import LocalBackup
from rusd.extensions.archive.query_client import (
    QUERY_HISTORY,
    QUERY_KEYS_AT,
    QUERY_LOCAL,
    QueryClient,
    QueryError,
)
from rusd.mvcc.store.errors import UnknownTimeError
from rusd.node.read_barrier import ReadScope
from rusd.pb import insight_pb2 as pb
from rusd.pb.ranges import KeyRange, key_range
from rusd.runtime.steps import Steps
from rusd.runtime.tasks import BackgroundTasks
from rusd.runtime.time_format import format_utc_time
from rusd.server.extension import ClientApi
from rusd.statemachine.authorizer import READ
from rusd.wire.grpc import Code, Status

_SERVICE: Final = "/rusd.Insight/"


class ArchiveQueryService:
    """Serves the RPCs that read past revisions from backups. It checks the caller's permissions,
    and runs each query in a worker process.
    """

    def __init__(self, api: ClientApi, query_client: QueryClient) -> None:
        self._pipeline = api.pipeline
        self._local = api.local_backups
        self._times = api.revision_times
        self._search_lock = asyncio.Lock()
        self._query_client = query_client
        self._auth_store = api.authenticator.store
        self._tasks = BackgroundTasks()

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        keys_at = Read(
            parse=pb.KeysAtRequest.FromString,
            authorize=lambda user, request: self._check(
                user, key_range(request.key, request.range_end)
            ),
            execute=self._keys_at,
        )
        history = Read(
            parse=pb.ArchivedHistoryRequest.FromString,
            validate=lambda request: None if request.key else errors.EMPTY_KEY,
            authorize=lambda user, request: self._check(user, key_range(request.key)),
            execute=self._history,
        )
        last_deletion = Read(
            parse=pb.LastDeletionRequest.FromString,
            scope=lambda _: ReadScope.KEYS,
            authorize=lambda user, request: self._check(
                user, key_range(request.key, request.range_end)
            ),
            execute=self._last_deletion,
        )
        reads: dict[str, Read[Any]] = {
            "KeysAt": keys_at,
            "ArchivedHistory": history,
            "LastDeletion": last_deletion,
        }
        return [
            Rpc(_SERVICE + name, read, Access.ANY_USER, Audit.DENIALS, f"insight/{name.lower()}")
            for name, read in reads.items()
        ]

    def stop(self) -> None:
        """Cancels the pending queries and stops the worker process."""
        for task in self._tasks:
            task.cancel()
        self._query_client.stop()

    def _check(self, identity: AuthIdentity | None, keys: KeyRange) -> None:
        """Checks that the caller may read `keys` now, as for any read of an old revision."""
        self._auth_store.check(identity, READ, keys.start, keys.range_end)

    def _keys_at(self, call: Call[pb.KeysAtRequest]) -> Steps[bytes]:
        """Returns a key range as of a past time or revision."""
        request = call.request
        message = call.message

        async def query() -> bytes:
            if not (self._local.backups and request.HasField("at")):
                return await self._query_archive(QUERY_KEYS_AT, message)
            reasons = []
            if self._query_client.has_archive:
                try:
                    return await self._query_archive(QUERY_KEYS_AT, message)
                except QueryError as error:
                    reasons.append(str(error))
            try:
                return await self._local_keys_at(request)
            except QueryError as error:
                raise QueryError("; ".join([*reasons, str(error)])) from None

        payload = yield from self._run(call, query)
        return self._pipeline.header() + payload

    async def _local_keys_at(self, request: pb.KeysAtRequest) -> bytes:
        revision = request.at.revision
        if request.at.HasField("time"):
            try:
                revision = await self._local.revision_at(request.at.time)
            except UnknownTimeError as error:
                earlier = [each for each in self._local.backups if each.time <= request.at.time]
                problem = f"this member does not know which revision was current {error}"
                raise QueryError(f"{problem}. {self._describe_nearest(earlier)}") from None
        earlier = [each for each in self._local.backups if each.first_revision <= revision]
        # Safety: another revision's keys are no substitute, because a restore would write them.
        if not earlier or revision > earlier[-1].revision:
            problem = f"no local backup of this member has revision {revision}"
            raise QueryError(f"{problem}. {self._describe_nearest(earlier)}")
        query = pb.LocalQuery(keys_at=request)
        query.keys_at.at.revision = revision
        return await self._query_local(query, [earlier[-1].path])

    def _describe_nearest(self, earlier: list[LocalBackup]) -> str:
        """Names the last of the `earlier` backups, or else the oldest one."""
        for each in earlier[-1:] or self._local.backups[:1]:
            which = "nearest earlier" if earlier else "oldest"
            return (
                f"The {which} local backup, from {format_utc_time(each.time)}, has the revisions "
                f"{each.first_revision} to {each.revision}: give one of those"
            )
        return "It has no local backup"

    def _history(self, call: Call[pb.ArchivedHistoryRequest]) -> Steps[pb.HistoryResponse]:
        """Returns a key's revisions, including compacted ones."""
        request = call.request
        paths = [each.path for each in reversed(self._local.backups)]
        is_local = request.is_local or (paths and not self._query_client.has_archive)
        if is_local and not paths:
            return pb.HistoryResponse()
        query = partial(self._query_archive, QUERY_HISTORY, call.message)
        if is_local:
            query = partial(self._query_local, pb.LocalQuery(history=request), paths)
        response = pb.HistoryResponse.FromString((yield from self._run(call, query)))
        for revision in response.revisions:
            if is_local:
                revision.time = self._times.time_of(revision.event.kv.mod_revision)
            if self._auth_store.enabled and not self._auth_store.is_root(call.identity):
                revision.ClearField("user")
        return response

    def _last_deletion(self, call: Call[pb.LastDeletionRequest]) -> Steps[bytes]:
        """Returns the revision before the last deletion in a key range."""
        search = pb.LocalQuery(last_deletion=call.request)

        async def query() -> bytes:
            # A search keeps a checkpoint on the disk, so searches must not pile up.
            if self._search_lock.locked():
                raise QueryError("another search for a deletion is running: try again later")
            async with self._search_lock, self._local.current_checkpoint() as current:
                paths = [current, *(each.path for each in reversed(self._local.backups))]
                return await self._query_local(search, paths)

        payload = yield from self._run(call, query)
        return self._pipeline.header() + payload

    async def _query_archive(self, kind: int, request: bytes) -> bytes:
        if not self._query_client.has_archive:
            raise RejectedError(errors.NO_ARCHIVE)
        return await self._query_client.query(kind, request, self._pipeline.keyspace.revision)

    async def _query_local(self, query: pb.LocalQuery, paths: list[Path]) -> bytes:
        query.paths.extend(map(bytes, paths))
        return await self._query_client.query(QUERY_LOCAL, query.SerializeToString(), 0)

    def _run(self, call: Call[Any], query: Callable[[], Awaitable[bytes]]) -> Steps[bytes]:
        """Runs a query, and returns its serialized response.

        The query continues if its call is cancelled, because stopping the worker would fail other
        queries. So it must not refer to the call, and neither must its error, by a traceback.
        """

        async def run(done: Callable[[bytes | Exception], None]) -> None:
            try:
                done(await query())
            except (QueryError, OSError) as error:
                done(RejectedError(Status(Code.FAILED_PRECONDITION, f"rusd: {error}")))
            except RejectedError as error:
                done(error.with_traceback(None))
            except Exception as error:
                done(error)

        return self._pipeline.wait(call, lambda done: self._tasks.start(run(done)))
