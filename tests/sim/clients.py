"""The workloads of the simulated cluster: key-value, watch and lease clients.

Each client checks its responses against the cluster's history.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, Any, Final

from rusd.api.errors import NO_SPACE
from rusd.pb.kv_pb2 import Event
from rusd.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from rusd.wire.grpc import Status
from rusd.wire.inprocess import InProcessStream
from tests.sim.violation import require
from tests.support.methods import UNARY_METHODS

if TYPE_CHECKING:
    from tests.sim.cluster import SimulatedCluster
    from tests.sim.members import SimulatedMember

KEYS: Final = tuple(b"key/%d" % number for number in range(10))
_PREFIX = b"key/"
_RANGE_END = b"key0"
LEASED_KEY_PREFIX: Final = b"lease/"
"""The prefix of the keys that are attached to a lease."""
_MAX_OVERDUE_WRITES: Final = 5
"""Writes, each begun a second or more after the previous one was acknowledged, that one leader may
acknowledge while it keeps a lease whose TTL has run out. Two prove that the outage is over, two
span the grace period, and one allows for a revocation that has to be proposed again."""


class KVWorkload:
    """A client that reads and writes keys which all such clients share.

    It sends the next request when the previous one completes or exceeds
    `Schedule.client_timeout_s`. Late responses are checked too.
    """

    def __init__(self, cluster: SimulatedCluster, name: str, is_read_only: bool = False) -> None:
        self._cluster = cluster
        self.name = name
        self._is_read_only = is_read_only
        self._request_count = 0
        self._seen_revisions: dict[bytes, int] = {}
        """The last mod revision that this client has seen, by key."""

    def send_next_request(self) -> None:
        """Sends a random request to a random member."""
        cluster = self._cluster
        rng = self._cluster.world.rng
        member = cluster.random_member()
        if cluster.is_healed:
            return
        if member is None:
            self._schedule_next_request()
            return
        self._request_count += 1
        value = f"{self.name}.{self._request_count}".encode()
        key = rng.choice(KEYS)
        roll = rng.random()
        request: Any
        if self._is_read_only:
            request = RangeRequest(key=key)
        elif roll < 0.35:
            request = PutRequest(key=key, value=value)
        elif roll < 0.6:
            request = RangeRequest(key=key, serializable=rng.random() < 0.2)
        elif roll < 0.7:
            request = RangeRequest(key=_PREFIX, range_end=_RANGE_END)
        elif roll < 0.92:
            request = self._compare_and_swap(key, value)
        elif rng.random() < 0.3:
            request = DeleteRangeRequest(key=_PREFIX, range_end=_RANGE_END)
        else:
            request = DeleteRangeRequest(key=key)
        self.call(member, request, value, self._schedule_next_request)

    def _compare_and_swap(self, key: bytes, value: bytes) -> TxnRequest:
        """Returns a compare-and-swap on the key's mod revision, as Kubernetes sends it."""
        seen = self._seen_revisions.get(key, 0)
        return TxnRequest(
            compare=[Compare(key=key, target=Compare.MOD, mod_revision=seen)],
            success=[RequestOp(request_put=PutRequest(key=key, value=value))],
            failure=[RequestOp(request_range=RangeRequest(key=key))],
        )

    def _schedule_next_request(self) -> None:
        pause = self._cluster.world.rng.expovariate(1 / self._cluster.schedule.client_pause_s)
        self._cluster.world.call_later(pause, self.send_next_request)

    def call(
        self, member: SimulatedMember, request: Any, value: bytes, on_done: Callable[[], None]
    ) -> None:
        """Sends a request and checks its response. `value` is the value that the request may write.

        `on_done` is called once: at the response or at the client timeout, whichever comes first.
        """
        cluster = self._cluster
        sent_at = self._cluster.world.now
        cluster.trace(self.name, "sends to", member, type(request).__name__, request)
        method = UNARY_METHODS[type(request)]
        callbacks = [on_done]

        def finish_once() -> None:
            if callbacks:
                callbacks.pop()()

        def on_response(response: bytes | Status) -> None:
            cluster.latencies_s.append(cluster.world.now - sent_at)
            if isinstance(response, bytes):
                parsed: Any = method.response.FromString(response)
                self._check_response(request, parsed, sent_at)
                rate = 0 if isinstance(request, RangeRequest) else cluster.schedule.compaction_rate
                if rate and cluster.world.rng.random() < rate and not cluster.is_healed:
                    cluster.compact_at(member, parsed.header.revision)
                if isinstance(request, PutRequest):
                    cluster.check_overdue_leases(member, sent_at)
                elif self._is_read_only and member.member is not None:
                    cluster.count("follower reads", not member.member.consensus.replica.is_leader)
            else:
                cluster.trace(self.name, "receives", response)
                cluster.count("errors")
                if response.message.startswith(NO_SPACE.message):
                    cluster.count("rejected")
                    cluster.rejected_values.append(value)
                    cluster.operator.recover_from_nospace()
            finish_once()

        cluster.world.call_later(cluster.schedule.client_timeout_s, finish_once)
        member.call(method.path, request.SerializeToString(), on_response)

    def _check_response(self, request: Any, response: Any, sent_at: float) -> None:
        cluster = self._cluster
        cluster.trace(self.name, "receives revision", response.header.revision)
        cluster.history.check_response(request, response, sent_at, cluster.world.now)
        cluster.count("responses")
        if cluster.audit_log is not None and isinstance(request, PutRequest):
            cluster.audit_log.require_put(request.key, response.header.revision)
        if isinstance(request, TxnRequest):
            if response.succeeded:
                self._seen_revisions[request.compare[0].key] = response.header.revision
                return
            request = request.failure[0].request_range
            response = response.responses[0].response_range
        if isinstance(request, RangeRequest) and not request.range_end:
            self._seen_revisions[request.key] = response.kvs[0].mod_revision if response.kvs else 0


