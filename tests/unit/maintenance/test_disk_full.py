"""A member acts on a nearly full disk without waiting for the WAL to need a new segment."""

import errno
import threading
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from rusd.api import errors
from rusd.diagnosis.findings import DoctorCheck, Severity
from rusd.maintenance.diagnostics import CheckRunner, run_checks
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.pb.rpc_pb2 import PutRequest, RangeRequest
from rusd.storage.wal import WalLimits
from tests.support.inprocess_member import WAIT_TIMEOUT_S, running, until
from tests.unit.api.test_auth import CREATE_ROOT, ENABLE, AuthHarness

MIB = 1 << 20


class Disks:
    """Disks of 800 MiB, whose margin is 100 MiB. Those below `low` have `free_mib` left."""

    def __init__(self, low):
        self.low = low
        self.free_mib = 800
        self.environment = replace(REAL_ENVIRONMENT, disk_space=self._space)

    def _space(self, path):
        if self.free_mib is None:
            raise OSError(errno.EIO, "Input/output error")
        return (self.free_mib if path.is_relative_to(self.low) else 800) * MIB, 800 * MIB

    async def accept_write(self, member, free_mib):
        self.free_mib = free_mib
        await member.jobs.disk_full_handler.poll()
        return await member.request(PutRequest(key=b"k")) != errors.DISK_FULL


def space_findings(member):
    found = run_checks(member.diagnostics)[0]
    return [(x.severity, x.message) for x in found if x.check is DoctorCheck.DISK_SPACE]


async def test_writes_stop_and_resume_at_the_free_space_that_doctor_names(tmp_path):
    disks = Disks(tmp_path)
    async with running(tmp_path, environment=disks.environment) as member:
        assert not space_findings(member)
        required_mib = 100 + member.wal.segment_bytes // MIB
        assert await disks.accept_write(member, required_mib + 1)
        ((severity, message),) = space_findings(member)
        assert severity is Severity.WARNING
        assert f"it needs {required_mib} MiB to accept writes" in message

        disks.free_mib = required_mib - 1
        await until(lambda: member.replica.disk_full_error, "the idle member notices")
        assert await member.request(PutRequest(key=b"k")) == errors.DISK_FULL
        assert (await member.request(RangeRequest(key=b"k"))).count == 1
        assert [severity for severity, _ in space_findings(member)] == [Severity.CRITICAL]

        assert not await disks.accept_write(member, None), "a failed measurement frees no space"
        assert await disks.accept_write(member, required_mib + 1)


async def test_login_works_until_the_wal_itself_is_full(tmp_path):
    disks = Disks(tmp_path)
    async with running(tmp_path, environment=disks.environment) as member:
        auth = AuthHarness(member)
        await auth.call_all_ok(*CREATE_ROOT, ENABLE)
        disks.free_mib = 50
        await member.jobs.disk_full_handler.poll()
        assert await auth.call(PutRequest(key=b"k"), "root") == errors.DISK_FULL
        assert (await auth.log_in("root", "root")).token

        member.replica._set_wal_full_error(member.replica.disk_full_error)
        assert await auth.log_in("root", "root") == errors.DISK_FULL


async def test_segment_that_awaits_deletion_counts_as_free_space(tmp_path):
    disks = Disks(tmp_path)
    environment = replace(disks.environment, wal_limits=WalLimits(segment_bytes=2 * MIB))
    async with running(tmp_path, environment=environment) as member:
        assert not await disks.accept_write(member, 101)
        assert await disks.accept_write(member, 800)
        for _ in range(3):
            await member.request(PutRequest(key=b"k", value=bytes(MIB)))
        assert member.wal.segment_count > 1
        assert await disks.accept_write(member, 101)
        assert not await disks.accept_write(member, 99)


@pytest.mark.skipif(not Path("/dev/shm").is_dir(), reason="needs a second file system")
async def test_database_on_its_own_disk_needs_only_the_margin(tmp_path):
    disks = Disks(tmp_path)
    with TemporaryDirectory(dir="/dev/shm") as wal_dir:
        if Path(wal_dir).stat().st_dev == tmp_path.stat().st_dev:
            pytest.skip("needs a second file system")
        flag = f"--wal-dir={wal_dir}"
        async with running(tmp_path, flag, environment=disks.environment) as member:
            assert await disks.accept_write(member, 101)
            assert not await disks.accept_write(member, 99)


async def test_member_that_starts_on_a_nearly_full_disk_serves_reads(tmp_path):
    disks = Disks(tmp_path)
    async with running(tmp_path, environment=disks.environment) as member:
        assert await disks.accept_write(member, 800)
    disks.free_mib = 50
    async with running(tmp_path, environment=disks.environment) as member:
        assert not await disks.accept_write(member, 50)
        assert (await member.request(RangeRequest(key=b"k"))).count == 1


async def test_stalled_disk_makes_its_checks_unknown_and_does_not_block_the_loop(tmp_path):
    responds = threading.Event()
    responds.set()

    def disk_space(_):
        assert responds.wait(WAIT_TIMEOUT_S), "the event loop is blocked"
        return 1 << 40, 1 << 40

    environment = replace(REAL_ENVIRONMENT, disk_space=disk_space)
    async with running(tmp_path, environment=environment) as member:
        responds.clear()
        _, incomplete = await CheckRunner(member.diagnostics).run()
        responds.set()
        assert incomplete["disk-space"] == "the disk does not respond"
