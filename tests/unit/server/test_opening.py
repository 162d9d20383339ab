"""A start that waits or is refused changes nothing, and a new cluster is forced when needed."""

import shutil
import socket
import subprocess
from contextlib import ExitStack, suppress
from random import Random

import pytest

from rusd.config import load
from rusd.membership.local import record_force
from rusd.membership.startup import StartupHooks
from rusd.node.errors import BootstrapError
from rusd.pb.rpc_pb2 import MemberAddRequest, PutRequest
from rusd.raft.message import Divergence
from rusd.server.ports import reserve_ports
from rusd.storage.datadir import MemberFile
from rusd.storage.quarantine import mark_corrupt, move_to_quarantine, write_divergence
from rusd.wire.listener import bind_tcp
from tests.sim.testbed import DiskImage
from tests.support.inprocess_member import running
from tests.support.members import free_ports, rusd_command
from tests.support.scripted_peers import ScriptedTestbed

FORCE = "--force-new-cluster"


def contents(directory):
    return {
        path: (path.stat().st_mode, path.is_file() and path.read_bytes())
        for path in directory.rglob("*")
    }


def interrupt_quarantine(data, _wal):
    (data / "quarantine-1").mkdir()
    (data / "member").rename(data / "quarantine-1/member")


CORRUPTIONS = {
    "corrupt mark": lambda data, _: mark_corrupt(data, "a quorum contradicts it"),
    "invalid divergence": lambda data, _: MemberFile.DIVERGED.write(data, "?"),
    "invalid key": lambda data, _: MemberFile.KEY.write(data, "?"),
    "invalid resolution": lambda data, _: MemberFile.RESOLUTION.write(data, "?"),
    "newer format": lambda data, _: MemberFile.FORMAT.write(data, "format 99\n"),
    "spent force": lambda data, _: MemberFile.FORCED.write(data, ""),
    "copied force": lambda data, _: MemberFile.FORCED.write(data, "1\n"),
    "mixture": lambda data, _: (data / "member/abababababababab.wal-id").touch(),
    "readable by all": lambda data, _: (data / "member/FORMAT").chmod(0o644),
    "killed restore": lambda data, _: (data / "restore.part").mkdir(),
    "lost WAL": lambda _, wal: shutil.rmtree(wal),
    "lost database": lambda data, _: shutil.rmtree(data / "member"),
    "emptied": lambda data, wal: [shutil.rmtree(each) for each in (data / "member", wal)],
    "quarantined": lambda data, wal: move_to_quarantine(data, str(wal), 0),
    "interrupted quarantine": interrupt_quarantine,
}
FLAGS = (
    FORCE,
    FORCE,
    "--auto-rejoin=false",
    "--standby-of=http://127.0.0.1:1",
    "--initial-cluster-state=existing",
    "--initial-cluster=default=http://localhost:2380,other=http://127.0.0.1:1",
    "--wal-dir=",
)


class WaitError(Exception):
    pass


@pytest.mark.medium
async def test_start_that_waits_or_is_refused_changes_nothing(tmp_path):
    async def stop_waiting(wait):
        raise WaitError(wait.reason)

    root = tmp_path / "root"
    data = root / "data"
    wal = root / "wal"
    async with running(data, f"--wal-dir={wal}") as member:
        await member.request(PutRequest(key=b"k"))
        await member.request(MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True))
    shutil.move(root, tmp_path / "original")
    outcomes = set()
    for seed in range(80):
        random = Random(seed)
        shutil.rmtree(root, ignore_errors=True)
        shutil.copytree(tmp_path / "original", root)
        names = sorted(
            random.sample(list(CORRUPTIONS), random.randint(1, 3)), key=list(CORRUPTIONS).index
        )
        for name in names:
            with suppress(FileNotFoundError):
                CORRUPTIONS[name](data, wal)
        flags = [f"--wal-dir={wal}", *random.sample(FLAGS, random.randint(0, 2))]
        before = contents(root)
        try:
            async with running(data, *flags, hooks=StartupHooks(on_wait=stop_waiting)):
                outcomes.add("opens")
                continue
        except (WaitError, BootstrapError, OSError) as error:
            outcomes.add(type(error).__name__)
        assert contents(root) == before, (seed, names, flags)
    assert outcomes >= {"opens", "WaitError", "BootstrapError", "OSError"}


async def test_table_has_every_small_file_of_a_member(tmp_path):
    async with running(tmp_path, FORCE) as member:
        await member.request(PutRequest(key=b"k"))
    names = {path.name for path in (tmp_path / "member").iterdir() if path.is_file()}
    assert {name for name in names if not name.endswith(".wal-id")} <= {
        each.file_name for each in MemberFile
    }


async def test_spent_flag_does_not_override_a_corruption_mark_or_a_lost_wal(tmp_path):
    async with running(tmp_path, FORCE) as member:
        await member.request(PutRequest(key=b"k"))
    shutil.rmtree(tmp_path / "member/wal")
    for _ in range(2):
        with pytest.raises(BootstrapError, match=f"run `rm {tmp_path}/member/FORCED`"):
            async with running(tmp_path, FORCE):
                pass
        mark_corrupt(tmp_path, "a quorum contradicts it")
    MemberFile.FORCED.remove(tmp_path)
    async with running(tmp_path, FORCE) as member:
        assert member.keyspace.get(b"k") is not None
    assert not MemberFile.CORRUPT.path(tmp_path).exists()


