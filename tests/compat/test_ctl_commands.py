"""`rusd ctl` against rusd: long-running commands, endpoint failover, and newer flags."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import Result

from rusd.cli.ctl import ctl
from tests.cli_runner import run_line
from tests.conftest import StartMember
from tests.members import Member, free_ports, running, rusd_command, wait_for

SECONDS = 30.0


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with running(rusd_command(), tmp_path_factory.mktemp("ctl")) as member:
        yield member


def ctl_of(member: Member, *words: str, stdin: str = "") -> Result:
    """Runs `rusd ctl` against the member in this process, and returns the result."""
    return run_line(ctl, ["--endpoints", member.endpoint, *words], input=stdin)


class Running:
    """A long-running `rusd ctl` process, whose output is read line by line."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def read(self, count: int = 1) -> list[str]:
        """Returns the next `count` lines. Raises AssertionError on timeout or end of output."""
        assert self.process.stdout is not None
        stop = threading.Timer(SECONDS, self.process.kill)
        stop.start()
        try:
            lines = [self.process.stdout.readline() for _ in range(count)]
        finally:
            stop.cancel()
        assert all(lines), (lines, self.process.poll())
        return [each.rstrip("\n") for each in lines]

    def end(self, number: int) -> int:
        """Sends a signal, waits for the process, and returns its exit code."""
        self.process.send_signal(number)
        return self.process.wait(SECONDS)


@contextmanager
def started(
    member: Member, *words: str, environment: Mapping[str, str] | None = None
) -> Iterator[Running]:
    """Runs `rusd ctl` against the member in a subprocess, and kills it on exit."""
    with subprocess.Popen(
        [*rusd_command(), "ctl", "--endpoints", member.endpoint, *words],
        stdout=subprocess.PIPE,
        stdin=subprocess.DEVNULL,
        text=True,
        env={**os.environ, **(environment or {}), "PYTHONUNBUFFERED": "1"},
    ) as process:
        try:
            yield Running(process)
        finally:
            process.kill()


def test_a_watch_prints_events_with_what_was_before(member: Member) -> None:
    """The watch starts at a past revision, and continues with live events."""
    first = json.loads(ctl_of(member, "put", "w1", "a", "-w", "json").output)
    revision = first["header"]["revision"]
    ctl_of(member, "put", "w1", "b")
    with started(member, "watch", "w", "--prefix", "--prev-kv", f"--rev={revision}") as watch:
        assert watch.read(3) == ["PUT", "w1", "a"]
        assert watch.read(5) == ["PUT", "w1", "a", "w1", "b"]
        ctl_of(member, "del", "w1")
        assert watch.read(5) == ["DELETE", "w1", "b", "w1", ""]


