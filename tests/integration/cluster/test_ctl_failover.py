"""The long-running commands of `rusd ctl` survive the failure of their member."""

import signal
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.compat.test_ctl_commands import TIMEOUT_S, CtlProcess, ctl_process, run_ctl
from tests.conftest import StartMember
from tests.support.cluster.calls import call_any_member, call_member
from tests.support.compat.scrape import scrape_member
from tests.support.files import count_readable
from tests.support.members import Member, running_cluster, rusd_command, wait_for


def _watchers(member: Member) -> int:
    with closing(HTTPConnection(member.endpoint, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().decode().splitlines()
    name = "etcd_debugging_mvcc_watcher_total "
    return next(int(float(line.removeprefix(name))) for line in lines if line.startswith(name))


def test_watch_without_events_resumes_at_its_creation_revision(start_member: StartMember) -> None:
    member = start_member(rusd_command())
    with ctl_process(member, "watch", "key") as watch:
        wait_for(lambda: _watchers(member) == 1, TIMEOUT_S, "the watcher")
        watch.process.send_signal(signal.SIGSTOP)
        member.kill()
        member.start()
        run_ctl(member, "put", "key", "while disconnected")
        watch.process.send_signal(signal.SIGCONT)
        wait_for(lambda: _watchers(member) == 1, TIMEOUT_S, "the resumed watcher")
        run_ctl(member, "put", "key", "later")
        assert watch.read(6) == ["PUT", "key", "while disconnected", "PUT", "key", "later"]


def test_watch_and_keep_alive_log_in_again_when_their_token_is_invalid(
    start_member: StartMember,
) -> None:
    member = start_member(rusd_command(), "--bcrypt-cost=4")
    for words in ("user add root:password", "user grant-role root root", "auth enable"):
        assert run_ctl(member, *words.split()).exit_code == 0
    user = "--user=root:password"
    lease = run_ctl(member, user, "lease", "grant", "6").output.split()[1]
    with (
        ctl_process(member, user, "watch", "key", "--rev=1") as watch,
        ctl_process(member, user, "lease", "keep-alive", lease) as keep_alive,
    ):
        assert keep_alive.process.stdout is not None
        # The process may take longer to start than the lease lasts.
        while not count_readable([keep_alive.process.stdout], 1):
            run_ctl(member, user, "lease", "keep-alive", "--once", lease)
        run_ctl(member, user, "put", "key", "before")
        assert watch.read(3) == ["PUT", "key", "before"]
        keep_alive.read()
        # Setting a password invalidates the user's tokens; a restart ends their streams.
        run_ctl(member, user, "user", "passwd", "root", "--interactive=false", stdin="password\n")
        member.kill()
        member.start()
        run_ctl(member, user, "put", "key", "after")
        assert watch.read(3) == ["PUT", "key", "after"]
        run_ctl(member, user, "lease", "revoke", lease)
        while "expired or revoked" not in keep_alive.read()[0]:
            pass


@pytest.mark.soak
@pytest.mark.parametrize("stop", [Member.kill, Member.stop], ids=["killed", "stopped"])
def test_lock_and_elect_keep_their_position_when_their_member_fails(
    tmp_path: Path, stop: Callable[[Member], object]
) -> None:
    with running_cluster(rusd_command(), tmp_path) as cluster, ExitStack() as commands:
        lost, survivor, _ = cluster.members

        def contenders() -> list[bytes]:
            request = rpc.RangeRequest(key=b"q/", range_end=b"q0", sort_target="CREATE")
            return [
                each.key
                for each in call_any_member(cluster, request, rpc.RangeResponse, TIMEOUT_S).kvs
            ]

        def start(*words: str) -> CtlProcess:
            endpoints = f"--endpoints={lost.endpoint},{survivor.endpoint}"
            return commands.enter_context(ctl_process(lost, endpoints, *words))

        holder = start("elect", "q", "first")
        observer = start("elect", "--listen", "q")
        assert observer.read(2) == holder.read(2)
        lock = start("lock", "--ttl=60", "q")
        wait_for(lambda: len(contenders()) == 2, TIMEOUT_S, "the lock's key")
        candidate = start("elect", "q", "second")
        wait_for(lambda: len(contenders()) == 3, TIMEOUT_S, "the candidate's key")
        keys = contenders()
        wait_for(lambda: _watchers(lost) >= 3, TIMEOUT_S, "the commands to wait at one member")

        stop(lost)
        assert contenders() == keys
        assert holder.signal_and_wait(signal.SIGTERM) == 0
        assert lock.read() == [keys[1].decode()]
        assert observer.read(2) == [keys[1].decode(), ""]
        assert lock.signal_and_wait(signal.SIGTERM) == 0
        assert candidate.read(2) == observer.read(2) == [keys[2].decode(), "second"]


def test_waiting_lock_exits_when_its_lease_is_revoked(start_member: StartMember) -> None:
    member = start_member(rusd_command())
    run_ctl(member, "put", "q/holder", "")
    with ctl_process(member, "lock", "q", "--", "echo", "acquired") as lock:
        wait_for(lambda: _watchers(member) > 0, TIMEOUT_S, "the waiting lock")
        # It then sees that it has become the owner before it sees that its key is gone.
        lock.process.send_signal(signal.SIGSTOP)
        run_ctl(member, "del", "q/holder")
        (lease,) = call_member(member, rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse).leases
        call_member(member, rpc.LeaseRevokeRequest(ID=lease.ID), rpc.LeaseRevokeResponse)
        lock.process.send_signal(signal.SIGCONT)
        assert lock.process.communicate(timeout=TIMEOUT_S)[0] == ""
        assert lock.process.returncode == 1


@pytest.mark.soak
def test_watch_leaves_a_member_that_has_no_leader(
    tmp_path: Path, start_member: StartMember
) -> None:
    other = start_member(rusd_command())
    flags = "--election-timeout=250", "--heartbeat-interval=25"
    with running_cluster(rusd_command(), tmp_path / "cluster", 2, flags) as cluster:
        isolated, peer = cluster.members
        endpoints = f"--endpoints={isolated.endpoint},{other.endpoint}"
        with ctl_process(isolated, endpoints, "watch", "key") as watch:

            def has_watched() -> bool:
                """On a busy machine the member may lose its leader, and the watch, early."""
                started = scrape_member(isolated)("grpc_server_started_total", grpc_method="Watch")
                return started > 0 and _watchers(isolated) + _watchers(other) > 0

            wait_for(has_watched, TIMEOUT_S, "the watcher")
            peer.kill()
            wait_for(lambda: _watchers(other) == 1, TIMEOUT_S, "the failover")
            run_ctl(other, "put", "key", "value")
            assert watch.read(3) == ["PUT", "key", "value"]
