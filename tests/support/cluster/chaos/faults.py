"""The faults of the chaos test, and the record of which machines they made unavailable."""

import math
import os
import shutil
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

import grpc

from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.calls import call_member
from tests.support.cluster.chaos.load import ChaosLoad
from tests.support.cluster.chaos.resources import QUARANTINE_PATTERN
from tests.support.cluster.machines import Machines
from tests.support.cluster.network import LinkFault
from tests.support.members import Member

GRAY_FAULTS = ("drop_large_packets", "lose_packets", "slow_links", "cut_one_way", "cut_one_link")
"""The faults after which a member still reaches its peers in part."""
DISK_FAULTS = ("lose_power", "slow_disk", "stall_disk", "fill_disk", "empty_disk", "old_disk")
RESTARTING_FAULTS = (
    "kill",
    "lose_power",
    "fill_disk",
    "empty_disk",
    "old_disk",
    "let_certificates_end",
)
"""The faults that may end a member's process."""
SHORT_CERT_VALIDITY_S = 5.0
"""The validity of a certificate that is meant to expire."""
_MAX_FAILOVER_S = 2.0
"""The longest randomized election timeout, by default."""


class ProcessSupervisor:
    """Restarts members that have exited, as systemd does, unless their machine is `down`."""

    def __init__(self, members: Sequence[Member]) -> None:
        self._members = members
        self.down: set[Member] = set()
        self.restarts = Counter[str]()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> None:
        """Starts supervising the members."""
        self._thread.start()

    def stop(self) -> None:
        """Stops supervising. The members keep running."""
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(1.0):
            for member in self._members:
                if member not in self.down and not member.is_running:
                    if member._process is not None:
                        member.wait_exit()
                    self.restarts[member.name] += 1
                    member.launch()


@dataclass
class MachineOutage:
    """A period in which a machine lacked a working disk with its data, or a network connection."""

    member: Member
    begin: float
    end: float = math.inf


class AvailabilityTracker:
    """Tracks which machines were able to participate in the cluster in each second."""

    def __init__(self, voters: Sequence[Member], return_timeout_s: float) -> None:
        """Starts with all machines available."""
        self._voters = voters
        self._return_timeout_s = return_timeout_s
        self._outages: list[MachineOutage] = []
        self.failover_seconds: set[int] = set()
        """The seconds that followers may spend waiting for their election timeouts."""

    def expect_failover(self, member: Member) -> None:
        """Records that a member stops responding now, with its connections open.

        If it is the leader, Raft cannot commit until an election timeout has passed.
        """
        if member.leader_term():
            now = time.monotonic()
            self.failover_seconds.update(range(int(now), int(now + _MAX_FAILOVER_S)))

    @contextmanager
    def outage(self, member: Member) -> Iterator[None]:
        """Marks a machine as unavailable during the `with` block, which injects a fault.

        It stays unavailable until the member is a voter again, having recovered any lost data, but
        for at most `return_timeout_s` after the block.
        """
        outage = MachineOutage(member, time.monotonic())
        self._outages.append(outage)
        try:
            yield
        finally:
            threading.Thread(target=self._await_return, args=(outage,), daemon=True).start()

    def await_all(self) -> None:
        """Waits until all machines are available."""
        while any(each.end == math.inf for each in self._outages):
            time.sleep(0.2)  # poll interval

    def _await_return(self, outage: MachineOutage) -> None:
        latest = time.monotonic() + self._return_timeout_s
        while not _is_active(outage.member) and time.monotonic() < latest:
            time.sleep(0.2)  # poll interval
        outage.end = min(time.monotonic(), latest)

    def has_quorum(self, second: int) -> bool:
        """Returns whether at least two of the three machines were available for the whole
        second.
        """
        absent = {
            each.member for each in self._outages if each.begin < second + 1 and each.end > second
        }
        return len(absent.intersection(self._voters)) < 2


def _is_active(member: Member) -> bool:
    """Returns whether a member is a voter or read replica that can reach a quorum."""
    try:
        request = rpc.MemberListRequest(linearizable=True)
        listed = call_member(member, request, rpc.MemberListResponse, ChaosLoad.timeout_s)
    except grpc.RpcError:
        return False
    return any(
        listed.header.member_id == each.ID and (each.isReadReplica or not each.isLearner)
        for each in listed.members
    )


