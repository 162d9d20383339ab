"""The workloads of the simulated cluster: key-value, watch and lease clients.

Each client checks its responses against the cluster's history.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, Any, Final

from rusd.api.errors import NO_SPACE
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
from tests.methods import UNARY
from tests.sim.violation import require

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster
    from tests.sim.members import SimulatedMember

KEYS: Final = tuple(b"key/%d" % number for number in range(10))
_PREFIX, _END = b"key/", b"key0"
LEASED: Final = b"lease/"
"""The prefix of the keys that are attached to a lease."""
_MAX_OVERDUE_WRITES: Final = 5
"""Writes, each begun a second or more after the previous one was acknowledged, that one leader may
acknowledge while it keeps a lease whose TTL has run out. Two prove that the outage is over, two
span the grace period, and one allows for a revocation that has to be proposed again."""


class Writer:
    """A client that reads and writes keys which all such clients share.

    It sends the next request when the previous one completes or exceeds
    `Schedule.client_timeout_s`. Late responses are checked too.
    """

    def __init__(self, cluster: Cluster, name: str, is_read_only: bool = False) -> None:
        self._cluster, self.name, self._is_read_only = cluster, name, is_read_only
        self._count = 0
        self._seen: dict[bytes, int] = {}
        """The last mod revision that this client has seen, by key."""

    def go_on(self) -> None:
        """Sends a random request to a random member."""
        cluster, draw = self._cluster, self._cluster.world.draw
        member = cluster.some_member()
        if cluster.resting:
            return
        if member is None:
            self._rest()
            return
        self._count += 1
        value = f"{self.name}.{self._count}".encode()
        key, which = draw.choice(KEYS), draw.random()
        request: Any
        if self._is_read_only:
            request = RangeRequest(key=key)
        elif which < 0.35:
            request = PutRequest(key=key, value=value)
        elif which < 0.6:
            request = RangeRequest(key=key, serializable=draw.random() < 0.2)
        elif which < 0.7:
            request = RangeRequest(key=_PREFIX, range_end=_END)
        elif which < 0.92:
            request = self._update(key, value)
        elif draw.random() < 0.3:
            request = DeleteRangeRequest(key=_PREFIX, range_end=_END)
        else:
            request = DeleteRangeRequest(key=key)
        self.call(member, request, value, self._rest)

    def _update(self, key: bytes, value: bytes) -> TxnRequest:
        """Returns a compare-and-swap on the key's mod revision, as Kubernetes sends it."""
        seen = self._seen.get(key, 0)
        return TxnRequest(
            compare=[Compare(key=key, target=Compare.MOD, mod_revision=seen)],
            success=[RequestOp(request_put=PutRequest(key=key, value=value))],
            failure=[RequestOp(request_range=RangeRequest(key=key))],
        )

    def _rest(self) -> None:
        pause = self._cluster.world.draw.expovariate(1 / self._cluster.schedule.client_pause_s)
        self._cluster.world.after(pause, self.go_on)

    def call(
        self, member: SimulatedMember, request: Any, value: bytes, then: Callable[[], None]
    ) -> None:
        """Sends a request and checks its response. `value` is the value that the request may write.

        `on_done` is called once: at the response or at the client timeout, whichever comes first.
        """
        cluster, began = self._cluster, self._cluster.world.now
        cluster.trace(self.name, "sends to", member, type(request).__name__, request)
        method = UNARY[type(request)]
        following = [then]

        def go_on() -> None:
            if following:
                following.pop()()

        def answered(answer: bytes | Status) -> None:
            cluster.waits.append(cluster.world.now - began)
            if isinstance(answer, bytes):
                self._take(request, method.response.FromString(answer), began)
                if isinstance(request, PutRequest):
                    cluster.check_overdue_leases(member, began)
            else:
                cluster.trace(self.name, "receives", answer)
                cluster.count("errors")
                if answer.message.startswith(NO_SPACE.message):
                    cluster.count("rejected")
                    cluster.refused.append(value)
                    cluster.operator.make_room()
            go_on()

        cluster.world.after(cluster.schedule.client_timeout_s, go_on)
        member.call(method.path, request.SerializeToString(), answered)

    def _take(self, request: Any, response: Any, began: float) -> None:
        cluster = self._cluster
        cluster.trace(self.name, "receives revision", response.header.revision)
        cluster.history.judge(request, response, began, cluster.world.now)
        cluster.count("responses")
        if isinstance(request, TxnRequest):
            if response.succeeded:
                self._seen[request.compare[0].key] = response.header.revision
                return
            request = request.failure[0].request_range
            response = response.responses[0].response_range
        if isinstance(request, RangeRequest) and not request.range_end:
            self._seen[request.key] = response.kvs[0].mod_revision if response.kvs else 0


