"""`rusd ctl` against rusd: long-running commands, endpoint failover, and newer flags."""

import json
import os
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest
from click.testing import Result

from rusd.cli.ctl import ctl
from rusd.cli.ctl.mirror import _PAGE_SIZE
from rusd.pb import rpc_pb2 as rpc
from tests.conftest import StartMember
from tests.support.cli_runner import invoke_cli
from tests.support.cluster.calls import call_member
from tests.support.members import Member, free_ports, running_member, rusd_command, wait_for
from tests.support.requirements import require_program

TIMEOUT_S = 30.0


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with running_member(rusd_command(), tmp_path_factory.mktemp("ctl")) as member:
        yield member


def run_ctl(member: Member, *args: str, stdin: str = "") -> Result:
    """Runs `rusd ctl` against the member in this process, and returns the result."""
    return invoke_cli(ctl, ["--endpoints", member.endpoint, *args], input=stdin)


class CtlProcess:
    """A long-running `rusd ctl` process, whose output is read line by line."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def read(self, count: int = 1) -> list[str]:
        """Returns the next `count` lines. Raises AssertionError on timeout or end of output."""
        assert self.process.stdout is not None
        stop = threading.Timer(TIMEOUT_S, self.process.kill)
        stop.start()
        try:
            lines = [self.process.stdout.readline() for _ in range(count)]
        finally:
            stop.cancel()
        assert all(lines), (lines, self.process.poll())
        return [each.rstrip("\n") for each in lines]

    def signal_and_wait(self, signal_number: int) -> int:
        """Sends a signal, waits for the process, and returns its exit code."""
        self.process.send_signal(signal_number)
        return self.process.wait(TIMEOUT_S)


@contextmanager
def ctl_process(
    member: Member, *args: str, environment: Mapping[str, str] | None = None
) -> Iterator[CtlProcess]:
    """Runs `rusd ctl` against the member in a subprocess, and kills it on exit."""
    with subprocess.Popen(
        [*rusd_command(), "ctl", "--endpoints", member.endpoint, *args],
        stdout=subprocess.PIPE,
        stdin=subprocess.DEVNULL,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        env={**os.environ, **(environment or {}), "PYTHONUNBUFFERED": "1"},
    ) as process:
        try:
            yield CtlProcess(process)
        finally:
            process.kill()


def test_watch_prints_events_with_previous_values(member: Member) -> None:
    """The watch starts at a past revision, and continues with live events."""
    first = json.loads(run_ctl(member, "put", "w1", "a", "-w", "json").output)
    revision = first["header"]["revision"]
    run_ctl(member, "put", "w1", "b")
    with ctl_process(member, "watch", "w", "--prefix", "--prev-kv", f"--rev={revision}") as watch:
        assert watch.read(3) == ["PUT", "w1", "a"]
        assert watch.read(5) == ["PUT", "w1", "a", "w1", "b"]
        run_ctl(member, "del", "w1")
        assert watch.read(5) == ["DELETE", "w1", "b", "w1", ""]


def test_watch_runs_command_for_each_event(member: Member) -> None:
    """The command gets the event in environment variables. If it fails, the watch exits."""
    put = json.loads(run_ctl(member, "put", "x1", 'q"\t', "-w", "json").output)
    revision = put["header"]["revision"]
    script = "env | grep ^ETCD_WATCH_ | sort; exit 3"
    with ctl_process(
        member,
        *("watch", f"--rev={revision}", "--", "sh", "-c", script),
        environment={"ETCDCTL_WATCH_KEY": "x1"},
    ) as watch:
        assert watch.read(7) == [
            "PUT",
            "x1",
            'q"\t',
            'ETCD_WATCH_EVENT_TYPE="PUT"',
            'ETCD_WATCH_KEY="x1"',
            f"ETCD_WATCH_REVISION={revision}",
            'ETCD_WATCH_VALUE="q\\"\\t"',
        ]
        assert watch.process.wait(TIMEOUT_S) == 1


def test_watch_of_compacted_revision_fails_like_etcdctl(member: Member) -> None:
    run_ctl(member, "put", "y", "1")
    put = json.loads(run_ctl(member, "put", "y", "2", "-w", "json").output)
    run_ctl(member, "compaction", str(put["header"]["revision"]))
    result = run_ctl(member, "watch", "y", "--rev=1")
    assert result.exit_code == 5
    assert result.stderr == (
        "watch was canceled (etcdserver: mvcc: required revision has been compacted)\n"
        "Error: watch is canceled by the server\n"
    )


@pytest.mark.soak_except("15")
@pytest.mark.parametrize("signal_number", [signal.SIGINT, signal.SIGTERM])
def test_lock_is_held_until_signal(member: Member, signal_number: int) -> None:
    """A second process waits and then gets the lock. No key or lease is left behind."""
    with ctl_process(member, "lock", "l") as first:
        (key,) = first.read()
        assert key.startswith("l/")
        with ctl_process(member, "lock", "l") as second:
            assert run_ctl(member, "get", key, "--keys-only").output.startswith(key)
            assert first.signal_and_wait(signal_number) == 0
            (other,) = second.read()
            assert other != key
            assert second.signal_and_wait(signal_number) == 0
    assert run_ctl(member, "get", "l/", "--prefix").output == ""
    assert run_ctl(member, "lease", "list").output == "found 0 leases\n"


@pytest.mark.parametrize(("status", "expected"), [(0, 1), (7, 7)])
def test_lock_fails_if_it_was_lost_while_its_program_ran(
    member: Member, status: int, expected: int
) -> None:
    etcdctl = shlex.join([*rusd_command(), "ctl", "--endpoints", member.endpoint])
    script = f"{etcdctl} lease revoke ${{ETCD_LOCK_KEY#lost/}}; exit {status}"
    result = run_ctl(member, "lock", "lost", "--", "sh", "-c", script)
    assert "the lock was lost while the program ran" in result.stderr
    assert result.exit_code == expected


def test_images_etcdctl_fails_after_a_lost_lock(member: Member) -> None:
    endpoint = "--endpoints", member.endpoint
    script = f"{shlex.join([*rusd_command(), 'ctl', *endpoint])} del $ETCD_LOCK_KEY"
    program = "from rusd.cli import container as c, main; c.IS_ETCD_TOOL.set(True); main()"
    command = sys.executable, "-c", program, "ctl", *endpoint, "lock", "l", "--", "sh", "-c", script
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert result.returncode == 1
    assert "Error: the lock was lost" in result.stderr


def test_first_process_of_a_container_stops_on_sigterm(member: Member) -> None:
    """The kernel drops the signals that PID 1 does not handle."""
    command = [*rusd_command(), "ctl", "--endpoints", member.endpoint, "watch", "pid", "--rev"]
    revision = json.loads(run_ctl(member, "put", "pid", "1", "-wjson").output)["header"]["revision"]
    namespace = (require_program("unshare"), "--pid", "--fork", "--kill-child")
    result = subprocess.run(
        [*namespace, *command, str(revision), "--", "sh", "-c", "kill 1"],
        capture_output=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 128 + signal.SIGTERM


def test_listed_negative_lease_id_can_be_revoked(member: Member) -> None:
    call_member(member, rpc.LeaseGrantRequest(ID=-10, TTL=600), rpc.LeaseGrantResponse)
    listed = run_ctl(member, "lease", "list").output.split()[-1]
    assert run_ctl(member, "lease", "revoke", "--", listed).exit_code == 0


@pytest.mark.soak_except("put few 1")
@pytest.mark.parametrize("line", ["put few 1", "get few", "del few", "endpoint health"])
def test_short_command_imports_only_what_it_needs(member: Member, line: str) -> None:
    """Imports dominate the run time. `python -X importtime` shows the cost of each."""
    program = "import sys; from rusd.cli import main\ntry: main()\nfinally: print(*sys.modules)"
    args = ["ctl", "--endpoints", member.endpoint, *line.split()]
    result = subprocess.run([sys.executable, "-c", program, *args], capture_output=True, text=True)
    assert result.returncode == 0, result
    loaded = set(result.stdout.splitlines()[-1].split())
    packages = {each.partition(".")[0] for each in loaded} - {"sitecustomize", "__main__"}
    third_party = {each for each in packages - sys.stdlib_module_names if each[0] != "_"}
    # grpcio imports its own optional packages if they are installed.
    grpcio = {each for each in third_party if each.startswith("grpc")}
    assert third_party - grpcio <= {
        "click",
        "cython_runtime",
        "google",
        "rusd",
        "typing_extensions",
    }
    assert not any(each.startswith(("rusd.mvcc", "rusd.server")) for each in loaded)


def test_unreachable_endpoint_is_skipped(member: Member) -> None:
    unreachable = f"127.0.0.1:{free_ports(1)[0]}"
    endpoints = f"--endpoints={unreachable},{member.client_url}"
    put = invoke_cli(ctl, [endpoints, "put", "over", "1"])
    assert put.output == "OK\n"

    def reports_member_as_healthy() -> bool:
        """Both endpoints share the timeout, which a stalled machine can make the member miss."""
        health = invoke_cli(ctl, [endpoints, "endpoint", "health", "--command-timeout=1s"])
        assert health.exit_code == 1
        assert f"{unreachable} is unhealthy: failed to commit proposal: context" in health.stderr
        return f"{member.client_url} is healthy" in health.stdout

    wait_for(reports_member_as_healthy, TIMEOUT_S, "the reachable member to be reported healthy")


def test_watch_fails_over_to_another_endpoint(member: Member, start_member: StartMember) -> None:
    """A watch that loses its member resumes on another one from the next revision."""
    lost = start_member(rusd_command())
    put = json.loads(run_ctl(member, "put", "on", "1", "-w", "json").output)
    revision = put["header"]["revision"]
    with ctl_process(
        lost, "watch", "on", f"--rev={revision}", f"--endpoints={lost.endpoint},{member.endpoint}"
    ) as watch:
        for each in range(1, revision):  # the last put has the watch's start revision
            run_ctl(lost, "put", "on", str(each))
        assert watch.read(2) == ["PUT", "on"]
        lost.kill()
        run_ctl(member, "put", "on", "last")
        while watch.read() != ["last"]:
            pass


def test_command_times_out_without_reachable_endpoint() -> None:
    """The reason is printed immediately, and again with etcdctl's error after the timeout."""
    unreachable = f"127.0.0.1:{free_ports(1)[0]}"
    result = invoke_cli(ctl, ["get", "a", "--endpoints", unreachable, "--command-timeout", "1s"])
    reason = f"{unreachable}: connection refused"
    error = f"Error: context deadline exceeded ({reason})"
    assert (result.exit_code, result.stderr) == (1, f"{reason}; trying again\n{error}\n")


