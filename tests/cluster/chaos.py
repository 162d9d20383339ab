"""A cluster that nobody looks after: accidents befall one machine at a time, and nobody helps.

    python -m tests.cluster.chaos --minutes 30 --seed 1
    python -m tests.cluster.chaos --minutes 30 --seed 1 --command etcd   # the same, for comparison

Three members with TLS have a client load like that of Kubernetes: objects that are read and
replaced, and leases that are renewed. Machines lose power, disks are slow, stand still, fill up or
come back empty or with old data, links are cut, certificates end, and the quota is reached. A
process that ended is started again with the same command, as systemd does. Nobody runs an
operator's command.

The script fails unless writes were acknowledged in 99.9 % of the seconds in which a majority of the
machines could take part (`Attendance`), nothing acknowledged was lost, no lease ended early, and
three voters without an alarm are there at the end.
"""

import math
import os
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

import click
import grpc

from rusd.pb import rpc_pb2 as rpc
from tests.cluster.calls import Connection, ask, await_agreement
from tests.cluster.machines import Machines
from tests.members import Cluster, Member, rusd_command, wait_for
from tests.methods import KEEP_ALIVE

WRITERS, HOLDERS = 16, 3
KEYS = 12
"""Of each writer."""
TTL = 10
"""Seconds, of each lease."""
ASK_SECONDS = 1.0
"""After this a client asks the next member."""
WHOLE_SECONDS = 120.0
"""So soon after the last accident the cluster must be whole."""
BACK_SECONDS = 30.0
"""So soon after an accident a machine must take part again, also when its disk was emptied."""
SHORT_SECONDS = 5.0
"""For so long a certificate is valid that is about to end."""
SERVED = 99.9
"""Per cent of the seconds in which writes must be acknowledged."""
FLAGS = (
    *("--quota-backend-bytes", str(48 << 20)),
    *("--auto-compaction-mode", "periodic", "--auto-compaction-retention", "10s"),
)


class Client:
    """Calls a member until that fails, then the next one."""

    def __init__(self, cluster: Cluster, place: int) -> None:
        """Connects at the first call."""
        self._connections = [Connection(member) for member in cluster.members]
        self._place = place

    @property
    def connection(self) -> Connection:
        """To the member that is asked at the moment."""
        return self._connections[self._place % len(self._connections)]

    def turn(self) -> None:
        """Goes to the next member."""
        self._place += 1

    def close(self) -> None:
        """Closes all connections."""
        for connection in self._connections:
            connection.close()


class Load:
    """Writers and holders of leases, in threads."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        """Starts the clients."""
        self.written: set[int] = set()
        """Seconds of the monotonic clock in which a write was acknowledged."""
        self.lost: list[str] = []
        """What an acknowledged write or renewal promised, and was not so."""
        self.acknowledged = self.errors = 0
        self._cluster, self._seed = cluster, seed
        self._ended = threading.Event()
        self._threads = [
            threading.Thread(target=run, args=(number,), daemon=True)
            for run, count in ((self._write, WRITERS), (self._hold, HOLDERS))
            for number in range(count)
        ]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Ends the clients."""
        self._ended.set()
        for thread in self._threads:
            thread.join(30)

    def _write(self, writer: int) -> None:
        """Replaces objects, each only if it is as it was read, as Kubernetes does."""
        random = Random(f"{self._seed}/{writer}")
        client = Client(self._cluster, writer)
        oldest = Counter[bytes]()  # the number in the last acknowledged value, by key
        for count in range(1, sys.maxsize):
            if self._ended.wait(random.uniform(0, 0.4)):
                break
            key = b"/registry/%d/%d" % (writer, random.randrange(KEYS))
            value = b"%d " % count + random.randbytes(random.randrange(4096))
            try:
                read = client.connection.ask(
                    rpc.RangeRequest(key=key), rpc.RangeResponse, ASK_SECONDS
                )
                found = int(read.kvs[0].value.split(b" ")[0]) if read.kvs else 0
                if found < oldest[key]:
                    self.lost.append(f"{key.decode()}: write {oldest[key]}, there is {found}")
                modified = read.kvs[0].mod_revision if read.kvs else 0
                compare = rpc.Compare(key=key, target=rpc.Compare.MOD, mod_revision=modified)
                put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value))
                answer = client.connection.ask(
                    rpc.TxnRequest(compare=[compare], success=[put]), rpc.TxnResponse, ASK_SECONDS
                )
            except grpc.RpcError:
                self.errors += 1
                client.turn()
                continue
            if answer.succeeded:
                oldest[key] = count
                self.acknowledged += 1
                self.written.add(int(time.monotonic()))
        client.close()

    def _hold(self, holder: int) -> None:
        """Renews a lease each second."""
        client = Client(self._cluster, holder)
        lease = 0
        while not self._ended.wait(1.0):
            try:
                if not lease:
                    request = rpc.LeaseGrantRequest(TTL=TTL)
                    answer = client.connection.ask(request, rpc.LeaseGrantResponse, ASK_SECONDS)
                    lease, renewed = answer.ID, time.monotonic()
                    continue
                if not self._renew(client.connection, lease):
                    age = time.monotonic() - renewed
                    self.lost.append(f"lease {lease:x}, {age:.1f} s after its last renewal")
                    lease = 0
                renewed = time.monotonic()
            except grpc.RpcError:
                self.errors += 1
                client.turn()
        client.close()

    @staticmethod
    def _renew(connection: Connection, lease: int) -> int:
        """Returns the seconds that the lease has; 0 if there is none."""
        request = rpc.LeaseKeepAliveRequest(ID=lease)
        call = KEEP_ALIVE.on(connection.channel)(iter([request]), timeout=ASK_SECONDS)
        return int(next(call).TTL)