_PROGRESS_REQUEST: Final = WatchRequest(progress_request=WatchProgressRequest()).SerializeToString()
"""A progress request, which the watch cache of kube-apiserver uses to check that it is current."""


class WatchWorkload:
    """A client that watches a key range and checks that it gets every event once and in order.

    The check also covers reconnections to other members. A compaction may cancel it, or cost it a
    previous value, only if it was not up to date.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        name: str,
        start: bytes,
        end: bytes,
        *,
        reconnect_rate: float = 0.02,
        prev_kv: bool = False,
        is_slow: bool = False,
    ) -> None:
        """`reconnect_rate` is the probability of a needless reconnection in each half second. A
        client that `is_slow` does not read for half of the time.
        """
        self._prev_kv = prev_kv
        self._is_slow = is_slow
        self._snapshots_at_progress: int | None = None
        """How many snapshots the member had installed at this stream's last progress response."""
        self._reconnect_rate = reconnect_rate
        self._cluster = cluster
        self.name = name
        self._start = start
        self._end = end
        self.next_revision = 2
        """The first revision whose events this client may not have received yet."""
        self._stream: InProcessStream | None = None
        self._generation = 0

    def connect(self) -> None:
        """Opens a watch on a random member, starting at `next_revision`."""
        cluster = self._cluster
        member = cluster.random_member()
        if member is None or not member.is_serving:
            cluster.world.call_later(0.3, self.connect)
            return
        self._generation += 1
        self._stream = self._snapshots_at_progress = None
        receiver = self._receiver = _StreamReceiver(self, self._generation)
        self._member = member
        self._machine = member.machine
        cluster.trace(self.name, "watches at", member, "from", self.next_revision)
        request = WatchCreateRequest(
            key=self._start,
            range_end=self._end,
            start_revision=self.next_revision,
            progress_notify=True,
            prev_kv=self._prev_kv,
        )

        def open_stream() -> None:
            if receiver is not self._receiver:
                return  # the member was paused, and this client has connected again
            self._stream = member.stream("/etcdserverpb.Watch/Watch", receiver)
            self._stream.message(WatchRequest(create_request=request).SerializeToString())
            self._stream.message(_PROGRESS_REQUEST)

        member.machine.post(open_stream)
        cluster.world.call_later(0.5, self._poll_connection, self._generation)

    def _poll_connection(self, generation: int) -> None:
        """Reconnects if the member has crashed, and occasionally for no reason."""
        world = self._cluster.world
        if generation != self._generation:
            return
        if not self._machine.alive:
            self._generation += 1
            world.call_later(world.rng.random(), self.connect)
        elif world.rng.random() < self._reconnect_rate and not self._cluster.is_healed:
            if self._stream is not None:
                self._machine.post(self._stream.cancel)
            self._generation += 1
            world.call_later(world.rng.random(), self.connect)
        else:
            if self._is_slow and self._stream is not None:
                self._receiver.congested = world.rng.random() < 0.5 and not self._cluster.is_healed
                self._machine.post(self._stream.notify_writable)
            world.call_later(0.5, self._poll_connection, generation)

    @property
    def _is_up_to_date(self) -> bool:
        """Whether it keeps reading, and no snapshot has skipped events since it had them all."""
        keyspace = self._member.opened.storage.keyspace
        return not self._is_slow and self._snapshots_at_progress == keyspace.installed_snapshots

    def _check_and_clear_prev_kv(self, event: Event) -> None:
        revision = event.kv.mod_revision
        expected = self._cluster.history.key_at(event.kv.key, revision - 1)
        found = event.prev_kv if event.HasField("prev_kv") else None
        is_compacted = revision <= self._member.opened.storage.keyspace.compacted_revision
        is_excused = found is None and is_compacted and not self._is_up_to_date
        require(found == expected or is_excused, self.name, "gets", event, "after", expected)
        event.ClearField("prev_kv")

    def on_message(self, generation: int, data: bytes) -> None:
        """Checks a watch response. One without events asserts that none exist up to its
        revision.
        """
        if generation != self._generation:
            return
        cluster = self._cluster
        response = WatchResponse.FromString(data)
        if response.created:
            return
        if response.canceled:
            require(
                response.compact_revision > self.next_revision and not self._is_up_to_date,
                self.name,
                "was cancelled:",
                response,
            )
            cluster.count("watches compacted")
            self.next_revision = response.compact_revision
            self.on_stream_closed(generation)
            return
        # The entry with the last of these events may still be applying a long request.
        cluster.observe(self._member)
        events = list(response.events)
        if not events:
            self._snapshots_at_progress = self._member.opened.storage.keyspace.installed_snapshots
        for event in events if self._prev_kv else ():
            self._check_and_clear_prev_kv(event)
        last = events[-1].kv.mod_revision if events else response.header.revision
        expected = [
            change.event
            for revision in range(self.next_revision, last + 1)
            for change in cluster.history.changes[revision]
            if self._start <= change.event.kv.key and change.event.kv.key < self._end
        ]
        require(
            events == expected,
            self.name, "at", self._member, "gets", events,
            "after", self.next_revision, "instead of", expected,
        )  # fmt: skip
        cluster.count("events", len(events))
        self.next_revision = last + 1

    def on_stream_closed(self, generation: int) -> None:
        """Reconnects after the stream has closed."""
        if generation == self._generation:
            self._generation += 1
            world = self._cluster.world
            world.call_later(world.rng.random(), self.connect)