def test_get_supports_revision_filters_and_streaming(member: Member) -> None:
    """The revision filters are in etcdctl since 3.6, and --stream since 3.7."""
    put_response = json.loads(run_ctl(member, "put", "r1", "a", "-w", "json").output)
    first = put_response["header"]["revision"]
    run_ctl(member, "put", "r2", "b")
    run_ctl(member, "put", "r1", "c")
    get = ("get", "r", "--prefix", "--keys-only")

    def keys(*flags: str) -> list[str]:
        return run_ctl(member, *get, *flags).output.split()

    assert keys(f"--min-mod-rev={first + 2}") == ["r1"]
    assert keys(f"--max-mod-rev={first + 1}") == ["r2"]
    assert keys(f"--min-create-rev={first + 1}") == ["r2"]
    assert keys(f"--max-create-rev={first}") == ["r1"]
    for output_format in ("simple", "fields", "json"):
        whole, parts = (
            run_ctl(member, "get", "r", "--prefix", "-w", output_format, *flags)
            for flags in ((), ("--stream",))
        )
        assert parts.output == whole.output
    assert run_ctl(member, *get, "--stream", "--sort-by=VALUE", "--order=DESCEND").exit_code == 1


def test_request_and_response_size_limits_are_enforced(member: Member) -> None:
    run_ctl(member, "put", "large", "x" * 1000)
    for args in (
        ("put", "large", "x" * 1000, "--max-request-bytes=100"),
        ("get", "large", "--max-recv-bytes=100"),
    ):
        result = run_ctl(member, *args)
        assert result.exit_code == 1
        assert "ResourceExhausted" in result.stderr


