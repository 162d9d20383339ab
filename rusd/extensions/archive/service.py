"""Serves the Insight.KeysAt and Insight.ArchivedHistory RPCs, which read past revisions, even
compacted ones, from the continuous backup.
"""

from collections.abc import Callable
from typing import Any, Final

from rusd.api import errors
from rusd.api.method_permissions import Access
from rusd.api.pipeline import Call, Pipeline, Read, RejectedError
from rusd.api.rpc import Audit, Rpc
from rusd.auth.store import AuthIdentity
from rusd.extensions.archive.query_client import (
    QUERY_HISTORY,
    QUERY_KEYS_AT,
    QueryClient,
    QueryError,
)
from rusd.pb import insight_pb2 as pb
from rusd.pb.ranges import KeyRange, key_range
from rusd.runtime.steps import Steps
from rusd.runtime.tasks import BackgroundTasks
from rusd.statemachine.authorizer import READ
from rusd.wire.grpc import Code, Status

_SERVICE: Final = "/rusd.Insight/"


class ArchiveQueryService:
    """Serves the RPCs that read past revisions from the continuous backup. It checks the caller's
    permissions, and runs each query in a worker process.
    """

    def __init__(self, pipeline: Pipeline, query_client: QueryClient) -> None:
        self._pipeline = pipeline
        self._query_client = query_client
        self._auth_store = pipeline.authenticator.store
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
        return [
            Rpc(_SERVICE + "KeysAt", keys_at, Access.ANY_USER, Audit.DENIALS, "insight/keysat"),
            Rpc(
                _SERVICE + "ArchivedHistory",
                history,
                Access.ANY_USER,
                Audit.DENIALS,
                "insight/archivedhistory",
            ),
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
        payload = yield from self._query(call, QUERY_KEYS_AT)
        return self._pipeline.header() + payload

    def _history(self, call: Call[pb.ArchivedHistoryRequest]) -> Steps[pb.HistoryResponse]:
        """Returns a key's revisions, including compacted ones."""
        response = pb.HistoryResponse.FromString((yield from self._query(call, QUERY_HISTORY)))
        if self._auth_store.enabled and not self._auth_store.is_root(call.identity):
            for revision in response.revisions:
                revision.ClearField("user")
        return response

    def _query(self, call: Call[Any], kind: int) -> Steps[bytes]:
        """Runs a query in the worker process, and returns its serialized response.

        The query continues if its call is cancelled, because stopping the worker would fail other
        queries.
        """
        if not self._query_client.has_archive:
            raise RejectedError(errors.NO_ARCHIVE)

        async def run(done: Callable[[bytes | Exception], None]) -> None:
            revision = self._pipeline.keyspace.revision
            try:
                done(await self._query_client.query(kind, call.message, revision))
            except QueryError as error:
                done(RejectedError(Status(Code.FAILED_PRECONDITION, f"rusd: {error}")))
            except Exception as error:
                done(error)

        return self._pipeline.wait(call, lambda done: self._tasks.start(run(done)))