_PROGRESS: Final = WatchRequest(progress_request=WatchProgressRequest()).SerializeToString()
"""A progress request, which the watch cache of kube-apiserver uses to check that it is current."""


class Watcher:
    """A client that watches a key range and checks that it gets every event once and in order.

    The check also covers reconnections to other members.
    """

    congested = False

    def __init__(self, cluster: Cluster, name: str, start: bytes, end: bytes) -> None:
        self._cluster, self.name = cluster, name
        self._start, self._end = start, end
        self.next = 2
        """The first revision whose events this client may not have received yet."""
        self._stream: InProcessStream | None = None
        self._life = 0

    def go_on(self) -> None:
        """Opens a watch on a random member, starting at `next_revision`."""
        cluster = self._cluster
        member = cluster.some_member()
        if member is None or not member.serving:
            cluster.world.after(0.3, self.go_on)
            return
        self._life += 1
        self._stream = None
        receiver = _Receiver(self, self._life)
        self._member, self._machine = member, member.machine
        cluster.trace(self.name, "watches at", member, "from", self.next)
        request = WatchCreateRequest(
            key=self._start, range_end=self._end, start_revision=self.next, progress_notify=True
        )

        def begin() -> None:
            self._stream = member.stream("/etcdserverpb.Watch/Watch", receiver)
            self._stream.message(WatchRequest(create_request=request).SerializeToString())
            self._stream.message(_PROGRESS)

        member.machine.post(begin)
        cluster.world.after(0.5, self._look, self._life)

    def _look(self, life: int) -> None:
        """Reconnects if the member has crashed, and occasionally for no reason."""
        world = self._cluster.world
        if life != self._life:
            return
        if not self._machine.alive:
            self._life += 1
            world.after(world.draw.random(), self.go_on)
        elif world.draw.random() < 0.02 and not self._cluster.resting:
            if self._stream is not None:
                self._machine.post(self._stream.cancel)
            self._life += 1
            world.after(world.draw.random(), self.go_on)
        else:
            world.after(0.5, self._look, life)

    def on_message(self, life: int, data: bytes) -> None:
        """Checks a watch response. One without events asserts that none exist up to its
        revision.
        """
        if life != self._life:
            return
        cluster = self._cluster
        response = WatchResponse.FromString(data)
        if response.created:
            return
        if response.canceled:
            require(response.compact_revision > self.next, self.name, "was cancelled:", response)
            cluster.count("watches compacted")
            self.next = response.compact_revision
            self.on_stream_closed(life)
            return
        # The entry with the last of these events may still be applying a long request.
        cluster.observe(self._member)
        events = list(response.events)
        last = events[-1].kv.mod_revision if events else response.header.revision
        expected = [
            change.event
            for revision in range(self.next, last + 1)
            for change in cluster.history.changes[revision]
            if self._start <= change.event.kv.key and change.event.kv.key < self._end
        ]
        require(
            events == expected,
            self.name, "at", self._member, "gets", events,
            "after", self.next, "instead of", expected,
        )  # fmt: skip
        cluster.count("events", len(events))
        self.next = last + 1

    def on_stream_closed(self, life: int) -> None:
        """Reconnects after the stream has closed."""
        if life == self._life:
            self._life += 1
            world = self._cluster.world
            world.after(world.draw.random(), self.go_on)


class _Receiver:
    """Forwards a stream's messages to its client, tagged with the stream's generation."""

    congested = False

    def __init__(self, owner: Watcher | Holder, life: int) -> None:
        self._owner, self._life = owner, life

    def message(self, data: bytes, /) -> None:
        self._owner.on_message(self._life, data)

    def finished(self, _status: Status | None, /) -> None:
        self._owner.on_stream_closed(self._life)