@pytest.mark.parametrize(("consistency", "code"), [("l", 0), ("s", 0), ("x", 4)])
def test_member_list_validates_consistency_flag(
    member: Member, consistency: str, code: int
) -> None:
    """--consistency takes the same values as for `get`."""
    assert run_ctl(member, "member", "list", f"--consistency={consistency}").exit_code == code


def test_make_mirror_copies_keys_and_follows_changes(
    member: Member, start_member: StartMember
) -> None:
    """The destination uses a different prefix. Deletions are mirrored too."""
    other = start_member(rusd_command())
    for each in range(5):
        run_ctl(member, "put", f"m/{each}", str(each))
    with (
        ctl_process(other, "watch", "copy/", "--prefix", "--rev=1") as watch,
        ctl_process(member, "make-mirror", other.endpoint, "--prefix=m/", "--dest-prefix=copy/"),
    ):
        for each in range(5):
            assert watch.read(3) == ["PUT", f"copy/{each}", str(each)]
        run_ctl(member, "put", "m/new", "n")
        assert watch.read(3) == ["PUT", "copy/new", "n"]
        run_ctl(member, "del", "m/0")
        assert watch.read(3) == ["DELETE", "copy/0", ""]


def test_check_perf_reports_result_and_cleans_up(member: Member) -> None:
    """Runs the small load, which any machine should sustain, for two seconds."""

    def sustains_the_load() -> bool:
        """A stall of the machine can lower the throughput of a single run."""
        result = run_ctl(member, "check", "perf", "--seconds=2", "--auto-compact")
        lines = result.output.splitlines()
        assert result.exit_code == (0 if lines[-1] == "PASS" else 1)
        assert run_ctl(member, "get", "/etcdctl-check-perf/", "--prefix").output == ""
        return any(each.startswith("PASS: Throughput is 1") for each in lines)

    wait_for(sustains_the_load, 60, "a run that passes the throughput check")