def test_a_watch_runs_a_command_for_each_event(member: Member) -> None:
    """The command gets the event in environment variables. If it fails, the watch exits."""
    put = json.loads(ctl_of(member, "put", "x1", 'q"\t', "-w", "json").output)
    revision = put["header"]["revision"]
    script = "env | grep ^ETCD_WATCH_ | sort; exit 3"
    with started(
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
        assert watch.process.wait(SECONDS) == 1


def test_a_watch_of_what_is_compacted_ends_as_with_etcdctl(member: Member) -> None:
    ctl_of(member, "put", "y", "1")
    put = json.loads(ctl_of(member, "put", "y", "2", "-w", "json").output)
    ctl_of(member, "compaction", str(put["header"]["revision"]))
    ended = ctl_of(member, "watch", "y", "--rev=1")
    assert ended.exit_code == 5
    assert ended.stderr == (
        "watch was canceled (etcdserver: mvcc: required revision has been compacted)\n"
        "Error: watch is canceled by the server\n"
    )


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_lock_is_held_until_its_holder_is_told_to_end(member: Member, number: int) -> None:
    """A second process waits and then gets the lock. No key or lease is left behind."""
    with started(member, "lock", "l") as first:
        (key,) = first.read()
        assert key.startswith("l/")
        with started(member, "lock", "l") as second:
            assert ctl_of(member, "get", key, "--keys-only").output.startswith(key)
            assert first.end(number) == 0
            (other,) = second.read()
            assert other != key
            assert second.end(number) == 0
    assert ctl_of(member, "get", "l/", "--prefix").output == ""
    assert ctl_of(member, "lease", "list").output == "found 0 leases\n"


@pytest.mark.parametrize("line", ["put few 1", "get few", "del few", "endpoint health"])
def test_a_short_command_loads_only_what_it_needs(member: Member, line: str) -> None:
    """Imports dominate the run time. `python -X importtime` shows the cost of each."""
    program = "import sys; from rusd.cli import main\ntry: main()\nfinally: print(*sys.modules)"
    words = ["ctl", "--endpoints", member.endpoint, *line.split()]
    done = subprocess.run([sys.executable, "-c", program, *words], capture_output=True, text=True)
    assert done.returncode == 0, done
    loaded = set(done.stdout.splitlines()[-1].split())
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


def test_an_endpoint_that_nobody_is_at_is_passed_over(member: Member) -> None:
    nobody = f"127.0.0.1:{free_ports(1)[0]}"
    endpoints = f"--endpoints={nobody},{member.client_url}"
    put = run_line(ctl, [endpoints, "put", "over", "1"])
    assert put.output == "OK\n"
    health = run_line(ctl, [endpoints, "endpoint", "health", "--command-timeout=1s"])
    assert health.exit_code == 1
    assert f"{nobody} is unhealthy: failed to commit proposal: context" in health.stderr
    assert f"{member.client_url} is healthy" in health.stdout


def test_a_read_and_a_watch_go_on_at_another_endpoint(
    member: Member, start_member: StartMember
) -> None:
    """A watch that loses its member resumes on another one from the next revision."""
    lost = start_member(rusd_command())
    put = json.loads(ctl_of(member, "put", "on", "1", "-w", "json").output)
    revision = put["header"]["revision"]
    with started(
        lost, "watch", "on", f"--rev={revision}", f"--endpoints={lost.endpoint},{member.endpoint}"
    ) as watch:
        for each in range(1, revision):  # the last put has the watch's start revision
            ctl_of(lost, "put", "on", str(each))
        assert watch.read(2) == ["PUT", "on"]
        lost.kill()
        ctl_of(member, "put", "on", "last")
        while watch.read() != ["last"]:
            pass


def test_nobody_at_all_is_said_at_once_and_is_an_error_in_time() -> None:
    """The reason is printed immediately, and again with etcdctl's error after the timeout."""
    nobody = f"127.0.0.1:{free_ports(1)[0]}"
    ended = run_line(ctl, ["get", "a", "--endpoints", nobody, "--command-timeout", "300ms"])
    reason = f"{nobody}: connection refused"
    error = f"Error: context deadline exceeded ({reason})"
    assert (ended.exit_code, ended.stderr) == (1, f"{reason}; trying again\n{error}\n")


def test_a_read_may_be_of_what_changed_in_some_revisions(member: Member) -> None:
    """The revision filters are in etcdctl since 3.6, and --stream since 3.7."""
    made = json.loads(ctl_of(member, "put", "r1", "a", "-w", "json").output)
    first = made["header"]["revision"]
    ctl_of(member, "put", "r2", "b")
    ctl_of(member, "put", "r1", "c")
    get = ("get", "r", "--prefix", "--keys-only")

    def keys(*flags: str) -> list[str]:
        return ctl_of(member, *get, *flags).output.split()

    assert keys(f"--min-mod-rev={first + 2}") == ["r1"]
    assert keys(f"--max-mod-rev={first + 1}") == ["r2"]
    assert keys(f"--min-create-rev={first + 1}") == ["r2"]
    assert keys(f"--max-create-rev={first}") == ["r1"]
    for form in ("simple", "fields", "json"):
        whole, parts = (
            ctl_of(member, "get", "r", "--prefix", "-w", form, *flags)
            for flags in ((), ("--stream",))
        )
        assert parts.output == whole.output
    assert ctl_of(member, *get, "--stream", "--sort-by=VALUE", "--order=DESCEND").exit_code == 1


def test_messages_have_the_limits_that_are_given(member: Member) -> None:
    ctl_of(member, "put", "large", "x" * 1000)
    for words in (
        ("put", "large", "x" * 1000, "--max-request-bytes=100"),
        ("get", "large", "--max-recv-bytes=100"),
    ):
        ended = ctl_of(member, *words)
        assert ended.exit_code == 1
        assert "ResourceExhausted" in ended.stderr


@pytest.mark.parametrize(("consistency", "code"), [("l", 0), ("s", 0), ("x", 4)])
def test_members_are_listed_by_one_or_by_all(member: Member, consistency: str, code: int) -> None:
    """--consistency takes the same values as for `get`."""
    assert ctl_of(member, "member", "list", f"--consistency={consistency}").exit_code == code


def test_a_mirror_has_the_keys_and_follows(member: Member, start_member: StartMember) -> None:
    """The destination uses a different prefix. Deletions are mirrored too."""
    other = start_member(rusd_command())
    for each in range(5):
        ctl_of(member, "put", f"m/{each}", str(each))
    with (
        started(other, "watch", "copy/", "--prefix", "--rev=1") as watch,
        started(member, "make-mirror", other.endpoint, "--prefix=m/", "--dest-prefix=copy/"),
    ):
        for each in range(5):
            assert watch.read(3) == ["PUT", f"copy/{each}", str(each)]
        ctl_of(member, "put", "m/new", "n")
        assert watch.read(3) == ["PUT", "copy/new", "n"]
        ctl_of(member, "del", "m/0")
        assert watch.read(3) == ["DELETE", "copy/0", ""]


def test_perf_loads_the_cluster_judges_it_and_cleans_up(member: Member) -> None:
    """Runs the small load, which any machine should sustain, for two seconds."""

    def sustains_the_load() -> bool:
        """A stall of the machine can lower the throughput of a single run."""
        result = ctl_of(member, "check", "perf", "--seconds=2", "--auto-compact")
        lines = result.output.splitlines()
        assert result.exit_code == (0 if lines[-1] == "PASS" else 1)
        assert ctl_of(member, "get", "/etcdctl-check-perf/", "--prefix").output == ""
        return any(each.startswith("PASS: Throughput is 1") for each in lines)

    wait_for(sustains_the_load, 60, "a run that passes the throughput check")


def test_perf_touches_no_keys_that_are_there(member: Member) -> None:
    """The check would delete the existing keys when it cleans up."""
    ctl_of(member, "put", "mine/1", "1")
    ended = ctl_of(member, "check", "perf", "--prefix=mine/")
    assert ended.exit_code == 3
    assert 'prefix "mine/" has keys' in ended.stderr
    assert ctl_of(member, "get", "mine/1").output == "mine/1\n1\n"


def test_data_is_defragmented_when_no_member_has_it(
    start_member: StartMember, tmp_path: Path
) -> None:
    """It fails while the member runs. After a SIGKILL it succeeds, and keeps all data."""
    member = start_member(rusd_command())
    for each in range(20):
        ctl_of(member, "put", f"k{each % 2}", str(each) * 1000)
    defrag = ["defrag", "--data-dir", str(member.data_dir), "--endpoints=127.0.0.1:1"]
    refused = run_line(ctl, defrag)
    assert refused.exit_code == 1
    assert "another process uses the data directory" in refused.stderr
    member.kill()
    done = run_line(ctl, defrag)
    assert (done.exit_code, done.stderr) == (0, "")
    assert done.stdout.startswith(f"Finished defragmenting {member.data_dir}: ")
    member.start()
    assert ctl_of(member, "get", "k1").output == f"k1\n{'19' * 1000}\n"
    assert ctl_of(member, "get", "k1", "--rev=3").output == f"k1\n{'1' * 1000}\n"
    empty = run_line(ctl, ["defrag", "--data-dir", str(tmp_path / "none")])
    assert empty.exit_code == 1
    assert not (tmp_path / "none").exists()


def test_any_certificate_is_trusted_where_that_is_asked_for(tmp_path: Path) -> None:
    """Without the flag, the member's self-signed certificate is rejected."""
    (port,) = free_ports(1)
    url = f"https://127.0.0.1:{port}"
    flags = ("--auto-tls", "--listen-client-urls", url, "--advertise-client-urls", url)
    member = Member(rusd_command(), tmp_path / "tls", flags)
    member.launch()
    try:
        words = ["put", "a", "1", "--endpoints", url]
        trusting = [*words, "--insecure-skip-tls-verify", f"--command-timeout={SECONDS:.0f}s"]
        deadline = 60
        while (put := run_line(ctl, trusting)).exit_code and deadline:
            deadline -= 1
        assert put.stdout == "OK\n"
        assert run_line(ctl, [*words, "--command-timeout=1s"]).exit_code == 1
    finally:
        member.close()


def test_check_can_use_asyncio_although_ctl_defers_its_import(member: Member) -> None:
    words = ["ctl", "--endpoints", member.endpoint, "check", "perf", "--seconds=1"]
    done = subprocess.run([*rusd_command(), *words], capture_output=True, text=True, check=False)
    assert "Throughput" in done.stdout, done
    assert "Traceback" not in done.stderr