class ChaosFaults:
    """Injects faults into machines. Each public method is a value of `--faults`.

    A method returns when its fault is over, and does not repair the effects.
    """

    def __init__(
        self,
        machines: Machines,
        supervisor: ProcessSupervisor,
        availability: AvailabilityTracker,
        random: Random,
    ) -> None:
        self._machines = machines
        self._supervisor = supervisor
        self._random = random
        self._availability = availability
        self._copies: dict[Member, Path] = {}

    def kill(self, member: Member) -> None:
        """Kills the member with SIGKILL."""
        with self._powered_off(member):
            pass

    def lose_power(self, member: Member) -> None:
        """Cuts the power, so unsynced writes are lost."""
        with self._powered_off(member):
            self._machines.disks[member].lose_power()

    def freeze(self, member: Member) -> None:
        """Pauses the member's process for up to 10 s."""
        with suppress(RuntimeError), self._availability.outage(member):  # it may have just exited
            self._availability.expect_failover(member)
            member.pause()
            time.sleep(self._random.uniform(0.1, 10))  # duration of the fault
            member.resume()

    def slow_disk(self, member: Member) -> None:
        """Delays each fsync by up to 0.3 s."""
        self._delay_fsyncs(member, self._random.uniform(0.01, 0.3), 10)

    def stall_disk(self, member: Member) -> None:
        """Stalls the disk for up to 10 s, which blocks all reads and writes."""
        with self._availability.outage(member):
            seconds = self._random.uniform(1, 10)
            self._availability.expect_failover(member)
            self._delay_fsyncs(member, seconds, 0.1)

    def fill_disk(self, member: Member) -> None:
        """Fills the disk for 5 to 15 s."""
        with self._availability.outage(member):
            self._machines.disks[member].fill()
            time.sleep(self._random.uniform(5, 15))  # duration of the fault
            self._machines.disks[member].fill(False)

    def empty_disk(self, member: Member) -> None:
        """Restarts the machine with an empty disk.

        It first waits for the other members to recover, so a quorum of disks is never lost at once.
        """
        self._availability.await_all()
        with self._powered_off(member):
            self._machines.wipe(member)

    def old_disk(self, member: Member) -> None:
        """Restarts the machine with the copy of its data that the previous call made."""
        self._availability.await_all()
        with self._powered_off(member):
            copy = self._copies.get(member)
            data = member.data_dir
            kept = member.directory / "copy"
            new = member.directory / "new"
            if data.exists():
                shutil.copytree(data, new, ignore=shutil.ignore_patterns(QUARANTINE_PATTERN))
            if copy is not None:
                self._machines.wipe(member)
                shutil.copytree(copy, data)
                _fsync_tree(data)
                shutil.rmtree(copy)
            if new.exists():
                self._copies[member] = new.rename(kept)

    def cut_off(self, member: Member) -> None:
        """Partitions the member from its peers."""
        network = self._machines.network
        assert network is not None
        host = self._machines.hosts[member]
        with self._availability.outage(member):
            self._availability.expect_failover(member)
            network.partition(host, self._machines.peer_hosts(member))
            time.sleep(self._random.uniform(1, 15))  # duration of the fault
            network.heal()

    def drop_large_packets(self, member: Member) -> None:
        """Drops the member's large packets, as an MTU black hole does. Heartbeats still pass."""
        self._degrade(member, self._machines.peer_hosts(member), LinkFault(max_packet_bytes=1400))

    def lose_packets(self, member: Member) -> None:
        """Drops up to a third of the packets that the member sends to its peers."""
        fault = LinkFault(loss_rate=self._random.uniform(0.05, 0.33))
        self._degrade(member, self._machines.peer_hosts(member), fault)

    def slow_links(self, member: Member) -> None:
        """Delays the packets that the member sends to its peers by up to 0.4 s."""
        fault = LinkFault(delay_s=self._random.uniform(0.05, 0.4))
        self._degrade(member, self._machines.peer_hosts(member), fault)

    def cut_one_way(self, member: Member) -> None:
        """Drops what the member sends to its peers. It still receives their packets."""
        self._degrade(member, self._machines.peer_hosts(member), LinkFault(loss_rate=1.0))

    def cut_one_link(self, member: Member) -> None:
        """Separates the member from one voter. Both still reach the others."""
        peer = self._random.choice(self._machines.peer_hosts(member)[:2])
        self._degrade(member, [peer], LinkFault(loss_rate=1.0))

    def _degrade(self, member: Member, peers: Sequence[int], fault: LinkFault) -> None:
        network = self._machines.network
        assert network is not None
        with self._availability.outage(member):
            network.degrade(self._machines.hosts[member], peers, fault)
            time.sleep(self._random.uniform(10, 45))  # often longer than writes may pause
            network.heal()

    def let_certificates_end(self, member: Member) -> None:
        """Lets the member's certificates expire, breaks its connections, and later renews the
        files.
        """
        network = self._machines.network
        certificates = member.certificates
        assert network is not None
        assert certificates is not None
        certificates.renew(network.addresses, SHORT_CERT_VALIDITY_S / 86400)
        time.sleep(SHORT_CERT_VALIDITY_S)  # until they expire
        with self._availability.outage(member):
            self._random.choice((self.kill, self.cut_off))(member)
            time.sleep(self._random.uniform(0, 10))  # until they are renewed
            certificates.renew(network.addresses, 365)

    def reach_the_quota(self, member: Member) -> None:
        """Writes until the quota is exceeded.

        The rate is low enough that the retained history fits: periodic compaction keeps up to twice
        the retention.
        """
        request = rpc.PutRequest(key=b"big", value=self._random.randbytes(1 << 20))
        for _ in range(60):
            try:
                call_member(member, request, rpc.PutResponse, 5)
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                    return
            time.sleep(0.6)  # limits the write rate

    def _delay_fsyncs(self, member: Member, sync: float, seconds: float) -> None:
        disk = self._machines.disks[member]
        disk.slow_syncs(sync)
        time.sleep(seconds)  # duration of the fault
        disk.slow_syncs(0)

    @contextmanager
    def _powered_off(self, member: Member) -> Iterator[None]:
        """Keeps a machine powered off during the `with` block and for a few seconds after it."""
        seconds = self._random.uniform(0, 5)
        self._supervisor.down.add(member)
        time.sleep(1.5)  # the supervisor may be starting it right now
        with self._availability.outage(member):
            member.close()
            yield
            time.sleep(seconds)  # duration of the fault
            self._supervisor.down.discard(member)


def _fsync_tree(directory: Path) -> None:
    """Fsyncs a directory and everything in it."""
    for path in (directory, *directory.rglob("*")):
        descriptor = os.open(path, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)


FAULT_NAMES = [name for name in vars(ChaosFaults) if not name.startswith("_")]
