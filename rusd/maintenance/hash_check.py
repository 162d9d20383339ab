"""Compares a hash of all current keys and values with the other voters, slowly and by default.

It finds what the summaries (`summary_check.py`) cannot, such as another value of the same length.
Unlike etcd's check (`corruption_check.py`), it raises no alarm, so one wrong member does not stop
the others' writes. Each member judges only itself: if a quorum of witnesses agrees on another hash,
it stops as for any corruption, and is replaced. Any other difference is only reported.

A copy is no witness, and a member cannot know what its data was once copied from. So it becomes a
witness only when every voter has had the same hash as its current database.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from rusd.diagnosis.findings import Finding
from rusd.diagnosis.hashes import find_corrupt_members
from rusd.diagnosis.problems import Problem
from rusd.maintenance.job import MemberJob, Parts
from rusd.maintenance.summary_check import stop_as_corrupt
from rusd.mvcc.store.errors import BackendError, KeyspaceError
from rusd.mvcc.store.hashing import hash_keys
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.pb.peer_pb2 import KeysHashRequest, KeysHashResponse
from rusd.peers.errors import PeerCallError
from rusd.peers.handshake import decode_position, encode_position
from rusd.peers.protocol import PeerMethod
from rusd.peers.typed_rpc import PeerRpc
from rusd.raft.history import Relation
from rusd.runtime.tasks import run_steps

_KEYS_HASH: Final = PeerRpc(PeerMethod.KEYS_HASH, KeysHashRequest, KeysHashResponse)
_RETRY_INTERVAL_S: Final = 3600.0
"""The delay of the first comparison, and of the next after one with which not all voters agreed."""
_PAUSE_S: Final = 0.02
"""The pause after each step of about 1 ms, so that a hash takes 5 % of the event loop's time."""
_PEER_TIMEOUT_S: Final = 3600.0
"""At that pace, hashing ten million keys takes ten minutes."""


class HashChecker(MemberJob):
    """Compares this member's hash every `--scrub-interval`, and serves the others' requests."""

    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._confirmed_database: Path | None = None
        self._due_at = 0.0
        self._differing: list[int] = []
        """The voters whose hash differed when they last responded."""
        if interval_s := parts.config.scrub_interval:
            # Each member hashes once for each of the others. They should not all do so at once.
            spread = parts.environment.random.uniform(0.5, 1)
            self._every(spread * min(interval_s, _RETRY_INTERVAL_S), self._compare_when_due)
        _KEYS_HASH.serve(parts.peers, self._serve_hash)

    def findings(self) -> Iterator[Finding]:
        for member in self._differing:
            if member in self._membership.members:
                message = f"member {member:x} has other keys or values, by their hash"
                yield Problem.DATA_DIFFERS.found(message, subject=f"hash of {member:x}")

    async def _compare_when_due(self) -> None:
        if self._loop.time() >= self._due_at or self._confirmed_database != self._engine.path:
            await self.compare()

    async def compare(self) -> None:
        """Compares the current keys, and stops this member if a quorum contradicts it."""
        local_id = self._replica.id
        voters = {each.ID for each in self._membership.voters}
        others = sorted(voters - {local_id})
        if not others:
            return
        try:
            await self._reads.confirm()
        except UNCONFIRMED_READ_ERRORS:
            return
        database = self._engine.path
        revision = self._keyspace.revision
        commit = encode_position(self._replica.raw.commit_position())
        request = KeysHashRequest(revision=revision, commit=commit)
        # All members begin at once, because the revision may be compacted before a hash is done.
        own, responses = await asyncio.gather(
            self._hash(revision), _KEYS_HASH.ask_all(self._peers, others, request, _PEER_TIMEOUT_S)
        )
        if own is None or self._engine.path != database:
            return
        differing = [each for each in responses if responses[each].hash != own]
        self._differing = differing + [each for each in self._differing if each not in responses]
        witnesses = {each: found.hash for each, found in responses.items() if found.is_witness}
        learners = {local_id} - voters
        # Safety: unless a quorum of witnesses agrees, this member may have the good copy.
        if local_id in find_corrupt_members(witnesses | {local_id: own}, len(others) + 1, learners):
            reason = f"a quorum contradicts the hash of this member's keys at revision {revision}"
            stop_as_corrupt(self._replica, self._data_dir, reason, self._log)
        elif not differing and len(responses) == len(others):
            self._confirmed_database = database
            self._due_at = self._loop.time() + self._config.scrub_interval

    async def _serve_hash(self, _member: int, request: KeysHashRequest) -> KeysHashResponse:
        try:
            await self._reads.confirm()
        except UNCONFIRMED_READ_ERRORS as error:
            raise PeerCallError(type(error).__name__) from None
        relation = self._replica.raw.compare_position(decode_position(request.commit))
        database = self._engine.path
        # Safety: with another history, the hashes could differ without any corruption.
        if relation is not Relation.CONTAINS or (own := await self._hash(request.revision)) is None:
            raise PeerCallError("this member has no comparable hash")
        return KeysHashResponse(hash=own, is_witness=database == self._confirmed_database)

    async def _hash(self, revision: int) -> int | None:
        """Returns the hash of the keys at `revision`; None if it cannot be computed now."""
        if not self._role.has_complete_copy:
            # The members of a standby may have installed different parts of one revision.
            return None
        database = self._engine.path
        try:
            result = await run_steps(hash_keys(self._keyspace, revision), _PAUSE_S)
        except KeyspaceError:
            return None
        except BackendError as error:
            # A snapshot that is installed meanwhile closes the database.
            if self._engine.path == database:
                self._keyspace.report_read_error(error)
            return None
        return result.hash
