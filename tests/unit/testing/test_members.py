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
from tests.members import wait_for

SECONDS = 60.0


def text(value: str) -> str:
    """Encodes a string as base64, which is how the JSON gateway represents bytes."""
    return base64.b64encode(value.encode()).decode()


def put(member: Member, key: str, **more: object) -> None:
    with member.gateway() as gateway:
        gateway.call("kv/put", key=text(key), value=text("1"), **more)


def keys(member: Member) -> list[str]:
    with member.gateway() as gateway:
        found = gateway.call("kv/range", key="AA==", range_end="AA==", keys_only=True)
        return [base64.b64decode(each["key"]).decode() for each in found.get("kvs", ())]


def is_gone(pid: int) -> bool:
    """Returns whether the process has exited. A zombie counts as exited."""
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True
    return status.rpartition(")")[2].split()[0] == "Z"


def test_a_server_serves_inside_the_block_and_is_gone_after_it() -> None:
    with testing.server() as member:
        put(member, "a")
        assert keys(member) == ["a"]
        assert member.endpoints == [f"{member.host}:{member.port}"]
        assert member.client_urls == [f"http://{member.host}:{member.port}"]
        assert member.data_dir.is_dir()
        assert "ready to serve client requests" in member.log
        pid = member.pid
    assert is_gone(pid)
    assert not member.directory.exists()
    with pytest.raises(OSError, match="refused"):
        socket.create_connection((member.host, member.port), SECONDS)


def test_a_member_takes_less_than_a_third_of_a_second_of_the_processor_to_be_ready() -> None:
    """Measures CPU time, because elapsed time depends on the machine's load."""
    with testing.server() as member:
        fields = Path(f"/proc/{member.pid}/stat").read_text().rpartition(")")[2].split()
        ticks = int(fields[11]) + int(fields[12])
        assert ticks / os.sysconf("SC_CLK_TCK") < 0.3


def test_the_port_of_a_member_that_is_down_is_nobody_elses() -> None:
    with testing.server() as member:
        member.stop()
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind((member.host, member.port))
        member.start()


def test_threads_may_look_at_a_member_while_another_waits_for_its_end() -> None:
    with testing.server() as member, ThreadPoolExecutor(1) as thread:
        assert member._process is not None
        waiting = thread.submit(member._process.wait, 0.2)
        while not waiting.done():
            assert member.is_running
        assert isinstance(waiting.exception(), TimeoutError)


def test_a_member_that_cannot_start_says_why() -> None:
    with pytest.raises(NotReadyError, match="flag provided but not defined: --no-such"):
        testing.server("--no-such").__enter__()


def test_a_member_that_is_too_slow_is_ended(tmp_path: Path) -> None:
    member = Member(tmp_path)
    try:
        member.launch()
        pid = member.pid
        member.pause()
        with pytest.raises(NotReadyError, match="was not ready within"):
            member.wait_ready(0.01)
        assert is_gone(pid)
        assert not member.is_running
    finally:
        member.close()


def test_a_member_that_ended_by_itself_is_not_taken_for_a_stopped_one() -> None:
    with testing.server() as member:
        os.kill(member.pid, signal.SIGKILL)
        assert member.wait_exit(SECONDS) == -signal.SIGKILL
        member.start()
        os.kill(member.pid, signal.SIGKILL)
        wait_for(lambda: not member.is_running, SECONDS, "the end")
        with pytest.raises(RuntimeError, match="exited unexpectedly with status -9"):
            member.stop()


@pytest.fixture(scope="module")
def used() -> Iterator[Member]:
    """A member shared by the tests of `reset`."""
    with testing.server() as member:
        yield member


def test_a_reset_leaves_no_keys_and_no_leases(used: Member) -> None:
    pid = used.pid
    with used.gateway() as gateway:
        gateway.call("lease/grant", ID="77", TTL="600")
        put(used, "leased", lease="77")
        put(used, "\0")
        used.reset()
        assert keys(used) == []
        assert not gateway.call("lease/leases").get("leases")
    assert used.pid == pid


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
def test_a_reset_of_one_with_more_than_keys_begins_anew(
    used: Member, calls: dict[str, dict[str, str]]
) -> None:
    pid = used.pid
    with used.gateway() as gateway:
        for path, request in calls.items():
            gateway.call(path, **request)
    used.reset()
    assert used.pid != pid
    put(used, "a")
    with used.gateway() as gateway:
        assert not gateway.call("auth/user/list").get("users")
        assert not gateway.call("auth/role/list").get("roles")
        assert not gateway.call("maintenance/alarm").get("alarms")


def test_a_reset_of_one_that_was_killed_begins_anew(used: Member) -> None:
    put(used, "a")
    used.kill()
    used.reset()
    assert keys(used) == []


@pytest.mark.parametrize("how", ["tests", "fork server"])
def test_no_member_outlives_the_tests_however_these_end(how: str) -> None:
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
        *pids, folder = tests.stdout.readline().split()
        member, server, child = map(int, pids)
        try:
            if how == "tests":
                tests.kill()
                wait_for(lambda: not Path(folder).exists(), SECONDS, "the folder's end")
                wait_for(lambda: is_gone(server), SECONDS, "the fork server's end")
            else:
                os.kill(server, signal.SIGKILL)
            wait_for(lambda: is_gone(member), SECONDS, "the member's end")
        finally:
            os.kill(child, signal.SIGKILL)
    finally:
        tests.kill()
        tests.communicate()


def test_a_forked_process_has_a_fork_server_of_its_own() -> None:
    mine = fork_server()
    reading, writing = os.pipe()
    pid = os.fork()
    if not pid:
        os.write(writing, b"yes" if fork_server() is not mine else b"no")
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as answer:
        assert answer.read() == b"yes"
    os.waitpid(pid, 0)
