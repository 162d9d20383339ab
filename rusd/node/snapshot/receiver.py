"""Receives a snapshot from the leader, and replaces this member's keyspace with it."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from rusd.mvcc.backend import DamagedTableError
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
"""Seconds between two attempts to remove a database that is still being read."""


class SnapshotReceiver:
    """The snapshots that this member receives, one at a time."""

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
        """`wanted` tells whether the snapshot of a SNAPSHOT message is of use: this member lacks
        it, and the message is not of an earlier term. `received` gets each snapshot that has
        arrived, and calls its `install` and `swap`, or its `discard`.

        Removes files left over from earlier snapshots. Raises OSError.
        """
        self._applier, self._engine, self._log = applier, engine, log
        self._keyspace, self._membership = keyspace, membership
        self.wanted, self._received = wanted, received
        self._stall = (limits or SnapshotLimits()).stall
        self.on_swap: list[Callable[[int], None]] = []
        """Called after a snapshot has replaced the keyspace, with the revision before that."""
        self.transfers: defaultdict[int, Transfers] = defaultdict(Transfers)
        """By sender."""
        self._member = engine.path.parent
        self._loop = asyncio.get_running_loop()
        self._environment = environment
        self._threads = environment.executor(2, "snapshot-receiver")
        self._staging: Staging | None = None
        """Has the files that have arrived, until the snapshot is complete."""
        self._receiving: tuple[int, asyncio.Task[Any]] | None = None
        """Term and task of the connection on which a snapshot arrives."""
        self._tasks = Tasks()
        self._stopped = False
        for path in remove_leftovers(self._member):
            log.info("removed what was left over of a snapshot", path=str(path))

    async def stop(self) -> None:
        """Ends the transfer, and the removal of old databases: the next start goes on with it."""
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
        """Receives a snapshot on a connection that another member has opened for it."""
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
                # Ids that are no members could be any number: keep no counters for them.
                self.transfers.pop(member, None)

    async def _receive(
        self, member: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        async with asyncio.timeout(self._stall):
            kind, offered = await protocol.read_frame(reader)
        if kind != protocol.SnapshotFrame.OFFER:
            raise PeerProtocolError(f"a frame of kind {kind} in a snapshot")
        # On a thread: an offer may name many files.
        offer = await self._run(partial(protocol.decode_offer, offered))
        message = offer.message
        snapshot = message.snapshot
        if message.kind != MessageKind.SNAPSHOT or snapshot is None or message.sender != member:
            raise PeerProtocolError("an offer of a snapshot without one")
        if self._stopped or not self.wanted(message):
            raise protocol.SnapshotError("it is of no use here")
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
        """Takes the files that `staging` lacks, and opens the database that they make."""
        run = partial(self._loop.run_in_executor, staging.thread)
        have = await run(staging.begin, offer.files)
        # The sender now waits for HAVE, so no bytes are on their way to the stream's reader.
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
        """Opens the database that has arrived. The next snapshot begins with an empty folder."""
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
            if isinstance(error, DamagedTableError):
                raise protocol.CorruptSnapshotError(f"it is corrupt: {error}") from error
            raise protocol.SnapshotError(f"it cannot be opened: {error}") from error
        finally:
            staging.thread.shutdown(wait=False)

    async def _take_turn(self, term: int) -> None:
        """Cancels the snapshot that is being received, so that there is only one at a time. The
        latest term wins, and within a term the latest connection. Raises SnapshotError when an
        earlier term asks.
        """
        while self._receiving is not None:
            under_way, task = self._receiving
            if term < under_way:
                raise protocol.SnapshotError("one of a later term is being received")
            task.cancel()
            await asyncio.wait((task,))

    def _swap(self, prepared: Prepared) -> None:
        """Exchanges this member's keyspace and leases with the prepared ones."""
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
                "applied-index": self._keyspace.log_extent.position,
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
        """Removes a database when nothing reads it. A closed one may still write for a while."""
        while not self._stopped and not await self._run(partial(remove_database, folder)):
            await asyncio.sleep(_LOOK)


def _take_pieces(staging: Staging, channel: Channel) -> dict[int, int]:
    """Writes the pieces that arrive to `staging`, and returns the files' checksums. Blocks."""
    while True:
        kind, payload = channel.receive()
        if kind == protocol.SnapshotFrame.CHECKSUMS:
            return protocol.decode_checksums(payload)
        if kind != protocol.SnapshotFrame.PIECE:
            raise PeerProtocolError(f"a frame of kind {kind} in a snapshot")
        staging.write(*protocol.decode_piece(payload))


async def _say_working(writer: asyncio.StreamWriter, interval: float) -> None:
    """Sends WORKING frames, so that the sender does not give up yet."""
    while not writer.is_closing():
        writer.write(protocol.frame(protocol.SnapshotFrame.WORKING))
        await asyncio.sleep(interval)