def test_interrupted_check_perf_deletes_its_keys(member: Member) -> None:
    """They would make the next run fail. Writes in flight may arrive after the deletion."""

    def first_key() -> str:
        return run_ctl(member, "get", "stopped/", "--prefix", "--limit=1", "--keys-only").output

    with ctl_process(member, "check", "perf", "--prefix=stopped/") as check:
        wait_for(first_key, TIMEOUT_S, "the first write")
        written = first_key()
        assert check.signal_and_wait(signal.SIGINT) == -signal.SIGINT
    assert first_key() != written


def test_check_perf_rejects_prefix_with_existing_keys(member: Member) -> None:
    """The check would delete the existing keys when it cleans up."""
    run_ctl(member, "put", "mine/1", "1")
    result = run_ctl(member, "check", "perf", "--prefix=mine/")
    assert result.exit_code == 3
    assert 'prefix "mine/" has keys' in result.stderr
    assert run_ctl(member, "get", "mine/1").output == "mine/1\n1\n"


def test_offline_defrag_requires_stopped_member(start_member: StartMember, tmp_path: Path) -> None:
    """It fails while the member runs. After a SIGKILL it succeeds, and keeps all data."""
    member = start_member(rusd_command())
    for each in range(20):
        run_ctl(member, "put", f"k{each % 2}", str(each) * 1000)
    defrag = ["defrag", "--data-dir", str(member.data_dir), "--endpoints=127.0.0.1:1"]
    rejected = invoke_cli(ctl, defrag)
    assert rejected.exit_code == 1
    assert "another process uses the data directory" in rejected.stderr
    member.kill()
    result = invoke_cli(ctl, defrag)
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout.startswith(f"Finished defragmenting {member.data_dir}: ")
    member.start()
    assert run_ctl(member, "get", "k1").output == f"k1\n{'19' * 1000}\n"
    assert run_ctl(member, "get", "k1", "--rev=3").output == f"k1\n{'1' * 1000}\n"
    empty = invoke_cli(ctl, ["defrag", "--data-dir", str(tmp_path / "none")])
    assert empty.exit_code == 1
    assert not (tmp_path / "none").exists()


def test_offline_defrag_leaves_etcds_directory_untouched(
    start_member: StartMember, etcd37_command: tuple[str, ...]
) -> None:
    etcd = start_member(etcd37_command)
    etcd.kill()

    def files() -> dict[Path, int]:
        return {each: each.stat().st_mtime_ns for each in (etcd.data_dir / "member").rglob("*")}

    before = files()
    result = invoke_cli(ctl, ["defrag", "--data-dir", str(etcd.data_dir)])
    assert (result.exit_code, "etcd" in result.stderr) == (1, True), result
    assert files() == before


