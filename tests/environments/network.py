"""Hosts on a bridge, and their name servers. Use it only in private namespaces."""

import socket
import threading
import time
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Final

import dns.message
import dns.rcode
import dns.rdatatype
import dns.reversename
import dns.rrset

from tests.environments.combinations import NAME_FORMS, Combination
from tests.support.programs import run_command

_NAME_SERVER: Final = "10.9.0.100"
_BROKEN_NAME_SERVER: Final = "10.9.0.101"
_SLOW_RESPONSE_S: Final = 3.0
_LATE_RECORD_S: Final = 6.0
_UNUSED_MAC: Final = "02:00:00:00:00:99"


@dataclass(slots=True)
class Host:
    """A network namespace. `number` is the last part of its addresses."""

    name: str
    number: int
    url_name: str
    started_at: float = inf
    """When its member was started, in monotonic seconds; infinite while it does not run."""

    @property
    def full_name(self) -> str:
        return f"{self.url_name.partition('.')[0]}.etcd.cluster.test"

    @property
    def control_address(self) -> str:
        """An address for the test itself, which has no name and no fault."""
        return f"10.9.0.{self.name[1:]}"


def _ip(*commands: str, host: Host | None = None) -> None:
    prefix = f"ip -n {host.name}" if host else "ip"
    run_command("sh", "-ec", "\n".join(f"{prefix} {each}" for each in commands))


class Network:
    """The hosts m1 to m4 in one `Combination`."""

    def __init__(self, combination: Combination, directory: Path) -> None:
        self._resolver = combination.resolver
        self._family = combination.family
        form = NAME_FORMS[combination.names]
        self.hosts = [Host(f"m{n}", n, form.format(f"m{n}")) for n in range(1, 5)]
        run_command("mount", "-t", "tmpfs", "tmpfs", "/run")
        _ip("link set lo up", "link add name switch type bridge", "link set switch up")
        for address in (_NAME_SERVER, _BROKEN_NAME_SERVER):
            _ip(f"addr add {address}/24 dev switch")
            server = socket.socket(type=socket.SOCK_DGRAM)
            server.bind((address, 53))
            threading.Thread(target=self._serve_dns, args=(server,), daemon=True).start()
        for host in self.hosts:
            _ip(
                f"netns add {host.name}",
                f"link add name {host.name} type veth peer name eth0 netns {host.name}",
                f"link set dev {host.name} master switch up",
            )
            _ip("link set lo up", "link set eth0 up", host=host)
            self._configure(host)
        for name, text in self._system_files().items():
            (directory / name).write_text(text)
            run_command("mount", "--bind", directory / name, f"/etc/{name}")

    def addresses(self, number: int) -> list[str]:
        """Returns the addresses of the host with a number. A dropped one comes last."""
        ipv4 = f"192.0.2.{number}"
        ipv6 = f"2001:db8::{number}"
        by_family = {"ipv4": [ipv4], "ipv6": [ipv6], "ipv4-dropped": [ipv6, ipv4]}
        return by_family.get(self._family, [ipv4, ipv6])

    def move(self, host: Host) -> None:
        """Gives a host new addresses."""
        host.number += 10
        _ip("addr flush dev eth0 scope global", host=host)
        self._configure(host)

    def _configure(self, host: Host) -> None:
        commands = [f"addr add {host.control_address}/24 dev eth0"]
        for address in self.addresses(host.number):
            commands.append(f"addr add {address}/{'64 nodad' if ':' in address else '24'} dev eth0")
        if self._family.endswith("dropped"):
            dropped = [self.addresses(number)[-1] for number in (1, 2, 3, 4, 12)]
            commands += [f"neigh replace {each} lladdr {_UNUSED_MAC} dev eth0" for each in dropped]
        _ip(*commands, host=host)

    def _system_files(self) -> dict[str, str]:
        servers = [_BROKEN_NAME_SERVER] * self._resolver.startswith("first") + [_NAME_SERVER]
        hosts = "127.0.0.1 localhost\n"
        for host in self.hosts if self._resolver == "hosts-file" else ():
            for address in self.addresses(host.number):
                names = f"alias-{host.name} {host.full_name} {host.url_name.removesuffix('.')}"
                hosts += f"{address} machine-{host.name}\n{address} {names}\n"
        resolver = "".join(f"nameserver {each}\n" for each in servers)
        return {"resolv.conf": f"{resolver}search cluster.test etcd.cluster.test\n", "hosts": hosts}

    def _serve_dns(self, server: socket.socket) -> None:
        is_broken = server.getsockname()[0] == _BROKEN_NAME_SERVER
        delay_s = _SLOW_RESPONSE_S if self._resolver == "slow" else 0.0
        while True:
            data, client = server.recvfrom(4096)
            response = dns.message.make_response(dns.message.from_wire(data), True)
            if self._fill_response(response, is_broken=is_broken):
                wire = response.to_wire(want_shuffle=False)
                timer = threading.Timer(delay_s, server.sendto, (wire, client))
                timer.start()

    def _fill_response(self, response: dns.message.Message, *, is_broken: bool) -> bool:
        """Returns whether the response is sent."""
        (question,) = response.question
        kind = dns.rdatatype.to_text(question.rdtype)
        if is_broken or (kind == "PTR" and self._resolver.startswith("reverse")):
            response.set_rcode(dns.rcode.SERVFAIL)
            return self._resolver.endswith("servfail")
        host = next((each for each in self.hosts if question.name in self._dns_names(each)), None)
        if host is None or not self._is_published(host):
            response.set_rcode(dns.rcode.NXDOMAIN)
            return host is None or self._resolver != "stopped-dead"
        addresses = self.addresses(host.number)
        records = {
            "A": [each for each in addresses if ":" not in each],
            "AAAA": [each for each in addresses if ":" in each],
            "PTR": ["other.test."] * (self._resolver == "several-ptr") + [f"{host.full_name}."],
        }.get(kind)
        if records:
            response.answer.append(dns.rrset.from_text(question.name, 1, "IN", kind, *records))
        return bool(records) or (kind, self._resolver) != ("AAAA", "aaaa-dead")

    def _dns_names(self, host: Host) -> list[dns.name.Name]:
        reverse = map(dns.reversename.from_address, self.addresses(host.number))
        return [dns.name.from_text(host.full_name), *reverse]

    def _is_published(self, host: Host) -> bool:
        delay_s = {"late": _LATE_RECORD_S, "stopped-dead": 0.0}.get(self._resolver)
        if delay_s is None:
            return self._resolver != "hosts-file"
        return time.monotonic() >= host.started_at + delay_s
