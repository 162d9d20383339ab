"""Receives a snapshot from the leader, and replaces this member's keyspace with it."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from rusd.mvcc.backend import CorruptBackendError
from rusd.mvcc.keyspace import Keyspace
from rusd.node.environment import REAL, Environment
from rusd.node.snapshot import protocol
from rusd.node.snapshot.channel import CUT_OFF, Channel
from rusd.node.snapshot.limits import SnapshotLimits
from rusd.node.snapshot.staging import Prepared, Staged, Staging, remove_database
from rusd.node.snapshot.stats import Transfers
from rusd.peers.errors import PeerProtocolError
from rusd.raft.message import Message, MessageKind, Snapshot
from rusd.runtime.log import Logger
from rusd.runtime.tasks import Tasks
from rusd.statemachine.apply import Applier
from rusd.statemachine.membership import Membership
from rusd.storage.datadir import remove_leftovers
from rusd.storage.engine import Engine

T = TypeVar("T")

_LOOK: Final = 0.25
"""The interval between attempts to delete a database that is still being read."""


class SnapshotReceiver:
    """Receives snapshots from the leader, one at a time, and stages them for installation."""

    def __init__(
        self,
        applier: Applier,
        keyspace: Keyspace,
        membership: Membership,
        engine: Engine,
        wanted: Callable[[Message], bool],
        received: Callable[[Message, Staged], None],
        log: Logger,
        limits: SnapshotLimits | None = None,
        environment: Environment = REAL,
    ) -> None:
        """Removes the files left over from earlier snapshots. Raises OSError.

        `wanted` returns whether a SNAPSHOT message is still needed: this member lacks its index,
        and its term is not stale. `received` gets each complete snapshot, and must call either its
        `install` and `swap`, or its `discard`.
        """
        self._applier, self._engine, self._log = applier, engine, log
        self._keyspace, self._membership = keyspace, membership
        self.wanted, self._received = wanted, received
        self._stall = (limits or SnapshotLimits()).stall
        self.on_swap: list[Callable[[int], None]] = []
        """Called with the previous revision after a snapshot has replaced the keyspace."""
        self.transfers: defaultdict[int, Transfers] = defaultdict(Transfers)
        """The transfer statistics by sender ID."""
        self._member = engine.path.parent
        self._loop = asyncio.get_running_loop()
        self._environment = environment
        self._threads = environment.executor(2, "snapshot-receiver")
        self._staging: Staging | None = None
        """Holds the files received so far, across connections, until the snapshot is complete."""
        self._receiving: tuple[int, asyncio.Task[Any]] | None = None
        """The Raft term and the task of the transfer in progress."""
        self._tasks = Tasks()
        self._stopped = False
        for path in remove_leftovers(self._member):
            log.info("removed leftover snapshot files", path=str(path))

    async def stop(self) -> None:
        """Cancels the current transfer and stops deleting old databases. The next start deletes
        them.
        """
        self._stopped = True
        if self._receiving is not None:
            self._receiving[1].cancel()
        if self._tasks:
            await asyncio.wait([*self._tasks], timeout=self._stall)
        if self._staging is not None:
            self._staging.thread.shutdown(wait=False)
        self._threads.shutdown(wait=False)

    def _run(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        return self._loop.run_in_executor(self._threads, work)

    async def receive(
        self, member: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Receives one snapshot on a connection that `member` has opened. Failures are logged and
        reported to it.
        """
        counted, began = self.transfers[member], self._loop.time()
        counted.under_way += 1
        try:
            await self._receive(member, reader, writer)
            counted.succeeded += 1
            counted.seconds.observe(self._loop.time() - began)
        except (*CUT_OFF, protocol.SnapshotError) as error:
            self._log.warn(
                "failed to receive a snapshot",
                **{"remote-peer-id": f"{member:x}", "error": str(error)},
            )
            counted.failed += 1
            if not writer.is_closing():
                refusal = protocol.encode_refusal(error)
                writer.write(protocol.frame(protocol.SnapshotFrame.REFUSED, refusal))
        finally:
            counted.under_way -= 1
            if member not in self._membership.members and not counted.under_way:
                # Keep no statistics for non-members, because there could be any number of such IDs.
                self.transfers.pop(member, None)

    async def _receive(
        self, member: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        async with asyncio.timeout(self._stall):
            kind, offered = await protocol.read_frame(reader)
        if kind != protocol.SnapshotFrame.OFFER:
            raise PeerProtocolError(f"unexpected snapshot frame of kind {kind}")
        # Decode on a thread, because a manifest may list many files.
        offer = await self._run(partial(protocol.decode_offer, offered))
        message = offer.message
        snapshot = message.snapshot
        if message.kind != MessageKind.SNAPSHOT or snapshot is None or message.sender != member:
            raise PeerProtocolError("snapshot manifest lacks a valid SNAPSHOT message")
        if self._stopped or not self.wanted(message):
            raise protocol.SnapshotError("the receiver does not need the snapshot")
        await self._take_turn(message.term)
        began, task = self._loop.time(), asyncio.current_task()
        assert task is not None
        self._receiving = (message.term, task)
        try:
            if self._staging is None:
                self._staging = Staging(self._member, snapshot.index, self._environment)
            staging = self._staging
            prepared = await self._take_content(staging, offer, snapshot, writer)
        finally:
            self._receiving = None
        self._log.info(
            "received a snapshot",
            **{
                "remote-peer-id": f"{member:x}",
                "snapshot-index": snapshot.index,
                "bytes": offer.size,
                "took": self._loop.time() - began,
            },
        )
        # The core installs the snapshot only if these epochs extend its committed history.
        snapshot = replace(snapshot, epochs=prepared.epochs)
        staged = Staged(
            snapshot,
            staging.folder,
            partial(self._swap, prepared),
            partial(self._retire, prepared, staging.folder),
        )
        self._received(replace(message, snapshot=snapshot), staged)
        writer.write(protocol.frame(protocol.SnapshotFrame.DONE))
        await writer.drain()

    async def _take_content(
        self,
        staging: Staging,
        offer: protocol.Offer,
        snapshot: Snapshot,
        writer: asyncio.StreamWriter,
    ) -> Prepared:
        """Receives the files that `staging` lacks, then verifies and opens the resulting
        database.
        """
        run = partial(self._loop.run_in_executor, staging.thread)
        have = await run(staging.begin, offer.files)
        # The sender is now waiting for HAVE, so no bytes are in flight to the stream's reader.
        channel = Channel.of(writer, self._stall)
        try:
            writer.write(
                protocol.frame(protocol.SnapshotFrame.HAVE, protocol.encode_checksums(have))
            )
            checksums = await channel.finished(run(_take_pieces, staging, channel))
            working = self._tasks.start(_say_working(writer, self._stall / 4))
            try:
                await run(staging.finish, checksums)
                return await self._prepare(staging, snapshot)
            finally:
                working.cancel()
        finally:
            channel.close()

    async def _prepare(self, staging: Staging, snapshot: Snapshot) -> Prepared:
        """Verifies and opens the received database. The next snapshot starts with an empty
        directory.
        """
        cluster_row = self._membership.cluster_row()
        preparing = self._loop.run_in_executor(
            staging.thread, staging.prepare, snapshot, cluster_row, self._engine.is_small
        )
        self._staging = None
        try:
            return await asyncio.shield(preparing)
        except asyncio.CancelledError:
            preparing.add_done_callback(partial(self._give_up, staging.folder))
            raise
        except Exception as error:  # rocksdict has no exception class of its own for corrupt data
            # A reference to the error keeps its frames, and with them the database open.
            del preparing
            if not self._stopped:
                self._tasks.start(self._remove(staging.folder))
            if isinstance(error, CorruptBackendError):
                raise protocol.CorruptSnapshotError(f"the snapshot is corrupt: {error}") from error
            raise protocol.SnapshotError(f"failed to open the snapshot: {error}") from error
        finally:
            staging.thread.shutdown(wait=False)

    async def _take_turn(self, term: int) -> None:
        """Cancels the transfer in progress, so that only one runs at a time.

        The highest term wins, and within a term the newest connection. Raises SnapshotError if
        `term` is lower than that of the transfer in progress.
        """
        while self._receiving is not None:
            under_way, task = self._receiving
            if term < under_way:
                raise protocol.SnapshotError("a snapshot of a later term is being received")
            task.cancel()
            await asyncio.wait((task,))

    def _swap(self, prepared: Prepared) -> None:
        """Replaces this member's keyspace and leases with the snapshot's, and deletes the old
        database.
        """
        before = self._keyspace.revision
        self._engine.exchange(prepared.engine)
        self._applier.take(prepared.keyspace, prepared.lessor)
        # After the exchange `prepared` holds the old database.
        self._retire(prepared, prepared.engine.path)
        for follow_up in self.on_swap:
            follow_up(before)
        self._log.info(
            "installed a snapshot",
            **{
                "applied-index": self._keyspace.consistent_index.position,
                "current-revision": self._keyspace.revision,
            },
        )

    def _give_up(self, folder: Path, preparing: "asyncio.Future[Prepared]") -> None:
        if preparing.exception() is None:
            self._retire(preparing.result(), folder)

    def _retire(self, prepared: Prepared, folder: Path) -> None:
        if not self._stopped:  # the next start removes it
            self._tasks.start(self._close_and_remove(prepared, folder))

    async def _close_and_remove(self, prepared: Prepared, folder: Path) -> None:
        await self._run(prepared.close)
        del prepared
        await self._remove(folder)

    async def _remove(self, folder: Path) -> None:
        """Deletes a database once nothing reads it. A closed one may still write for a while."""
        while not self._stopped and not await self._run(partial(remove_database, folder)):
            await asyncio.sleep(_LOOK)


def _take_pieces(staging: Staging, channel: Channel) -> dict[int, int]:
    """Writes incoming chunks to `staging`, and returns the sender's checksums. Blocks."""
    while True:
        kind, payload = channel.receive()
        if kind == protocol.SnapshotFrame.CHECKSUMS:
            return protocol.decode_checksums(payload)
        if kind != protocol.SnapshotFrame.PIECE:
            raise PeerProtocolError(f"unexpected snapshot frame of kind {kind}")
        staging.write(*protocol.decode_piece(payload))


async def _say_working(writer: asyncio.StreamWriter, interval: float) -> None:
    """Sends WORKING frames as keepalives, so that the sender does not time out."""
    while not writer.is_closing():
        writer.write(protocol.frame(protocol.SnapshotFrame.WORKING))
        await asyncio.sleep(interval)
