"""Detects corruption by comparing the members' key-value hashes, and raises the CORRUPT alarm.

The hash of the history up to a revision is the same on all members that applied the same log. The
leader compares hashes periodically and raises the CORRUPT alarm, which blocks all writes. With the
feature gate InitialCorruptCheck, a member also compares before it serves clients.
"""

import asyncio
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from rusd.maintenance.compactor import Compactor
from rusd.mvcc.backend import DamagedTableError
from rusd.mvcc.errors import KeyspaceError
from rusd.mvcc.hashing import HashResult, hash_history
from rusd.mvcc.keyspace import Keyspace
from rusd.node.errors import DivergedError
from rusd.node.linearizable_read import UNCONFIRMED, Reads
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import CORRUPT
from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.protocol import Method
from rusd.peers.transport import Peers
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.membership import Membership

UNKNOWN: Final = 0
"""The member ID in a CORRUPT alarm when no quorum agrees on a hash, as in etcd."""

_REVISION: Final = struct.Struct(">q")
_RESULT: Final = struct.Struct(">Iqq")
_PATIENCE: Final = 600.0
"""Timeout for another member's hash. Hashing ten million keys takes half a minute."""

_ATTEMPTS: Final = 3
"""Attempts of the initial corruption check. A concurrent compaction makes an attempt fail."""


class CorruptDataError(Exception):
    """The initial corruption check found that this member's data differs from its peers'."""