class Service:
    """Starts each member again when it has ended, unless its machine is `down`."""

    def __init__(self, cluster: Cluster) -> None:
        """Looks after the members from now on."""
        self._cluster = cluster
        self.down: set[Member] = set()
        self.starts = Counter[str]()
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Leaves the members as they are."""
        self._ended.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._ended.wait(1.0):
            for member in self._cluster.members:
                if member not in self.down and not member.is_running:
                    if member._process is not None:
                        member.wait_exit()
                    self.starts[member.name] += 1
                    member.launch()


@dataclass
class Absence:
    """A time in which a machine had no working disk with its data, or no connection."""

    member: Member
    begin: float
    end: float = math.inf


class Attendance:
    """Which machines could take part in the cluster, second by second."""

    def __init__(self) -> None:
        """All can."""
        self._absences: list[Absence] = []

    @contextmanager
    def without(self, member: Member) -> Iterator[None]:
        """An accident. Its machine is absent until the member votes again, with the data that it
        may have lost; but for `BACK_SECONDS` after the accident at most.
        """
        absence = Absence(member, time.monotonic())
        self._absences.append(absence)
        yield
        threading.Thread(target=self._await_return, args=(absence,), daemon=True).start()

    def await_all(self) -> None:
        """Returns when no machine is absent."""
        while any(each.end == math.inf for each in self._absences):
            time.sleep(0.2)  # between two looks

    @staticmethod
    def _await_return(absence: Absence) -> None:
        latest = time.monotonic() + BACK_SECONDS
        while not _votes(absence.member) and time.monotonic() < latest:
            time.sleep(0.2)  # between two questions
        absence.end = min(time.monotonic(), latest)

    def has_majority(self, second: int) -> bool:
        """Whether two of the three machines were there all the second."""
        absent = {
            each.member for each in self._absences if each.begin < second + 1 and each.end > second
        }
        return len(absent) < 2


def _votes(member: Member) -> bool:
    """Whether a member is a voter that reaches a majority."""
    try:
        request = rpc.MemberListRequest(linearizable=True)
        listed = ask(member, request, rpc.MemberListResponse, ASK_SECONDS)
    except grpc.RpcError:
        return False
    return any(listed.header.member_id == each.ID and not each.isLearner for each in listed.members)


class Accidents:
    """What befalls machines, by name. Each begins, lasts, and is over; what it left stays."""

    def __init__(
        self, machines: Machines, service: Service, attendance: Attendance, random: Random
    ) -> None:
        """Nothing has happened yet."""
        self._machines, self._service, self._random = machines, service, random
        self._attendance = attendance
        self._cluster = machines.cluster
        self._copies: dict[Member, Path] = {}

    def kill(self, member: Member) -> None:
        """Kill -9."""
        with self._off(member):
            pass

    def lose_power(self, member: Member) -> None:
        """Unsynced writes are lost."""
        with self._off(member):
            self._machines.disks[member].lose_power()

    def freeze(self, member: Member) -> None:
        """The whole process stands still."""
        with suppress(RuntimeError), self._attendance.without(member):  # it may have just ended
            member.pause()
            time.sleep(self._random.uniform(0.1, 10))  # the accident lasts
            member.resume()

    def slow_disk(self, member: Member) -> None:
        """Each sync takes up to 0.3 s."""
        self._slow(member, self._random.uniform(0.01, 0.3), 10)

    def stall_disk(self, member: Member) -> None:
        """The disk stands still, and nothing else can be read or written."""
        with self._attendance.without(member):
            seconds = self._random.uniform(1, 10)
            self._slow(member, seconds, 0.1)

    def fill_disk(self, member: Member) -> None:
        """No space, for some seconds."""
        with self._attendance.without(member):
            self._machines.disks[member].fill()
            time.sleep(self._random.uniform(5, 15))  # the accident lasts
            self._machines.disks[member].fill(False)

    def empty_disk(self, member: Member) -> None:
        """The machine comes back with a new disk. A majority of disks is not lost at a time: the
        members have a while to copy the data of the last one.
        """
        self._attendance.await_all()
        with self._off(member):
            self._machines.wipe(member)

    def old_disk(self, member: Member) -> None:
        """The machine comes back with the data of its last such accident."""
        self._attendance.await_all()
        with self._off(member):
            copy, data = self._copies.get(member), member.data_dir
            kept = member.folder / "copy"
            new = member.folder / "new"
            if data.exists():
                shutil.copytree(data, new)
            if copy is not None:
                self._machines.wipe(member)
                shutil.copytree(copy, data)
                _sync(data)
                shutil.rmtree(copy)
            if new.exists():
                self._copies[member] = new.rename(kept)

    def cut_off(self, member: Member) -> None:
        """No packet to or from the other members."""
        network = self._machines.network
        assert network is not None
        host = self._machines.hosts[member]
        with self._attendance.without(member):
            network.cut_off(host, self._machines.others(member))
            time.sleep(self._random.uniform(1, 15))  # the accident lasts
            network.heal()

    def let_certificates_end(self, member: Member) -> None:
        """They end, and then the machine loses its connections. Later, renewed files are there."""
        network, certificates = self._machines.network, member.certificates
        assert network is not None
        assert certificates is not None
        certificates.renew(network.addresses, SHORT_SECONDS / 86400)
        time.sleep(SHORT_SECONDS)  # they are valid for so long
        with self._attendance.without(member):
            self._random.choice((self.kill, self.cut_off))(member)
            time.sleep(self._random.uniform(0, 10))  # until somebody renews them
            certificates.renew(network.addresses, 365)

    def reach_the_quota(self, member: Member) -> None:
        """A client writes more than there is room for, though not more than that within the time
        for which the history is kept: up to twice the retention, as a rule by time has it.
        """
        request = rpc.PutRequest(key=b"big", value=self._random.randbytes(1 << 20))
        for _ in range(60):
            try:
                ask(member, request, rpc.PutResponse, 5)
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                    return
            time.sleep(0.6)  # the client's pace

    def _slow(self, member: Member, sync: float, seconds: float) -> None:
        disk = self._machines.disks[member]
        disk.slow_syncs(sync)
        time.sleep(seconds)  # the accident lasts
        disk.slow_syncs(0)

    @contextmanager
    def _off(self, member: Member) -> Iterator[None]:
        """A machine without power, which comes back some seconds later."""
        seconds = self._random.uniform(0, 5)
        self._service.down.add(member)
        time.sleep(1.5)  # the service may be at its start
        with self._attendance.without(member):
            member.close()
            yield
            time.sleep(seconds)  # the accident lasts
            self._service.down.discard(member)


def _sync(folder: Path) -> None:
    """Returns when all in a folder is on disk."""
    for path in (folder, *folder.rglob("*")):
        descriptor = os.open(path, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)


def whole(cluster: Cluster) -> str:
    """What a cluster lacks; empty if there are three voters that serve, and no alarm."""
    try:
        for member in cluster.members:
            status = ask(member, rpc.StatusRequest(), rpc.StatusResponse)
            if status.errors or status.isLearner:
                return f"{member.name}: {list(status.errors) or 'a learner'}"
            listed = ask(member, rpc.MemberListRequest(linearizable=True), rpc.MemberListResponse)
            if [each.isLearner for each in listed.members] != [False] * 3:
                return f"{member.name} lists {len(listed.members)} members: {listed.members}"
    except grpc.RpcError as error:
        return f"{member.name}: {error.code().name} {error.details()}"
    return ""


ACCIDENTS = [name for name in vars(Accidents) if not name.startswith("_")]


def live(
    machines: Machines, seed: int, minutes: float, accidents: list[str], say: Callable[[str], None]
) -> list[str]:
    """Lets a cluster live for a time; returns what was not as promised."""
    cluster, random = machines.cluster, Random(seed)
    for member in cluster.members:
        member.flags = FLAGS
    cluster.start()
    service, load = Service(cluster), Load(cluster, seed)
    attendance = Attendance()
    befall = Accidents(machines, service, attendance, random)
    begin = time.monotonic()
    made: Counter[str] = Counter()
    try:
        while time.monotonic() < begin + 60 * minutes:
            member, name = random.choice(cluster.members), random.choice(accidents)
            since = time.monotonic()
            getattr(befall, name)(member)
            time.sleep(random.uniform(5, 20))  # time until the next accident
            made[name] += 1
            silent = _silent(load, since, time.monotonic())
            excused = sum(not attendance.has_majority(second) for second in silent)
            say(
                f"{since - begin:5.0f} s: {name} {member.name}, {len(silent)} s without a write, "
                f"{excused} of them without a majority"
            )
        end = time.monotonic()
        with suppress(TimeoutError):
            wait_for(lambda: not whole(cluster), WHOLE_SECONDS, "the whole cluster")
        lacks = whole(cluster)
    finally:
        load.stop()
        service.stop()
    say(f"accidents: {dict(made)}; starts by the service: {dict(service.starts)}")
    say(f"{load.acknowledged} writes, {load.errors} errors at clients")
    seconds = _seconds(begin, end)
    counted = [second for second in seconds if attendance.has_majority(second)]
    served = 100 * len(load.written.intersection(counted)) / len(counted)
    say(
        f"writes in {served:.2f} % of {len(counted)} seconds with a majority, and in "
        f"{100 * len(load.written.intersection(seconds)) / len(seconds):.2f} % of all "
        f"{len(seconds)}; {len(load.lost)} promises broken"
    )
    broken = list(load.lost)
    if served < SERVED:
        broken.insert(0, f"writes in less than {SERVED} % of the seconds with a majority")
    if lacks:
        broken.insert(0, f"not whole after {WHOLE_SECONDS:.0f} s: {lacks}")
    else:
        await_agreement(cluster)
    return broken


def _seconds(begin: float, end: float) -> range:
    """The whole seconds of a time."""
    return range(int(begin) + 1, int(end))


def _silent(load: Load, begin: float, end: float) -> list[int]:
    return [second for second in _seconds(begin, end) if second not in load.written]


@click.command()
@click.option("--minutes", type=float, default=10.0, show_default=True)
@click.option("--seed", type=int, default=lambda: int(time.time()))
@click.option("--accidents", default=",".join(ACCIDENTS), help="to draw from, comma-separated")
@click.option("--command", default=" ".join(rusd_command()), help="the server and its first flags")
def main(minutes: float, seed: int, accidents: str, command: str) -> None:
    """Let a cluster live, and say how it fared."""
    folder = Path(tempfile.mkdtemp(prefix="rusd-week-"))
    print(f"--seed {seed}", flush=True)
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # it prints each refused certificate
    machines = Machines(command.split(), folder, seed, network=True, disks=True, tls=True)
    try:
        broken = live(
            machines, seed, minutes, accidents.split(","), lambda text: print(text, flush=True)
        )
    finally:
        machines.close()
    if broken:
        sys.exit("\n".join([f"--seed {seed}: logs are in {folder}", *broken[:20]]))
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
