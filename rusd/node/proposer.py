"""Turns requests into log entries, and applied entries into answers.

Requests that arrive while an entry is on its way form the next batch. A batch is one log entry, one
sync, one write to the tables; a follower sends it to the leader. A request is answered only when
its entry is committed, and applied on this member. A batch is never sent twice, so it is applied at
most once. When a new term shows that a batch is lost, its requests go into a new one.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate, compress
from typing import Any, Final, NamedTuple

from rusd.auth.store import Identity
from rusd.config.go_literals import format_duration
from rusd.mvcc.bulk_delete import Steps
from rusd.mvcc.metadata import Logged
from rusd.node.after_entry import AfterEntryHooks
from rusd.node.environment import REAL, Environment
from rusd.node.errors import (
    ConnectionLostError,
    LaterLevelError,
    LeaderLostError,
    OverloadedError,
    StoppedError,
    TimedOutError,
)
from rusd.node.proposal import Proposal
from rusd.node.raft_transport import Connections
from rusd.node.replica import Replica
from rusd.node.response_header import Headers
from rusd.pb.rpc_pb2 import AlarmRequest, AlarmType
from rusd.raft.confchange import ConfChange, ConfChangeError
from rusd.raft.history import decode_epoch
from rusd.raft.message import Entry, EntryKind, ProposalDroppedError
from rusd.runtime.histogram import REQUEST_SECONDS, SIZES, Histogram, exponential
from rusd.runtime.log import Logger
from rusd.statemachine.apply import Applier, DefectError, Request, Work, without_frames
from rusd.statemachine.entry import MEMBER, Kind, batch_of, encode, encode_identity
from rusd.statemachine.epochs import epoch_row
from rusd.statemachine.membership import MemberChange
from rusd.wire.grpc import Status


class PipelineLimits(NamedTuple):
    waiting_requests: int = 200_000
    waiting_bytes: int = 256 << 20
    entry_requests: int = 1500
    """Most requests in a batch; applying so many holds the loop for about 8 ms."""
    entry_bytes: int = 16 << 20
    """A batch that has this many bytes takes no further request."""
    request_timeout: float = 7.0
    """Seconds until a caller is told that its request timed out."""
    slow_apply: float = 0.1
    """Seconds of applying an entry after which a warning is logged."""
    slow_request: float = 0.3
    """Seconds from arrival to answer after which a request is logged."""
    next_batch: float = 0.003
    """Seconds between two batches while the first is still on its way: about as long as a fast
    cluster needs for one. A shorter time makes smaller batches, which cost more per request."""
    batches: int = 64
    """Most batches on their way at a time."""


class _Batch(NamedTuple):
    """Requests that are on their way together."""

    requests: list[Request]
    started: float
    """When the first of them arrived."""
    sent: float
    size: int
    """Bytes of the entry's data."""
    term: int
    """The Raft term in which the batch was sent. `_UNCERTAIN` if a snapshot may have its changes:
    then it is not sent again.
    """


_UNCERTAIN: Final = 1 << 63