class HashComparison:
    """Compares this member's key-value hash with the other members', and serves their HASH
    requests.
    """

    def __init__(
        self,
        pipeline: Proposer,
        replica: Replica,
        keyspace: Keyspace,
        membership: Membership,
        reads: Reads,
        peers: Peers,
        compactor: Compactor,
        full_interval_s: float,
        compaction_interval_s: float,
        log: Logger,
    ) -> None:
        """The leader compares all data every `full_interval_s`, and the data up to the last
        compaction every `compaction_interval_s`. An interval of 0 disables that check.
        """
        self._pipeline, self._replica = pipeline, replica
        self._keyspace, self._membership = keyspace, membership
        self._reads, self._peers, self._compactor, self._log = reads, peers, compactor, log
        self._compared = 0
        """The compaction revision that was checked last."""
        checks = (full_interval_s, self.compare), (compaction_interval_s, self.compare_compaction)
        self._tasks = [
            PeriodicTask(interval_s, partial(self._run_check, compare))
            for interval_s, compare in checks
            if interval_s
        ]
        peers.serve(Method.HASH, self._serve)

    def start(self) -> None:
        """Starts the periodic checks. They do nothing while this member is not the leader."""
        for task in self._tasks:
            task.start()

    def stop(self) -> None:
        """Stops the periodic checks, and cancels one that is in progress."""
        for task in self._tasks:
            task.stop()

    async def check_before_serving(self) -> None:
        """Runs the initial corruption check.

        Raises HashMismatchWithPeersError if more peers differ from this member than agree with it.
        """
        for _ in range(_ATTEMPTS):
            own = await self._hash(0)
            found = await self._hashes(own)
            if found:
                differing = sum(each != own.hash for each in found.values())
                if differing > len(found) - differing:
                    local_id = self._membership.local_id
                    raise CorruptDataError(
                        f"{local_id:x} found data inconsistency with peers at revision"
                        f" {own.revision}: {_shown({local_id: own.hash, **found})}"
                    )
                return
        self._log.warn("skipped the initial corruption check: no peer returned a comparable hash")

    async def compare(self) -> None:
        """Compares the hashes at the current revision, if this member is the leader."""
        await self._compare(0)

    async def compare_compaction(self) -> None:
        """Compares the hashes at the last compaction revision, if this member is the leader and has
        not checked that revision yet.
        """
        compacted = self._keyspace.compacted
        if compacted > self._compared and await self._compare(compacted):
            self._compared = compacted
            self._log.info("finished compaction hash check", **{"compact-revision": compacted})

    async def _run_check(self, compare: Callable[[], Awaitable[None]]) -> None:
        try:
            await compare()
        except DamagedTableError as error:
            self._keyspace.on_damage(error)
        except KeyspaceError as error:
            self._log.warn("failed to run the corruption check", error=error)

    async def _compare(self, revision: int) -> bool:
        """Compares the hashes up to `revision` (0: the current one), and raises the CORRUPT alarm
        on a mismatch. Returns whether any peer could be compared.
        """
        if not self._replica.in_charge or self._membership.is_alone:
            return False
        own = await self._hash(revision)
        hashes = await self._hashes(own)
        if not hashes:
            return False
        hashes[self._membership.local_id] = own.hash
        for member in corrupt(hashes, len(self._membership.members)):
            self._log.error(
                "found a hash mismatch between members; raising the CORRUPT alarm",
                **{"member-id": f"{member:x}", "revision": own.revision, "hashes": _shown(hashes)},
            )
            self._pipeline.raise_alarm(CORRUPT, member)
        return True

    async def _hashes(self, own: HashResult) -> dict[int, int]:
        """Returns the comparable peers' hashes by member ID: of those that respond and have the
        same compaction revision.
        """
        others = [member for member in self._membership.members if not self._is_local(member)]
        answers = await asyncio.gather(*[self._ask(member, own.revision) for member in others])
        return {
            member: answer.hash
            for member, answer in zip(others, answers, strict=True)
            if answer is not None and answer[1:] == own[1:]
        }

    def _is_local(self, member: int) -> bool:
        return member == self._membership.local_id

    async def _ask(self, member: int, revision: int) -> HashResult | None:
        body = _REVISION.pack(revision)
        try:
            answer = await self._peers.call(member, Method.HASH, body, _PATIENCE)
            return HashResult(*_RESULT.unpack(answer))
        except (PeerCallError, PeerUnreachableError, TimeoutError, struct.error) as error:
            self._log.info(
                "failed to get a peer's hash for the corruption check",
                **{"remote-peer-id": f"{member:x}", "error": str(error)},
            )
            return None

    async def _serve(self, _member: int, body: bytes) -> bytes:
        try:
            (revision,) = _REVISION.unpack(body)
            # The requester has applied this revision. After a linearizable read, so has this
            # member.
            await self._reads.confirm()
            return _RESULT.pack(*await self._hash(revision))
        except DamagedTableError as error:
            self._keyspace.on_damage(error)
            raise PeerCallError(str(error)) from None
        except (struct.error, KeyspaceError, DivergedError, *UNCONFIRMED) as error:
            raise PeerCallError(str(error) or type(error).__name__) from None

    async def _hash(self, revision: int) -> HashResult:
        """Waits for physical compaction, then hashes in time slices. Raises KeyspaceError."""
        swept: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._compactor.when_swept(
            lambda: None if swept.done() else swept.set_result(None),
            lambda error: None if swept.done() else swept.set_exception(error),
        )
        await swept
        hashing = hash_history(self._keyspace, revision)
        while True:
            try:
                next(hashing)
            except StopIteration as finished:
                result: HashResult = finished.value
                return result
            await asyncio.sleep(0)


def corrupt(hashes: Mapping[int, int], members: int) -> list[int]:
    """Returns the IDs of the members whose hash differs from that of a quorum.

    `hashes` is keyed by member ID, and `member_count` is the size of the cluster. The result is
    `[UNKNOWN_MEMBER_ID]` if the hashes differ and no quorum agrees.
    """
    ((most, count), *others) = Counter(hashes.values()).most_common()
    if not others:
        return []
    if 2 * count <= members:
        return [UNKNOWN]
    return sorted(member for member, value in hashes.items() if value != most)


def _shown(hashes: Mapping[int, int]) -> dict[str, int]:
    return {f"{member:x}": value for member, value in sorted(hashes.items())}