class _StreamReceiver:
    """Forwards a stream's messages to its client, tagged with the stream's generation."""

    congested = False

    def __init__(self, owner: WatchWorkload | LeaseWorkload, generation: int) -> None:
        self._owner = owner
        self._generation = generation

    def message(self, data: bytes, /) -> None:
        self._owner.on_message(self._generation, data)

    def finished(self, _status: Status | None, /) -> None:
        self._owner.on_stream_closed(self._generation)


class LeaseWorkload:
    """A client that repeatedly grants a lease, attaches a key, renews the lease and abandons it.

    It checks that the key does not expire early. Each lease has its own key, because a put without
    a response may still be applied later.
    """

    def __init__(self, cluster: SimulatedCluster, name: str, lease: int) -> None:
        self._cluster = cluster
        self.name = name
        self._lease_id = lease
        self.state = "new"
        self._key = b""
        self._generation = 0
        self._renewal_sent_at = 0.0

    def grant_lease(self, max_renewals: int = 10) -> None:
        """Requests a new lease."""
        cluster = self._cluster
        rng = self._cluster.world.rng
        if cluster.is_healed:
            return
        self._lease_id += 1000
        self._key = LEASED_KEY_PREFIX + b"%s/%d" % (self.name.encode(), self._lease_id)
        cluster.lease_clients[self._key] = self
        self._ttl = rng.choice(cluster.schedule.lease_ttls_s)
        self._renewals_left = rng.randint(0, max_renewals)
        self._deleted_at = inf
        """The time at which the lease's key was deleted."""
        self.valid_until = 0.0
        """The time before which the lease must not expire."""
        self.lapses_at = 0.0
        """The time at which the lease expires if the next renewal is scheduled too late; otherwise
        0.
        """
        self.state = "new"
        self._in_flight_count = 1
        """The number of grants and renewals without a response. They may take effect at
        any time.
        """
        self._confirmed_at = inf
        """The time of the last successful response to a grant or renewal."""
        self._overdue_writes: list[float] = []
        member = cluster.random_member()
        if member is None:
            cluster.world.call_later(0.5, self.grant_lease)
            return
        sent_at = cluster.world.now

        def on_granted(response: bytes | Status) -> None:
            if isinstance(response, Status):
                self.state = "unknown"
                cluster.world.call_later(1, self.grant_lease)
                return
            ttl = LeaseGrantResponse.FromString(response).TTL
            require(ttl >= self._ttl, self.name, "got a shorter lease:", ttl)
            self._ttl = ttl
            self.valid_until = sent_at + ttl
            self._in_flight_count = 0
            self._confirmed_at = cluster.world.now
            self._attach_key()

        cluster.trace(self.name, "sends to", member, "a lease grant with TTL", self._ttl)
        request = LeaseGrantRequest(ID=self._lease_id, TTL=self._ttl)
        member.call("/etcdserverpb.Lease/LeaseGrant", request.SerializeToString(), on_granted)

    def _attach_key(self) -> None:
        cluster = self._cluster
        member = cluster.random_member()
        if member is None:
            self.state = "unknown"
            cluster.world.call_later(1, self.grant_lease)
            return

        def on_put_response(response: bytes | Status) -> None:
            if self.state == "new":
                self.state = "unknown" if isinstance(response, Status) else "kept"
            self._renew()

        request = PutRequest(key=self._key, value=self._key, lease=self._lease_id)
        member.call("/etcdserverpb.KV/Put", request.SerializeToString(), on_put_response)

    def _renew(self) -> None:
        """Renews the lease, often early, and sometimes at the last moment."""
        cluster = self._cluster
        world = self._cluster.world
        if not self._renewals_left or cluster.is_healed:
            self.state = "left" if self.state == "kept" else self.state
            cluster.trace(self.name, "abandons its lease, valid until", round(self.valid_until, 3))
            if self.state != "left":
                world.call_later(self._ttl, self.grant_lease)
            return
        self._renewals_left -= 1
        self._generation += 1
        member = cluster.random_member()
        pause = self._ttl * world.rng.choice((0.2, 0.3, 0.8, 1.1))
        self.lapses_at = world.now + self._ttl if pause > self._ttl else 0.0
        world.call_later(pause, self._renew)
        if member is not None and member.is_serving:
            self.send_keep_alive(member)

    def send_keep_alive(self, member: SimulatedMember) -> None:
        """Renews the lease once, at `member`."""
        receiver = _StreamReceiver(self, self._generation)
        self._renewal_sent_at = self._cluster.world.now
        self._in_flight_count += 1

        def send() -> None:
            stream = member.stream("/etcdserverpb.Lease/LeaseKeepAlive", receiver)
            stream.message(LeaseKeepAliveRequest(ID=self._lease_id).SerializeToString())
            stream.half_close()

        member.machine.post(send)

    def on_message(self, generation: int, data: bytes) -> None:
        """Handles a keep-alive response."""
        response = LeaseKeepAliveResponse.FromString(data)
        if self._lease_id == response.ID:
            self._in_flight_count -= 1
            if response.TTL > 0:
                self._confirmed_at = self._cluster.world.now
        if generation == self._generation and response.TTL > 0:
            self.valid_until = max(self.valid_until, self._renewal_sent_at + response.TTL)
            self._check_not_expired_early()
            self._cluster.count("renewals")

    def on_stream_closed(self, generation: int) -> None:
        """Ignores the end of a keep-alive stream: each renewal opens its own."""

    def on_key_deleted(self, key: bytes, now: float) -> None:
        """Records the deletion of a key, and checks that the lease has not expired early."""
        if key != self._key:
            return
        self._deleted_at = now
        self._check_not_expired_early()
        if self.state == "left":
            self._cluster.world.call_later(1, self.grant_lease)
        self.state = "ended"

    def check_overdue(self, inherited_at: float, sent_at: float) -> None:
        """Checks the bound on late expiry (docs/concepts/guarantees.md) after the leader
        acknowledges a write.

        `inherited_at` is when that leader restarted all TTLs, and `sent_at` when the write was
        sent.
        """
        if self.state not in ("kept", "left") or self._in_flight_count:
            return
        cluster = self._cluster
        ttl = self._ttl * (1 + 2 * cluster.schedule.clock_drift)
        expires_at = max(self._confirmed_at, inherited_at) + ttl
        writes = self._overdue_writes = [each for each in self._overdue_writes if each > expires_at]
        if sent_at > (writes[-1] + 1 if writes else expires_at):
            writes.append(cluster.world.now)
        require(
            len(writes) <= _MAX_OVERDUE_WRITES,
            self.name, "still has a lease that expired at", expires_at, "despite writes at", writes,
        )  # fmt: skip

    def _check_not_expired_early(self) -> None:
        tolerance = self._ttl * self._cluster.schedule.clock_drift * 2 + 0.01
        require(
            self._deleted_at >= self.valid_until - tolerance,
            self.name, "lost its lease at", self._deleted_at,
            "although it was valid until", self.valid_until,
        )  # fmt: skip