class Pipeline:
    def __init__(
        self,
        applier: Applier,
        replica: Replica,
        connections: Connections,
        headers: Headers,
        status_of: Callable[[Exception], Status],
        log: Logger,
        limits: PipelineLimits,
        environment: Environment = REAL,
    ) -> None:
        self._applier, self._replica = applier, replica
        self._connections, self._headers, self._status_of = connections, headers, status_of
        self._auth, self._level = applier.rights.store, applier.level
        self._log, self.limits = log, limits
        self._loop = asyncio.get_running_loop()
        self._now = environment.now
        self.after_entry = AfterEntryHooks()
        """Called in this order after every entry, when its callers are answered."""
        self.on_epoch: list[Callable[[], None]] = []
        """Called when an EPOCH entry is applied."""
        self.batches = Histogram(SIZES)
        """Requests in the entries that this member proposed."""
        self.applying = Histogram(_APPLYING)
        """Seconds that it took to apply each of these entries."""
        self.write_latency = Histogram(REQUEST_SECONDS)
        """Seconds from the arrival of each entry's oldest request until the entry was applied."""
        self.slow_applies = 0
        """How many of these entries took longer than `PipelineLimits.slow_apply`."""
        self.failures = 0
        """Requests that timed out or were refused."""
        self._waiting: list[Request] = []
        self._waiting_bytes = 0
        self._oldest = 0.0
        self._looks: list[tuple[float, int]] = []
        """Checkpoints: a time, and how many requests waited then. The first N requests in
        `_waiting` are at least as old as the checkpoint with N."""
        self._flush_scheduled = False
        self._pending: dict[int, _Batch] = {}
        self._changes: dict[int, _Change] = {}
        # Random: batches from before a restart may still be in the log, and need other numbers.
        self._sequence = environment.random.getrandbits(62)
        self._sent = 0.0
        self._applied_term = applier.keyspace.log_extent.term
        self._refusal: type[Exception] = OverloadedError
        """The error for a request that finds no room in `_waiting`."""
        self._most_waiting = limits.waiting_requests
        self._ended: type[Exception] | None = None
        """The error for all requests, when no more are taken."""
        self._idle = asyncio.Event()
        self._idle.set()
        self._long: list[Request] | None = None
        """This member's requests in an entry that is applied in steps; None without one."""
        replica.on_leader_change.append(self._leader_changed)
        replica.on_failure.append(lambda _: self._idle.set())
        self._loop.call_later(_LOOK, self._look)

    @property
    def waiting(self) -> tuple[int, int]:
        """How many requests wait for a batch, and their bytes."""
        return len(self._waiting), self._waiting_bytes

    @property
    def under_way(self) -> tuple[int, int]:
        """How many batches are on their way, and their requests."""
        batches = self._pending.values()
        return len(batches), sum(len(batch.requests) for batch in batches)

    # Taking requests.

    def propose(self, kind: int, message: bytes, request: Any, caller: Any, tag: int) -> bool:
        """Takes a request. `caller` gets the answer in a later iteration of the loop; None wants no
        answer. Returns False when the request is refused: then `caller` has got the error already.
        """
        waiting = self._waiting
        if not waiting:
            if self._ended is not None:
                return self._refuse(caller, tag, self._ended())
            self._oldest = self._loop.time()
            if not self._flush_scheduled:
                self._flush_scheduled = True
                self._idle.clear()
                self._loop.call_soon(self._flush)
        if len(waiting) >= self._most_waiting or self._waiting_bytes > self.limits.waiting_bytes:
            return self._refuse(caller, tag, self._refusal())
        self._waiting_bytes += len(message)
        waiting.append((kind, message, request, caller, tag))
        return True

    def raise_alarm(self, alarm: AlarmType, member: int) -> None:
        """Proposes an alarm about a member. All members act on it once it is applied."""
        request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member, alarm=alarm)
        self.propose(Kind.ALARM, request.SerializeToString(), request, None, 0)

    def end_alarm(self, alarm: AlarmType, member: int) -> "asyncio.Future[object]":
        """Proposes the end of an alarm about a member. Returns the `failure` of a `Proposal`."""
        request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member, alarm=alarm)
        proposal = Proposal()
        self.propose(Kind.ALARM, request.SerializeToString(), request, proposal, 0)
        return proposal.failure

    def _refuse(self, caller: Any, tag: int, error: Exception) -> bool:
        self.failures += 1
        if caller is not None:
            caller.fail(tag, self._status_of(error))
        return False

    def refuse(self, refusal: type[Exception]) -> None:
        """Refuses new and waiting requests until `accept` is called. Batches already sent go on."""
        self._refusal, self._most_waiting = refusal, 0
        for _, _, _, caller, tag in self._keep([_is_checkpoint(each) for each in self._waiting]):
            self._refuse(caller, tag, refusal())
        self._check_idle()

    def accept(self) -> None:
        """Takes requests again."""
        self._refusal, self._most_waiting = OverloadedError, self.limits.waiting_requests

    async def change(self, change: MemberChange) -> None:
        """Changes the members, and returns when this member has applied the change. Raises
        MembershipError, ConfChangeError, TimedOutError and StoppedError.
        """
        if self._ended is not None:
            raise self._ended
        self._sequence += 1
        done: asyncio.Future[None] = self._loop.create_future()
        waiting = _Change(change.conf_change(self._replica.id, self._sequence), done)
        self._changes[self._sequence] = waiting
        self._idle.clear()
        waiting.send(self._replica)
        try:
            async with asyncio.timeout(self.limits.request_timeout):
                await done
        except ConfChangeError:
            self._applier.membership.check(change)
            raise
        except TimeoutError:
            raise TimedOutError from None
        finally:
            self._changes = {
                number: each for number, each in self._changes.items() if each is not waiting
            }
            self._check_idle()
            # An error refers to this frame. If the frame referred back to the error, only the
            # garbage collector would free them.
            del done, waiting

    async def idle(self) -> None:
        """Waits until the pipeline is empty. Raises the replica's failure, if it has failed."""
        await self._idle.wait()
        if self._replica.failure is not None:
            raise self._replica.failure

    async def stop(self, timeout: float | None = None) -> None:
        """Refuses new requests, waits for the others, and ends the log's thread."""
        self._ended = self._ended or StoppedError
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self.idle()
        self._replica.stop()
        await self._loop.run_in_executor(None, self._replica.close)

    def give_up(self, reason: type[Exception] = StoppedError) -> None:
        """Fails all requests, also later ones. Batches already sent may still be applied."""
        self._ended = self._ended or reason
        waiting, self._waiting, self._waiting_bytes, self._looks = self._waiting, [], 0, []
        pending, self._pending = self._pending, {}
        for requests in (waiting, *(batch.requests for batch in pending.values())):
            for _, _, _, caller, tag in requests:
                self._refuse(caller, tag, reason())
        for change in self._changes.values():
            if not change.done.done():
                change.done.set_exception(reason())
        self._check_idle()

    # Proposing and applying batches.

    def _flush(self) -> None:
        self._flush_scheduled = False
        self.flush()

    def flush(self) -> None:
        """Sends the waiting requests as a batch, if the batches on their way allow one more.
        `propose` schedules this; a caller without more requests calls it at once.
        """
        if self._level.later_kinds:
            self._refuse_later()
        if not self._waiting:
            return
        replica = self._replica
        if self._pending:
            if replica.busy or (len(self._pending) >= self.limits.batches and self._is_crowded()):
                return
            wait = self._sent + self.limits.next_batch - self._loop.time()
            if wait > 0:
                if not self._flush_scheduled:
                    self._flush_scheduled = True
                    self._loop.call_later(wait, self._flush)
                return
        # A batch for a leader out of reach would be lost: the requests wait for the next leader.
        if replica.is_leader or (replica.leader and self._connections.is_reachable(replica.leader)):
            self._send(replica)

    def _is_crowded(self) -> bool:
        """Whether the batches on their way have reached a limit. Old ones may be lost with their
        leader: they do not count towards the number of batches, but their memory does count.
        """
        limits, since = self.limits, self._loop.time() - _LOST
        batches = self._pending.values()
        return (
            sum(batch.sent > since for batch in batches) >= limits.batches
            or sum(batch.size for batch in batches) > limits.waiting_bytes
        )

    def _send(self, replica: Replica) -> None:
        """Makes a batch of the waiting requests, and proposes it."""
        limits = self.limits
        waiting, size, looks, oldest = self._waiting, self._waiting_bytes, self._looks, self._oldest
        batch = waiting
        if size > limits.entry_bytes or len(batch) > limits.entry_requests:
            batch = self._split()
        else:
            self._waiting, self._waiting_bytes, self._looks = [], 0, []
        if self._auth.enabled:
            batch = _identified(batch)
        self._sequence += 1
        data = encode(batch, replica.id, self._sequence)
        now = self._loop.time()
        self._pending[self._sequence] = _Batch(batch, oldest, now, len(data), replica.raw.term)
        try:
            replica.raw.propose((data,))
        except ProposalDroppedError:
            # The leader is handing over, or has too much uncommitted data: try again later.
            del self._pending[self._sequence]
            self._waiting, self._waiting_bytes, self._looks = waiting, size, looks
            self._oldest = oldest
            return
        self._sent = now
        self.batches.observe(len(batch))
        replica.run()

    def _refuse_later(self) -> None:
        """Refuses the waiting requests that the cluster's feature level does not have yet."""
        later = self._level.later_kinds
        for _, _, _, caller, tag in self._keep([each[0] not in later for each in self._waiting]):
            self._refuse(caller, tag, LaterLevelError())

    def _split(self) -> list[Request]:
        """Takes as many of the waiting requests as fit into one entry."""
        size = taken = 0
        most = min(len(self._waiting), self.limits.entry_requests)
        while taken < most and size < self.limits.entry_bytes:
            size += len(self._waiting[taken][1])
            taken += 1
        batch, self._waiting = self._waiting[:taken], self._waiting[taken:]
        self._waiting_bytes -= size
        # When the oldest of the remaining requests arrived is not known: count from now.
        self._oldest = self._loop.time()
        self._looks = [(seen, count - taken) for seen, count in self._looks if count > taken]
        return batch

    def apply(self, entry: Entry) -> Steps[None] | None:
        """Applies an entry. Returns the steps that are left, if it takes long."""
        begun = self._now()
        data = entry.data
        if entry.term > self._applied_term:
            self._applied_term = entry.term
            self._take_back()
        if entry.kind == EntryKind.CONF_CHANGE:
            self._apply_change(entry)
            return None
        logged, keyspace = self._replica.raw.persisted_index, self._applier.keyspace
        if entry.index > logged:
            keyspace.note_logged(Logged(logged, entry.term))
        elif keyspace.content.logged is not None:
            keyspace.note_logged(None)
        if entry.kind == EntryKind.EPOCH:
            keyspace.set_state(*epoch_row(decode_epoch(entry.index, data)))
            data = b""  # it has no requests
            for callback in self.on_epoch:
                callback()
        origin, sequence = batch_of(data)
        batch = self._pending.pop(sequence, None) if origin == self._replica.id else None
        # The next entry is on its way to the disk while this one is applied.
        self.flush()
        if batch is None:
            work = self._applier.work(entry.term, entry.index, data)
        else:
            work = Work(entry.term, entry.index, batch.requests)
            work.data = data
        steps = self._applier.apply(work)
        try:
            next(steps)
        except StopIteration:
            self._finish_entry(work, batch, begun)
            return None
        self._long = [] if batch is None else batch.requests
        return self._take_steps(steps, work, batch, begun)

    def _take_back(self) -> None:
        """Lets the requests wait again that were lost with the leader of an earlier term. At the
        first entry of a term, no entry of earlier terms is yet to be committed.
        """
        again: list[Request] = []
        looks: list[tuple[float, int]] = []
        for number, batch in list(self._pending.items()):
            if batch.term < self._applied_term:
                del self._pending[number]
                again += [each for each in batch.requests if _may_be_repeated(each)]
                looks.append((batch.started, len(again)))
        if again:
            self._log.info("proposing again what was lost with a leader", requests=len(again))
            self._looks = looks + [(at, count + len(again)) for at, count in self._looks]
            self._waiting = again + self._waiting
            self._waiting_bytes += sum(len(request[1]) for request in again)
            self._loop.call_soon(self.flush)

    def _take_steps(
        self, steps: Steps[None], work: Work, batch: _Batch | None, begun: float
    ) -> Steps[None]:
        yield from steps
        self._long = None
        self._finish_entry(work, batch, begun)

    def interrupt(self) -> None:
        """A snapshot replaces the keyspace, and may have the changes of the batches under way."""
        for number, batch in self._pending.items():
            self._pending[number] = batch._replace(term=_UNCERTAIN)
        unanswered, self._long = self._long or [], None
        self._time_out(unanswered, self._loop.time())

    def _finish_entry(self, work: Work, batch: _Batch | None, begun: float) -> None:
        """Answers the requests of an applied entry, and calls `after_entry`."""
        applied = self._now()
        if batch is not None:
            self._answer(work)
        self._follow_up()
        if batch is None:
            return
        limits, started = self.limits, batch.started
        self.applying.observe(applied - begun)
        self.write_latency.observe(applied - started)
        self.slow_applies += applied - begun > limits.slow_apply
        if applied - begun > limits.slow_apply or applied - started > limits.slow_request:
            self._log_slow(batch.requests, begun - started, applied - begun)

    def _answer(self, work: Work) -> None:
        headers = self._headers
        for caller, tag, revision, body in work.results:
            if caller is not None:
                try:
                    caller.reply(tag, headers.at(revision, body))
                except Exception as error:
                    self._unanswered(caller, tag, error)
        for caller, tag, refusal in work.failures:
            if caller is not None:
                try:
                    caller.fail(tag, self._status_of(refusal))
                except Exception as error:
                    self._unanswered(caller, tag, error)

    def _unanswered(self, caller: Any, tag: int, error: Exception) -> None:
        """Tells a caller that its answer could not be made. The request itself was applied."""
        self._applier.on_defect(error, Kind.BATCH, b"")
        with suppress(Exception):
            caller.fail(tag, self._status_of(DefectError()))

    def _apply_change(self, entry: Entry) -> None:
        """Applies a configuration change; one that the membership refuses changes nothing."""
        change = ConfChange.decode(entry.data)
        of_members = MemberChange.of(change)
        origin = sequence = 0
        refusal: Exception | None = None
        if of_members is not None:
            origin, sequence, wanted = of_members
            refusal = self._applier.change_members(wanted)
        conf_state = self._replica.raw.apply_conf_change(None if refusal else change)
        self._applier.set_conf_state(conf_state)
        self._applier.finish(entry.term, entry.index, entry.data)
        self._replica.conf_changed()
        waiting = self._changes.pop(sequence, None) if origin == self._replica.id else None
        if waiting is not None and not waiting.done.done():
            if refusal is None:
                waiting.done.set_result(None)
            else:
                waiting.done.set_exception(refusal)
        self._follow_up()

    def _follow_up(self) -> None:
        for follow_up in self.after_entry.callbacks:
            follow_up()
        self._check_idle()

    def _check_idle(self) -> None:
        failed = self._replica.failure is not None
        if failed or not (
            self._pending or self._waiting or self._changes or self._long is not None
        ):
            self._idle.set()

    def _log_slow(self, batch: list[Request], waited: float, applying: float) -> None:
        """Logs the largest requests of a batch that took long: to apply, or in all."""
        limits = self.limits
        expected, message = limits.slow_request, "request stats"
        if applying > limits.slow_apply:
            expected, message = limits.slow_apply, "apply request took too long"
        largest = sorted(batch, key=lambda request: len(request[1]), reverse=True)
        for request in largest[:_SLOW_SHOWN]:
            self._log.warn(
                message,
                took=format_duration(waited + applying),
                expected_duration=format_duration(expected),
                waiting_and_syncing=format_duration(waited),
                applying_the_batch=format_duration(applying),
                request=_describe(request),
                requests_in_batch=len(batch),
            )

    # Time-outs, and changes of the leader.

    def _leader_changed(self) -> None:
        # Expiries and checkpoints of leases follow the clock of one leader in one term. They must
        # not be proposed in a later term.
        kept = [not _leaders_alone(request) for request in self._waiting]
        if not all(kept):
            self._keep(kept)
        self._loop.call_soon(self.flush)

    def _keep(self, kept: list[bool]) -> list[Request]:
        """Removes the waiting requests that are not to be kept, and returns them."""
        waiting, counts = self._waiting, list(accumulate(kept, initial=0))
        self._looks = [(at, counts[count]) for at, count in self._looks if counts[count]]
        self._waiting = list(compress(waiting, kept))
        self._waiting_bytes = sum(len(request[1]) for request in self._waiting)
        return [request for request, keep in zip(waiting, kept, strict=True) if not keep]

    def _look(self) -> None:
        """Fails requests that wait for too long. Batches already sent may still be applied."""
        self._loop.call_later(_LOOK, self._look)
        now = self._loop.time()
        overdue = now - self.limits.request_timeout
        late = [number for number, batch in self._pending.items() if batch.started < overdue]
        for number in late:
            batch = self._pending.pop(number)
            self._time_out(batch.requests, batch.started)
        seen = max((count for at, count in self._looks if at < overdue), default=0)
        if seen:
            # Waiting checkpoints of leases never time out: the lessor counts them as pending until
            # they are applied, or another member leads.
            kept = [_is_checkpoint(request) for request in self._waiting[:seen]]
            self._time_out(self._keep(kept + [True] * (len(self._waiting) - seen)), overdue)
        if self._waiting:
            self._looks.append((now, len(self._waiting)))
        for change in self._changes.values():
            change.send(self._replica)
        self.flush()
        self._check_idle()

    def _time_out(self, requests: list[Request], started: float) -> None:
        error: TimedOutError = TimedOutError()
        if started < self._replica.leader_since:
            error = LeaderLostError()
        elif not self._connections.since(started):
            error = ConnectionLostError()
        self.failures += len(requests)
        for _, _, _, caller, tag in requests:
            if caller is not None:
                caller.fail(tag, self._status_of(error))


