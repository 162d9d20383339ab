"""The network of the core simulation. It delays, reorders, drops and duplicates messages.

Links can be cut in one or both directions. PROPOSE is never duplicated: real members send each
message once on one connection, so the core does not have to detect a duplicate proposal.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from rusd.raft.message import Message, MessageKind
from tests.sim.core.schedule import TICK

if TYPE_CHECKING:
    from tests.sim.core.cluster import CoreCluster
    from tests.sim.core.member import CoreMember

MAX_DELAY_MILLITICKS: Final = 20 * TICK
"""The maximum latency of a message."""


class CoreNetwork:
    """Delivers messages between Raft cores, except for the (sender, receiver) pairs in
    `cut_links`.
    """

    def __init__(self, world: CoreCluster) -> None:
        schedule = world.schedule
        self._world = world
        self._rng = world.rng
        self.cut_links: set[tuple[int, int]] = set()
        self.delay = schedule.delay
        self.long_delay_rate = schedule.long_delay_rate
        self.drop_rate = schedule.drop_rate
        self.duplicate_rate = schedule.duplicate_rate
        self.snapshot_delay = schedule.snapshot_delay
        self.snapshot_loss_rate = schedule.snapshot_loss_rate

    def heal(self) -> None:
        """Ends all network faults."""
        self.cut_links.clear()
        self.delay = min(self.delay, TICK // 5)
        self.long_delay_rate = self.drop_rate = self.duplicate_rate = 0.0
        self.snapshot_delay = min(self.snapshot_delay, 2 * TICK)
        self.snapshot_loss_rate = 0.0

    def isolate(self, member: int, others: list[int], inbound: bool, outbound: bool) -> None:
        """Cuts a member off from others."""
        for other in others:
            if inbound:
                self.cut_links.add((other, member))
            if outbound:
                self.cut_links.add((member, other))

    def send(self, sender: CoreMember, message: Message) -> None:
        """Sends a message, which may be delayed, dropped or duplicated."""
        world = self._world
        rng = self._rng
        if message.kind == MessageKind.SNAPSHOT:
            self._send_snapshot(sender, message)
            return
        if (message.sender, message.to) in self.cut_links or rng.random() < self.drop_rate:
            world.count("dropped")
            if rng.random() < 0.2:
                world.call_later(
                    TICK // 10, sender.report_unreachable, sender.incarnation, message.to
                )
            return
        world.call_later(self._draw_latency(), self._deliver, message)
        if message.kind != MessageKind.PROPOSE and rng.random() < self.duplicate_rate:
            world.count("duplicated")
            world.call_later(self._draw_latency(), self._deliver, message)

    def _draw_latency(self) -> int:
        rng = self._rng
        if self.long_delay_rate and rng.random() < self.long_delay_rate:
            self._world.count("delayed")
            return int(rng.random() * MAX_DELAY_MILLITICKS)
        return 1 + int(rng.random() * self.delay)

    def _deliver(self, message: Message) -> None:
        receiver = self._world.members.get(message.to)
        if receiver is not None and (message.sender, message.to) not in self.cut_links:
            receiver.receive(message)

    # Snapshots: the content travels on its own.

    def _send_snapshot(self, sender: CoreMember, message: Message) -> None:
        delay = int(self._rng.random() * self.snapshot_delay)
        self._world.call_later(delay // 4, self._read_snapshot, sender, sender.incarnation, message)

    def _read_snapshot(self, sender: CoreMember, incarnation: int, message: Message) -> None:
        """Reads the sender's state machine, which may have advanced since the core requested a
        snapshot.
        """
        if not sender.is_up(incarnation):
            return
        state = sender.state()
        content = replace(message, snapshot=state, epoch=state.epochs[-1].id)
        delay = 1 + int(self._rng.random() * self.snapshot_delay)
        if self._rng.random() < self.snapshot_loss_rate:
            self._world.count("snapshots lost")
            self._world.call_later(delay, sender.report_snapshot, incarnation, message.to, False)
            return
        self._world.call_later(delay, self._deliver_snapshot, sender, incarnation, content)
        if self._rng.random() < self.duplicate_rate:
            self._world.call_later(
                delay + self._draw_latency() + TICK, self._try_deliver_snapshot, content
            )

    def _deliver_snapshot(self, sender: CoreMember, incarnation: int, message: Message) -> None:
        if not sender.is_up(incarnation):
            return
        arrived = self._try_deliver_snapshot(message)
        sender.report_snapshot(incarnation, message.to, arrived)

    def _try_deliver_snapshot(self, message: Message) -> bool:
        receiver = self._world.members.get(message.to)
        if receiver is None or (message.sender, message.to) in self.cut_links:
            return False
        self._world.count("snapshots")
        return receiver.receive_snapshot(message)
