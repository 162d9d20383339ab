"""A message schedule that loses an acknowledged write if a follower truncates its log too eagerly.

A is the leader of A, F and G. F was disconnected, and receives the log in several messages, some of
them twice and in order, as on one connection. A write reaches A and F, a quorum, and is
acknowledged to its client. Then one more duplicate reaches F, and A is lost permanently. F and G
are a quorum, so they must still have the write.

A follower loses it if it deletes all entries after those of a message; it may delete only
conflicting ones (figure 2, AppendEntries 3). PySyncObj 0.3.17 deletes them all. It was the
alternative for rusd's replication, and this bug is why rusd has its own Raft core.
"""

import collections
import sys
from collections.abc import Callable, Iterator

import pysyncobj.syncobj
import pytest
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from rusd.raft.message import MessageKind
from tests.support.inprocess_member import ManualClock
from tests.support.raft.network import ELECTION_TICKS, RaftTestNetwork

A = 1
F = 2
G = 3
_VALUE = "x" * 40_000
"""Two of these fill a message of PySyncObj's default batch size, 64 KiB."""


def test_acknowledged_write_survives_duplicate_append() -> None:
    net = RaftTestNetwork((A, F, G), max_message_bytes=0)
    leader = net.elect(A)
    net.isolate(F)
    leader.propose(*(b"old-%d" % number for number in range(10)))
    net.settle()
    assert leader.node.commit == leader.node.last_index

    # G disconnects and F reconnects. A learns F's last index, and queues one message per entry.
    net.isolate(G)
    leader.node.report_unreachable(F)
    leader.propose(b"precious")
    net.deliver(MessageKind.APPEND)
    net.deliver(MessageKind.APPEND_REPLY)
    first_copy = [m for m in net.in_flight if m.kind == MessageKind.APPEND]
    assert len(first_copy) >= 10
    # A presumes its messages lost, and starts to resend them.
    leader.node.report_unreachable(F)
    leader.propose(b"later")
    second_copy = [m for m in net.in_flight if m.kind == MessageKind.APPEND][len(first_copy) :]
    assert second_copy
    assert second_copy[0].entries == first_copy[0].entries

    # F accepts the whole first copy. A commits and responds to the client.
    net.in_flight.clear()
    for message in first_copy:
        net[F].step(message)
    net.deliver(MessageKind.APPEND_REPLY)
    assert b"precious" in leader.values

    # One more message reaches F, and A is gone.
    net[F].step(second_copy[0])
    net.heal()
    net.isolate(A)
    assert net[F].node.last_index == first_copy[-1].entries[-1].index
    net.tick(5 * ELECTION_TICKS)
    for member in (F, G):
        assert net[member].values == leader.values


class InOrderTransport(Transport):
    """A PySyncObj transport that delivers messages in order, when the test requests it."""

    network: dict[str, "InOrderTransport"] = {}
    ready = True

    def __init__(self, sync_obj: SyncObj, me: Node, others: list[Node]) -> None:
        super().__init__(sync_obj, me, others)
        self.me = me
        self.inbox: dict[str, collections.deque[object]] = collections.defaultdict(
            collections.deque
        )
        self.network[me.id] = self

    def waitReady(self) -> None:  # noqa: N802 - PySyncObj's name
        ...

    def addNode(self, node: Node) -> None:  # noqa: N802
        ...

    def dropNode(self, node: Node) -> None:  # noqa: N802
        ...

    def destroy(self) -> None: ...

    def send(self, node: Node, message: object) -> bool:
        self.network[node.id].inbox[self.me.id].append(message)
        return True

    def deliver(self, sender: Node, count: int = sys.maxsize) -> None:
        queue = self.inbox[sender.id]
        while queue and count:
            self._onMessageReceived(sender, queue.popleft())
            count -= 1


class PySyncObjStore(SyncObj):
    def __init__(self, node: Node, others: list[Node]) -> None:
        self.data: dict[str, str] = {}
        conf = SyncObjConf(
            autoTick=False,
            raftMinTimeout=0.4,
            raftMaxTimeout=0.5,
            appendEntriesPeriod=0.05,
        )
        super().__init__(node, others, conf=conf, transportClass=InOrderTransport)

    @replicated
    def put(self, key: str, value: str) -> None:
        self.data[key] = value


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[ManualClock]:
    clock = ManualClock()
    monkeypatch.setattr(pysyncobj.syncobj, "monotonicTime", clock)
    yield clock
    InOrderTransport.network.clear()


def connect(one: Node, other: Node, connected: bool = True) -> None:
    for me, peer in ((one, other), (other, one)):
        transport = InOrderTransport.network[me.id]
        (transport._onNodeConnected if connected else transport._onNodeDisconnected)(peer)


def until(condition: Callable[[], bool], step: Callable[[], None]) -> None:
    for _ in range(1000):
        if condition():
            return
        step()
    raise AssertionError("the condition was never reached")


def test_pysyncobj_loses_acknowledged_write(clock: ManualClock) -> None:
    node_a, node_f, node_g = nodes = [Node("A"), Node("F"), Node("G")]
    a, f, g = (PySyncObjStore(node, [other for other in nodes if other != node]) for node in nodes)
    net = InOrderTransport.network

    def run(one: PySyncObjStore, other: PySyncObjStore) -> None:
        for store in (one, other):
            clock.now += 0.01
            store.doTick(0)
            net[other.selfNode.id].deliver(one.selfNode)
            net[one.selfNode.id].deliver(other.selfNode)

    # A leads and commits ten writes with G; F is away.
    connect(node_a, node_g)
    clock.now += 1
    a.doTick(0)
    until(a._isLeader, lambda: run(a, g))
    for number in range(10):
        a.put(f"old-{number}", _VALUE)
    until(lambda: len(a.data) == 10, lambda: run(a, g))

    # G goes away, F comes back. A queues the log for F, in several messages.
    connect(node_a, node_g, connected=False)
    net["F"].inbox.clear()
    connect(node_a, node_f)
    results: list[int] = []
    a.put("precious", _VALUE, callback=lambda _, reason: results.append(reason))
    for _ in range(2):
        clock.now += 0.06
        a.doTick(0)
    first_copy = len(net["F"].inbox["A"])

    # F's acknowledgement makes A queue the rest a second time.
    net["F"].deliver(node_a, 1)
    net["A"].deliver(node_f, 1)
    clock.now += 0.06
    a.doTick(0)

    # F accepts the whole first copy. A commits and responds to the client.
    net["F"].deliver(node_a, first_copy - 1)
    net["A"].deliver(node_f)
    until(lambda: bool(results), lambda: a.doTick(0))
    assert results == [FAIL_REASON.SUCCESS]
    held = f._getRaftLogSize()

    # One more message reaches F, and A is gone.
    net["F"].deliver(node_a, 1)
    assert f._getRaftLogSize() < held
    connect(node_a, node_f, connected=False)
    net["F"].inbox.clear()
    net["G"].inbox.clear()
    connect(node_f, node_g)
    until(lambda: f._isLeader() or g._isLeader(), lambda: run(f, g))
    for _ in range(100):
        run(f, g)
    assert "old-9" in g.data
    assert "precious" not in f.data
    assert "precious" not in g.data
