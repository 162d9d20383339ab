"""A partitionable network on one machine, whose packets all pass through a helper process.

Each host is a network namespace whose only link is a TUN device, so TCP retransmissions and
timeouts are the kernel's own. The process relays IP packets between hosts, and can delay or
drop them. Host 0 is the machine itself, where the test's clients run.

Requires Linux, `ip`, `nsenter` and CAP_NET_ADMIN. The namespaces and devices are removed when the
process exits.
"""

import ctypes
import errno
import fcntl
import heapq
import json
import os
import random
import select
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from tests.support.cluster.child import HelperProcess, respond

_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_CLONE_NEWNET = 0x40000000
_MTU = 16000


@dataclass(frozen=True, slots=True)
class LinkFault:
    """What happens to the packets in one direction of a link."""

    loss_rate: float = 0.0
    delay_s: float = 0.0
    max_packet_bytes: int = _MTU
    """Larger packets are dropped without notice."""


class NamespaceNetwork:
    """Controls the network's helper process. Hosts are numbered from 0, the machine itself."""

    def __init__(self, hosts: int) -> None:
        """Creates the network. Raises HelperProcessError if namespaces are unavailable."""
        self._child = HelperProcess("tests.support.cluster.network", hosts)
        self._namespaces: list[int] = self._child.resources["namespaces"]
        self.addresses: list[str] = self._child.resources["addresses"]

    def command_on_host(self, host: int, command: Sequence[str]) -> tuple[str, ...]:
        """Returns a command line that executes `command` in a host's namespace, without forking."""
        namespace = f"/proc/{self._child.process.pid}/fd/{self._namespaces[host - 1]}"
        return ("nsenter", f"--net={namespace}", "--", *command)

    def partition(self, host: int, others: Sequence[int]) -> None:
        """Drops all packets between `host` and `others`, in both directions."""
        self.degrade(host, others, LinkFault(loss_rate=1.0))
        for other in others:
            self.degrade(other, [host], LinkFault(loss_rate=1.0))

    def degrade(self, sender: int, receivers: Sequence[int], fault: LinkFault) -> None:
        """Applies a fault to the packets from `sender` to `receivers`."""
        self._child.request(["degrade", sender, list(receivers), asdict(fault)])

    def set_round_trip(self, seconds: float) -> None:
        """Sets the round-trip time between all hosts except host 0. Healing keeps it."""
        self._child.request(["delay", seconds / 2])

    def heal(self) -> None:
        self._child.request(["heal"])

    def close(self) -> None:
        self._child.close()


class _PacketRelay:
    """Moves packets between the devices of all hosts."""

    def __init__(self, devices: list[int], subnet: bytes) -> None:
        self._devices = devices
        self._host_by_address = {
            subnet + bytes([number + 1]): number for number in range(len(devices))
        }
        self._faults: dict[tuple[int, int], LinkFault] = {}
        """By sender and receiver."""
        self._delay_s = 0.0
        self._delayed: list[tuple[float, int, bytes]] = []
        """A heap of each packet's arrival time, device and content."""

    def run(self) -> None:
        """Relays packets until stdin is closed."""
        delayed = self._delayed
        for device in self._devices:
            os.set_blocking(device, False)
        while True:
            timeout_s = max(0.0, delayed[0][0] - time.monotonic()) if delayed else None
            # epoll would round the timeout up to a millisecond.
            for ready in select.select([0, *self._devices], [], [], timeout_s)[0]:
                if ready:
                    self._read(ready)
                elif not self._handle_command(sys.stdin.buffer.readline()):
                    return
            while delayed and delayed[0][0] <= time.monotonic():
                _write(*heapq.heappop(delayed)[1:])

    def _handle_command(self, line: bytes) -> bool:
        if not line:
            return False
        match json.loads(line):
            case ["degrade", sender, receivers, fault]:
                self._faults |= {(sender, each): LinkFault(**fault) for each in receivers}
            case ["delay", seconds]:
                self._delay_s = seconds
            case ["heal"]:
                self._faults.clear()
        respond({})
        return True

    def _read(self, device: int) -> None:
        for _ in range(64):
            try:
                packet = os.read(device, _MTU)
            except BlockingIOError:
                return
            source = self._host_by_address.get(packet[12:16])
            destination = self._host_by_address.get(packet[16:20])
            if packet[0] >> 4 != 4 or source is None or destination is None:
                continue
            delay_s = self._delay_s if source and destination else 0.0
            if fault := self._faults.get((source, destination)):
                if len(packet) > fault.max_packet_bytes or random.random() < fault.loss_rate:
                    continue
                delay_s += fault.delay_s
            if delay_s:
                arrival = time.monotonic() + delay_s
                heapq.heappush(self._delayed, (arrival, self._devices[destination], packet))
            else:
                _write(self._devices[destination], packet)


def _write(device: int, packet: bytes) -> None:
    try:
        os.write(device, packet)
    except OSError as error:  # a full queue drops the packet, like a real link
        if error.errno not in (errno.EAGAIN, errno.ENOBUFS):
            raise


def _open_tun_device() -> tuple[int, str]:
    """Open a new TUN device in the current namespace."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    name = fcntl.ioctl(
        device, _TUNSETIFF, struct.pack("16sH22x", b"hosts%d", _IFF_TUN | _IFF_NO_PI)
    )
    return device, name[:16].rstrip(b"\0").decode()


def _configure(device: str, address: str) -> None:
    subprocess.run(["ip", "address", "add", f"{address}/24", "dev", device], check=True)
    subprocess.run(["ip", "link", "set", device, "mtu", str(_MTU), "up"], check=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def _create_hosts(hosts: int) -> tuple[list[int], list[int], str]:
    """Creates host 0 and `hosts` more. Returns the devices, the namespaces and the /24 prefix.

    The prefix derives from the kernel-assigned device number, so concurrent networks do not
    collide.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    home = os.open("/proc/self/ns/net", os.O_RDONLY)
    device, name = _open_tun_device()
    subnet = (
        f"198.18.{int(name.removeprefix('hosts')) % 256}"  # RFC 2544: reserved for network tests
    )
    _configure(name, f"{subnet}.1")
    devices = [device]
    namespaces = []
    for number in range(1, hosts + 1):
        if libc.unshare(_CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "a new network namespace")
        namespaces.append(os.open("/proc/self/ns/net", os.O_RDONLY))
        device, name = _open_tun_device()
        devices.append(device)
        _configure(name, f"{subnet}.{number + 1}")
    libc.setns(home, _CLONE_NEWNET)
    return devices, namespaces, subnet


def main() -> None:
    """Serves the network. The argument is the number of hosts."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the test handles Ctrl-C and stops this process
    hosts = int(sys.argv[1])
    try:
        devices, namespaces, subnet = _create_hosts(hosts)
    except (OSError, subprocess.CalledProcessError) as error:
        respond({"error": f"no network namespaces: {error}"})
        return
    addresses = [f"{subnet}.{number + 1}" for number in range(hosts + 1)]
    respond({"namespaces": namespaces, "addresses": addresses})
    _PacketRelay(devices, bytes(map(int, subnet.split(".")))).run()


if __name__ == "__main__":
    main()
