"""`rusd.testing`: starting, stopping, resetting and cleaning up members."""

import base64
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rusd import testing
from rusd.testing import Member, NotReadyError, fork_server
from tests.support.members import wait_for

TIMEOUT_S = 60.0


def to_base64(value: str) -> str:
    """Encodes a string as base64, which is how the JSON gateway represents bytes."""
    return base64.b64encode(value.encode()).decode()


def put(member: Member, key: str, **more: object) -> None:
    with member.gateway() as gateway:
        gateway.call("kv/put", key=to_base64(key), value=to_base64("1"), **more)


def keys(member: Member) -> list[str]:
    with member.gateway() as gateway:
        found = gateway.call("kv/range", key="AA==", range_end="AA==", keys_only=True)
        return [base64.b64decode(each["key"]).decode() for each in found.get("kvs", ())]


def has_exited(pid: int) -> bool:
    """Returns whether the process has exited. A zombie counts as exited."""
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True
    return status.rpartition(")")[2].split()[0] == "Z"


def test_server_runs_inside_the_with_block_and_is_removed_after() -> None:
    with testing.server() as member:
        put(member, "a")
        assert keys(member) == ["a"]
        assert member.endpoints == [f"{member.host}:{member.port}"]
        assert member.client_urls == [f"http://{member.host}:{member.port}"]
        assert member.data_dir.is_dir()
        assert "ready to serve client requests" in member.log
        pid = member.pid
    assert has_exited(pid)
    assert not member.directory.exists()
    with pytest.raises(OSError, match="refused"):
        socket.create_connection((member.host, member.port), TIMEOUT_S)


def test_forked_member_starts_with_little_cpu_time() -> None:
    """Measures CPU time, because elapsed time depends on the machine's load."""
    with testing.server() as member:
        fields = Path(f"/proc/{member.pid}/stat").read_text().rpartition(")")[2].split()
        ticks = int(fields[11]) + int(fields[12])
        assert ticks / os.sysconf("SC_CLK_TCK") < 0.3


@pytest.mark.medium
def test_stopped_member_keeps_its_port_reserved() -> None:
    with testing.server() as member:
        member.stop()
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind((member.host, member.port))
        member.start()


def test_is_running_is_safe_while_another_thread_waits() -> None:
    with testing.server() as member, ThreadPoolExecutor(1) as thread:
        assert member._process is not None
        waiting = thread.submit(member._process.wait, 0.2)
        while not waiting.done():
            assert member.is_running
        assert isinstance(waiting.exception(), TimeoutError)


def test_failed_start_reports_the_members_log() -> None:
    with pytest.raises(NotReadyError, match="flag provided but not defined: --no-such"):
        testing.server("--no-such").__enter__()


def test_member_is_killed_when_its_start_times_out(tmp_path: Path) -> None:
    member = Member(tmp_path)
    member.initial_cluster += ",absent=http://127.0.0.1:1"  # without a quorum it is never ready
    try:
        member.launch()
        pid = member.pid
        member.pause()
        with pytest.raises(NotReadyError, match="was not ready within"):
            member.wait_ready(0.01)
        assert has_exited(pid)
        assert not member.is_running
    finally:
        member.close()


@pytest.mark.medium
def test_killed_cluster_can_be_started_one_member_at_a_time() -> None:
    with testing.cluster() as cluster:
        first, second, third = cluster.members
        for member in cluster.members:
            member.kill()
        first.start()
        second.start()
        put(first, "a")
        assert keys(third.start()) == ["a"]


def test_stop_raises_if_the_member_has_crashed() -> None:
    with testing.server() as member:
        os.kill(member.pid, signal.SIGKILL)
        assert member.wait_exit(TIMEOUT_S) == -signal.SIGKILL
        member.start()
        os.kill(member.pid, signal.SIGKILL)
        wait_for(lambda: not member.is_running, TIMEOUT_S, "the end")
        with pytest.raises(RuntimeError, match="exited unexpectedly with status -9"):
            member.stop()


@pytest.fixture(scope="module")
def shared_member() -> Iterator[Member]:
    """A member shared by the tests of `reset`."""
    with testing.server() as member:
        yield member


def test_reset_deletes_keys_and_leases_without_a_restart(shared_member: Member) -> None:
    pid = shared_member.pid
    with shared_member.gateway() as gateway:
        gateway.call("lease/grant", ID="77", TTL="600")
        put(shared_member, "leased", lease="77")
        put(shared_member, "\0")
        shared_member.reset()
        assert keys(shared_member) == []
        assert not gateway.call("lease/leases").get("leases")
    assert shared_member.pid == pid


@pytest.mark.medium
@pytest.mark.parametrize(
    "calls",
    [
        {"auth/user/add": {"name": "alice", "password": "p"}},
        {"auth/role/add": {"name": "reader"}},
        {"maintenance/alarm": {"action": "ACTIVATE", "memberID": "1", "alarm": "NOSPACE"}},
        {
            "auth/user/add": {"name": "root", "password": "p"},
            "auth/role/add": {"name": "root"},
            "auth/user/grant": {"user": "root", "role": "root"},
            "auth/enable": {},
        },
    ],
    ids=["a user", "a role", "an alarm", "auth"],
)
def test_reset_recreates_a_member_with_auth_data_or_alarms(
    shared_member: Member, calls: dict[str, dict[str, str]]
) -> None:
    pid = shared_member.pid
    with shared_member.gateway() as gateway:
        for path, request in calls.items():
            gateway.call(path, **request)
    shared_member.reset()
    assert shared_member.pid != pid
    put(shared_member, "a")
    with shared_member.gateway() as gateway:
        assert not gateway.call("auth/user/list").get("users")
        assert not gateway.call("auth/role/list").get("roles")
        assert not gateway.call("maintenance/alarm").get("alarms")


def test_reset_recreates_a_killed_member(shared_member: Member) -> None:
    put(shared_member, "a")
    shared_member.kill()
    shared_member.reset()
    assert keys(shared_member) == []


@pytest.mark.parametrize("how", ["tests", "fork server"])
@pytest.mark.medium
def test_members_exit_when_their_parent_is_killed(how: str) -> None:
    program = (
        "import os, sys, time\n"
        "from rusd import testing\n"
        "with testing.server() as member:\n"
        "    parent = open(f'/proc/{member.pid}/stat').read().rpartition(')')[2].split()[1]\n"
        "    child = os.fork()\n"  # it keeps the inherited files open
        "    if child:\n"
        "        print(member.pid, parent, child, member.data_dir.parents[1], flush=True)\n"
        "    time.sleep(600)\n"
    )
    tests = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True)
    try:
        assert tests.stdout is not None
        *pids, directory = tests.stdout.readline().split()
        member, server, child = map(int, pids)
        try:
            if how == "tests":
                tests.kill()
                wait_for(lambda: not Path(directory).exists(), TIMEOUT_S, "the directory's removal")
                wait_for(lambda: has_exited(server), TIMEOUT_S, "the fork server's end")
            else:
                os.kill(server, signal.SIGKILL)
            wait_for(lambda: has_exited(member), TIMEOUT_S, "the member's end")
        finally:
            os.kill(child, signal.SIGKILL)
    finally:
        tests.kill()
        tests.communicate()


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_forked_process_gets_its_own_fork_server() -> None:
    mine = fork_server()
    reading, writing = os.pipe()
    pid = os.fork()
    if not pid:
        os.write(writing, b"yes" if fork_server() is not mine else b"no")
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as response:
        assert response.read() == b"yes"
    os.waitpid(pid, 0)