async def test_marker_of_the_previous_version_keeps_the_flag_spent(tmp_path):
    async with running(tmp_path, FORCE) as member:
        revision = member.keyspace.revision
    marker = MemberFile.FORCED.path(tmp_path)
    marker.write_text(f"{marker.stat().st_ino} applied\n")
    async with running(tmp_path, FORCE) as member:
        assert member.keyspace.revision == revision


async def test_copy_of_forced_data_does_not_serve_as_if_it_were_forced(tmp_path):
    async with running(tmp_path / "data", FORCE):
        pass
    copy = shutil.copytree(tmp_path / "data", tmp_path / "copy")
    with pytest.raises(BootstrapError, match="is a copy"):
        async with running(copy, FORCE):
            pass
    async with running(copy):
        pass


@pytest.fixture
def bed():
    bed = ScriptedTestbed()
    with bed.running():
        yield bed


def start_with_spent_flag(bed, size, forced=("m1",)):
    """Starts a cluster in which `forced` keep the flag, and then cuts its power. It looks as if m1
    had been forced, and the others had joined it.
    """
    bed.add_cluster(size, False)
    for name in bed.members:
        bed.members[name].flags += [FORCE] * (name in forced)
        bed.start(name)
    bed.wait_for(bed.is_healthy, "the cluster serves")
    bed.run_with_writes(4)
    for name in bed.members:
        bed.crash(name)
    record_force(bed.members["m1"].directory)


@pytest.mark.soak_except("2-forced1-0")
@pytest.mark.medium
@pytest.mark.parametrize(
    ("size", "forced", "delay_s"), [(2, ("m1",), 60), (2, ("m1", "m2"), 0), (3, ("m1", "m2"), 60)]
)
def test_flag_that_stays_removes_no_member_that_starts_later(bed, size, forced, delay_s):
    start_with_spent_flag(bed, size, forced)
    bed.start("m1")
    bed.sleep(delay_s)
    for name in bed.members:
        bed.start(name)
    bed.sleep(20)
    assert bed.is_healthy(), bed.describe()
    assert not bed.logged("forced a new cluster")


@pytest.mark.medium
def test_one_of_two_voters_reports_that_the_other_has_lost_its_data(bed):
    start_with_spent_flag(bed, 2)
    bed.load_disk("m2", DiskImage({}))
    bed.start("m2")
    bed.start("m1")
    bed.wait_for(lambda: bed.logged("quorum is lost"), "m1 reports the quorum loss")
    assert not bed.logged("forced a new cluster")


@pytest.mark.medium
def test_two_voters_with_the_flag_are_not_forced_again(bed):
    start_with_spent_flag(bed, 2, ("m1", "m2"))
    served = []
    for name, member in bed.members.items():
        bed.start(name)
        bed.sleep(20)
        served += [name] * member.is_serving
        bed.crash(name)
    assert served == []


@pytest.mark.medium
def test_one_of_two_voters_that_has_lost_entries_is_not_forced_by_itself(bed):
    start_with_spent_flag(bed, 2)
    write_divergence(bed.members["m1"].directory, Divergence(1, 2, 9, is_loss=True))
    bed.start("m1")
    bed.sleep(20)
    assert "FORCED" in bed.members["m1"].startup_wait.reason


@pytest.mark.medium
@pytest.mark.parametrize("size", [2, 3])
def test_voter_is_forced_again_once_the_operator_confirms(bed, size):
    start_with_spent_flag(bed, size)
    survivor = bed.members["m1"]
    bed.start("m1")
    bed.sleep(20)
    assert survivor.startup_wait.needs_attention
    assert f"`rm {survivor.directory}/member/FORCED`" in survivor.startup_wait.reason
    MemberFile.FORCED.remove(survivor.directory)
    for _ in range(2):  # after the crash, only the WAL shows that the others were removed
        bed.wait_for(lambda: survivor.is_serving, "m1 serves", 5)
        bed.crash("m1")
        bed.start("m1")
    assert len(bed.logged("forced a new cluster")) == 1


@pytest.mark.soak_except("metrics")
@pytest.mark.medium
@pytest.mark.parametrize("flag", ["client", "client-http", "peer", "metrics"])
def test_taken_port_ends_the_start_before_anything_has_changed(tmp_path, flag):
    names = ("client", "client-http", "peer", "metrics")
    ports = dict(zip(names, free_ports(4), strict=True))
    flags = [f"--listen-{name}-urls=http://127.0.0.1:{port}" for name, port in ports.items()]
    flags += [f"--advertise-client-urls=http://127.0.0.1:{ports['client']}"]
    with socket.create_server(("127.0.0.1", ports[flag])):
        command = [*rusd_command(), f"--data-dir={tmp_path / 'data'}", *flags]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert f"listen tcp 127.0.0.1:{ports[flag]}: Address already in use" in result.stderr
    assert not list(tmp_path.iterdir())


def test_reserved_port_refuses_connections_and_other_programs():
    client, peer = free_ports(2)
    flags = [f"--{each}-client-urls=http://127.0.0.1:{client}" for each in ("listen", "advertise")]
    address = ("127.0.0.1", client)
    with ExitStack() as opened:
        reserve_ports(load([*flags, f"--listen-peer-urls=http://127.0.0.1:{peer}"], {}), opened)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
        with pytest.raises(OSError, match="in use"):
            socket.create_server(address)
        with bind_tcp(*address):
            socket.create_connection(address).close()
    socket.create_server(("127.0.0.1", peer)).close()