class Holder:
    """A client that repeatedly grants a lease, attaches a key, renews the lease and abandons it.

    It checks that the key does not expire early. Each lease has its own key, because a put without
    a response may still be applied later.
    """

    def __init__(self, cluster: Cluster, name: str, lease: int) -> None:
        self._cluster, self.name, self._lease = cluster, name, lease
        self.state = "new"
        self._key = b""
        self._life = 0
        self._asked = 0.0

    def go_on(self) -> None:
        """Requests a new lease."""
        cluster, draw = self._cluster, self._cluster.world.draw
        if cluster.resting:
            return
        self._lease += 1000
        self._key = LEASED + b"%s/%d" % (self.name.encode(), self._lease)
        cluster.holders[self._key] = self
        self._ttl = draw.choice(cluster.schedule.lease_ttls_s)
        self._renewals = draw.randint(0, 10)
        self._gone = inf
        """The time at which the lease's key was deleted."""
        self.promised = 0.0
        """The time before which the lease must not expire."""
        self.lapses = 0.0
        """The time at which the lease expires if the next renewal is scheduled too late; otherwise
        0.
        """
        self.state = "new"
        self._unanswered = 1
        """The number of grants and renewals without a response. They may take effect at
        any time.
        """
        self._confirmed_at = inf
        """The time of the last successful response to a grant or renewal."""
        self._overdue_writes: list[float] = []
        member = cluster.some_member()
        if member is None:
            cluster.world.after(0.5, self.go_on)
            return
        began = cluster.world.now

        def granted(answer: bytes | Status) -> None:
            if isinstance(answer, Status):
                self.state = "unknown"
                cluster.world.after(1, self.go_on)
                return
            ttl = LeaseGrantResponse.FromString(answer).TTL
            require(ttl >= self._ttl, self.name, "got a shorter lease:", ttl)
            self._ttl = ttl
            self.promised = began + ttl
            self._unanswered, self._confirmed_at = 0, cluster.world.now
            self._put()

        cluster.trace(self.name, "sends to", member, "a lease grant with TTL", self._ttl)
        request = LeaseGrantRequest(ID=self._lease, TTL=self._ttl)
        member.call("/etcdserverpb.Lease/LeaseGrant", request.SerializeToString(), granted)

    def _put(self) -> None:
        cluster = self._cluster
        member = cluster.some_member()
        if member is None:
            self.state = "unknown"
            cluster.world.after(1, self.go_on)
            return

        def written(answer: bytes | Status) -> None:
            if self.state == "new":
                self.state = "unknown" if isinstance(answer, Status) else "kept"
            self._renew()

        request = PutRequest(key=self._key, value=self._key, lease=self._lease)
        member.call("/etcdserverpb.KV/Put", request.SerializeToString(), written)

    def _renew(self) -> None:
        """Renews the lease, often early, and sometimes at the last moment."""
        cluster, world = self._cluster, self._cluster.world
        if not self._renewals or cluster.resting:
            self.state = "left" if self.state == "kept" else self.state
            cluster.trace(self.name, "abandons its lease, valid until", round(self.promised, 3))
            if self.state != "left":
                world.after(self._ttl, self.go_on)
            return
        self._renewals -= 1
        self._life += 1
        member = cluster.some_member()
        pause = self._ttl * world.draw.choice((0.2, 0.3, 0.8, 1.1))
        self.lapses = world.now + self._ttl if pause > self._ttl else 0.0
        world.after(pause, self._renew)
        if member is None or not member.serving:
            return
        receiver, self._asked = _Receiver(self, self._life), world.now
        self._unanswered += 1

        def begin() -> None:
            stream = member.stream("/etcdserverpb.Lease/LeaseKeepAlive", receiver)
            stream.message(LeaseKeepAliveRequest(ID=self._lease).SerializeToString())
            stream.half_close()

        member.machine.post(begin)

    def on_message(self, life: int, data: bytes) -> None:
        """Handles a keep-alive response."""
        response = LeaseKeepAliveResponse.FromString(data)
        if self._lease == response.ID:
            self._unanswered -= 1
            if response.TTL > 0:
                self._confirmed_at = self._cluster.world.now
        if life == self._life and response.TTL > 0:
            self.promised = max(self.promised, self._asked + response.TTL)
            self._judge()
            self._cluster.count("renewals")

    def on_stream_closed(self, life: int) -> None:
        """Ignores the end of a keep-alive stream: each renewal opens its own."""

    def expired(self, key: bytes, now: float) -> None:
        """Records the deletion of a key, and checks that the lease has not expired early."""
        if key != self._key:
            return
        self._gone = now
        self._judge()
        if self.state == "left":
            self._cluster.world.after(1, self.go_on)
        self.state = "ended"

    def check_overdue(self, inherited_at: float, began: float) -> None:
        """Checks the bound on late expiry (docs/guarantees.md) after the leader acknowledges a
        write.

        `inherited_at` is when that leader restarted all TTLs, and `sent_at` when the write was
        sent.
        """
        if self.state not in ("kept", "left") or self._unanswered:
            return
        cluster = self._cluster
        ttl = self._ttl * (1 + 2 * cluster.schedule.clock_drift)
        runs_out = max(self._confirmed_at, inherited_at) + ttl
        writes = self._overdue_writes = [each for each in self._overdue_writes if each > runs_out]
        if began > (writes[-1] + 1 if writes else runs_out):
            writes.append(cluster.world.now)
        require(
            len(writes) <= _MAX_OVERDUE_WRITES,
            self.name, "still has a lease that expired at", runs_out, "despite writes at", writes,
        )  # fmt: skip

    def _judge(self) -> None:
        tolerance = self._ttl * self._cluster.schedule.clock_drift * 2 + 0.01
        require(
            self._gone >= self.promised - tolerance,
            self.name, "lost its lease at", self._gone,
            "although it was valid until", self.promised,
        )  # fmt: skip