@pytest.mark.soak
def test_make_mirror_copies_more_than_one_page(member: Member) -> None:
    keys = [f"paged/{number:04}" for number in range(_PAGE_SIZE + 1)]
    for start in range(0, len(keys), 100):
        puts = "".join(f"put {key} v\n" for key in keys[start : start + 100])
        run_ctl(member, "txn", stdin=f"\n{puts}\n\n")
    flags = ("--prefix=paged/", "--dest-prefix=copied/")
    with ctl_process(member, "make-mirror", member.endpoint, *flags):
        last = keys[-1].replace("paged", "copied")
        wait_for(lambda: run_ctl(member, "get", last).output, 4 * TIMEOUT_S, "the last key", 0.5)
    copied = run_ctl(member, "get", "copied/", "--prefix", "--keys-only").output.split()
    assert len(copied) == len(keys)


@pytest.mark.soak
def test_insecure_skip_tls_verify_accepts_any_certificate(tmp_path: Path) -> None:
    """Without the flag, the member's self-signed certificate is rejected."""
    (port,) = free_ports(1)
    url = f"https://127.0.0.1:{port}"
    flags = ("--auto-tls", "--listen-client-urls", url, "--advertise-client-urls", url)
    member = Member(rusd_command(), tmp_path / "tls", flags)
    member.launch()
    try:
        args = ["put", "a", "1", "--endpoints", url]
        insecure_args = [*args, "--insecure-skip-tls-verify", f"--command-timeout={TIMEOUT_S:.0f}s"]
        attempts_left = 60
        while (put := invoke_cli(ctl, insecure_args)).exit_code and attempts_left:
            attempts_left -= 1
        assert put.stdout == "OK\n"
        assert invoke_cli(ctl, [*args, "--command-timeout=1s"]).exit_code == 1
        mirror = ["make-mirror", url, "--dest-user=u:p", "--insecure-skip-tls-verify"]
        unverified = invoke_cli(ctl, [*mirror, "--endpoints", url, "--command-timeout=3s"])
        assert unverified.exit_code == 2, "the flag applies only to the source"
    finally:
        member.close()


def test_check_perf_runs_in_a_fresh_process(member: Member) -> None:
    args = ["ctl", "--endpoints", member.endpoint, "check", "perf", "--seconds=1"]

    def writes_and_reports() -> bool:
        """A stall before the first write can use up the whole second."""
        result = subprocess.run(
            [*rusd_command(), *args], capture_output=True, text=True, check=False
        )
        assert "Traceback" not in result.stderr
        assert "Throughput" in result.stdout or "nothing was written" in result.stderr, result
        return "Throughput" in result.stdout

    wait_for(writes_and_reports, TIMEOUT_S, "a run that writes something")


@pytest.mark.parametrize(
    "command",
    [
        "--write-out=table snapshot status ../db",
        "snapshot status ../db -w table",
        "--data-dir restore snapshot restore ../db",
        "snapshot --data-dir=a restore ../db --bump-revision 1000000000 --mark-compacted",
        "--name m1 snapshot restore ../db --initial-cluster m1=http://host1:2380,m2=http://host2:2380"
        " --initial-cluster-token etcd-cluster-1 --initial-advertise-peer-urls http://host1:2380",
    ],
)
def test_commands_of_the_upstream_guides_work_as_in_etcdutl(
    member: Member, etcd37_command: tuple[str, ...], tmp_path: Path, command: str
) -> None:
    assert run_ctl(member, "snapshot", "save", str(tmp_path / "db")).exit_code == 0
    (expected := tmp_path / "etcd").mkdir()
    (actual := tmp_path / "rusd").mkdir()
    etcdutl = Path(etcd37_command[0]).with_name("etcdutl")
    output = subprocess.check_output([etcdutl, *command.split()], cwd=expected, text=True)
    with chdir(actual):
        result = invoke_cli(ctl, command.split())
    assert result.exit_code == 0, result.output
    assert output in result.output
    assert os.listdir(actual) == os.listdir(expected)