class _Change:
    """A change of the members. It waits for a leader, and is then sent once."""

    def __init__(self, change: ConfChange, done: "asyncio.Future[None]") -> None:
        self.done = done
        self._change, self._sent = change, False

    def send(self, replica: Replica) -> None:
        if self._sent or not replica.leader:
            return
        try:
            replica.raw.propose_conf_change(self._change)
        except ProposalDroppedError:
            return
        except ConfChangeError as error:
            if not self.done.done():
                self.done.set_exception(without_frames(error))
        self._sent = True
        replica.run()


_APPLYING: Final = exponential(0.0001, 2, 16)
_LOOK: Final = 0.25
"""Seconds between two looks for requests that are overdue or have to be tried again."""

_LOST: Final = 0.5
"""Seconds after which a batch that is not applied may be lost."""

_SLOW_SHOWN: Final = 5


def _identified(batch: list[Request]) -> list[Request]:
    """The batch with an IDENTITY before each request whose caller differs from the one before."""
    identified: list[Request] = []
    last: Identity | None = MEMBER
    noted = b""
    for request in batch:
        caller = request[3]
        # A request accepted before auth was enabled carries no identity: treat it as anonymous.
        identity = MEMBER if caller is None else getattr(caller, "identity", None)
        if identity is not last or not noted:
            last, message = identity, encode_identity(identity)
            if message != noted:
                noted = message
                identified.append((Kind.IDENTITY, message, identity, None, 0))
        identified.append(request)
    return identified


def _leaders_alone(request: Request) -> bool:
    """Whether a request follows from the leader's clock: then only that leader may propose it."""
    return request[0] == Kind.LEASE_EXPIRE or _is_checkpoint(request)


def _may_be_repeated(request: Request) -> bool:
    """Whether a request may go to another leader. An IDENTITY is made anew for each batch."""
    return request[0] != Kind.IDENTITY and not _leaders_alone(request)


def _is_checkpoint(request: Request) -> bool:
    """Whether a request is a leader's own checkpoint of leases; that of a renewal has a caller."""
    return request[0] == Kind.LEASE_CHECKPOINT and request[3] is None


def _describe(request: Request) -> str:
    kind, message, parsed, _, _ = request
    key = getattr(parsed, "key", b"")
    return f"{Kind(kind).name.lower()} key:{key!r} size:{len(message)}"
