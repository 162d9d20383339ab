"""Starts the worker process for historical queries (`query_worker`) on demand, and talks to it."""

import asyncio
from struct import Struct
from typing import Final, Protocol

from rusd.pb.archive_pb2 import Settings
from rusd.runtime.worker_process import WorkerProcess

REQUEST_HEADER: Final = Struct(">BQI")
"""The header of a request: its kind, the member's revision, and its size in bytes."""
RESPONSE_HEADER: Final = Struct(">BI")
"""The header of a response: its status (0, or 1 for an error message), and its size in bytes."""
QUERY_KEYS_AT = 0
QUERY_HISTORY = 1
QUERY_LOCAL = 2
"""A `LocalQuery`, which reads local backups and needs no archive."""
_IDLE_TIMEOUT_S: Final = 300.0
"""How long the query worker process may be idle before it is stopped. While it runs, it caches the
key history that it loaded for the last query.
"""
_QUERY_TIMEOUT_S: Final = 1800.0
_MAX_WAITING_QUERIES: Final = 16


class QueryError(Exception):
    """A historical query against the archive has failed. The message gives the reason."""


class ArchiveLocation(Protocol):
    """The current URL, key and timeline of the cluster's archive."""

    @property
    def settings(self) -> Settings: ...

    @property
    def timeline(self) -> str: ...


class QueryClient:
    """Sends historical queries to the worker process, one at a time."""

    def __init__(self, location: ArchiveLocation, key_file: str) -> None:
        self._location = location
        self._key_file = key_file
        self._arguments: tuple[str, ...] = ()
        self._worker: WorkerProcess | None = None
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._lock = asyncio.Lock()
        self._waiting = 0
        self._idle_timer: asyncio.TimerHandle | None = None

    @property
    def has_archive(self) -> bool:
        """Whether the cluster has an archive."""
        return bool(self._location.settings.url)

    async def query(self, kind: int, request: bytes, revision: int) -> bytes:
        """Runs a query and returns the serialized response. Raises QueryError.

        `kind` is a `QUERY_` constant, and `revision` is the member's current revision.
        """
        if self._waiting == _MAX_WAITING_QUERIES:
            raise QueryError("too many queries are waiting for the archive: try again later")
        self._waiting += 1
        try:
            async with self._lock:
                return await self._exchange_or_stop(kind, request, revision)
        finally:
            self._waiting -= 1

    async def _exchange_or_stop(self, kind: int, request: bytes, revision: int) -> bytes:
        try:
            async with asyncio.timeout(_QUERY_TIMEOUT_S):
                return await self._exchange(kind, request, revision)
        except (OSError, asyncio.IncompleteReadError, TimeoutError) as error:
            self.stop()
            raise QueryError(f"the archive could not be read: {error!r}") from None
        except asyncio.CancelledError:
            # Stop the worker, or its response to this cancelled query would be taken for the
            # response to the next one.
            self.stop()
            raise

    async def _exchange(self, kind: int, request: bytes, revision: int) -> bytes:
        settings = self._location.settings
        if kind != QUERY_LOCAL and settings.key_id and not self._key_file:
            raise QueryError("the archive is encrypted, and this member has no --archive-key-file")
        arguments = settings.url, self._key_file, self._location.timeline
        if arguments != self._arguments:
            self.stop()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        worker = self._worker
        if worker is None:
            self._arguments = arguments
            worker = self._worker = WorkerProcess(
                "rusd.extensions.archive.query_worker", *arguments
            )
            self._streams = await worker.open_streams()
        assert self._streams is not None
        source, target = self._streams
        if not target.is_closing():
            target.write(REQUEST_HEADER.pack(kind, revision, len(request)) + request)
        try:
            status, size = RESPONSE_HEADER.unpack(await source.readexactly(RESPONSE_HEADER.size))
        except (asyncio.IncompleteReadError, ConnectionError):
            failure = await asyncio.wrap_future(worker.failure) or "the query was interrupted"
            self.stop()
            raise QueryError(f"the archive could not be read: {failure}") from None
        response = await source.readexactly(size)
        self._idle_timer = asyncio.get_running_loop().call_later(_IDLE_TIMEOUT_S, self.stop)
        if status:
            raise QueryError(response.decode())
        return response

    def stop(self) -> None:
        """Terminates the worker process, if it is running."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._worker is not None:
            self._worker.close()
        self._worker = self._streams = None
