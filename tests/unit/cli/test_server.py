"""The `rusd` command: version output, startup, and rejection of invalid flags as in etcd."""

import gc
import json
import os
import pty
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TextIO

import pytest
from click.testing import CliRunner, Result

import rusd
from rusd.cli.server import serve
from tests.support.members import Member, free_ports, rusd_command


def run(
    command: Sequence[str], args: Sequence[str], directory: Path, **environ: str
) -> subprocess.CompletedProcess[str]:
    """Runs a command to completion in `directory`, without inherited ETCD_* variables."""
    clean = {name: text for name, text in os.environ.items() if not name.startswith("ETCD_")}
    return subprocess.run(
        [*command, *args],
        capture_output=True,
        text=True,
        check=False,
        cwd=directory,
        env=clean | environ,
        timeout=60,
    )


def run_in_process(*args: str, **environ: str) -> Result:
    """Runs `rusd` in this process. The arguments must not start a member, which would never
    return.
    """
    try:
        return CliRunner().invoke(serve, args, prog_name="rusd", env=environ)
    finally:
        gc.enable()


def test_version_output_has_the_etcd_version_line() -> None:
    result = run_in_process("--version")
    lines = result.stdout.splitlines()
    assert lines[:2] == [f"rusd {rusd.__version__}", f"etcd Version: {rusd.ETCD_VERSION}"]
    assert lines[2].startswith("Python Version: 3.")
    assert lines[3].startswith("rocksdict Version: ")
    assert (result.exit_code, result.stderr) == (0, "")


def test_etcd_version_matches_the_reference_etcd() -> None:
    pinned = (Path(__file__).parents[2] / "support" / "etcd-3.7" / "go.mod").read_text()
    assert f"go.etcd.io/etcd/server/v3 v{rusd.ETCD_VERSION} " in pinned


def test_help_and_version_load_no_server() -> None:
    program = (
        "import sys; from rusd.cli import main\n"
        "try: main()\n"
        "finally: print(sorted({'rocksdict', 'yaml', 'google', 'hpack'} & set(sys.modules)))"
    )
    command = [str(Path(rusd_command()[0]).with_name("python")), "-c", program]
    result = run(command, ["--version"], Path.cwd())
    assert result.stdout.splitlines()[-1] == "[]"


NOT_LOADED_AT_STARTUP = {
    "cryptography.x509",
    "grpc",
    "jwt",
    "opentelemetry",
    "rusd.auth.jwt_tokens",
    "rusd.cli.ctl",
    "rusd.testing",
    "rusd.tls.config",
    "rusd.server.tracing",
}


@pytest.mark.medium
def test_default_startup_skips_optional_modules_and_keeps_data_private(tmp_path: Path) -> None:
    """Imports dominate the startup time. Only the log may be readable by other users."""
    member = Member(rusd_command(), tmp_path, environment={"PYTHONPROFILEIMPORTTIME": "1"})
    try:
        member.start()
        lines = member.log.splitlines()
        files = [member.data_dir, *member.data_dir.rglob("*")]
        assert [path for path in files if path.stat().st_mode & 0o077] == []
        assert any(path.suffix == ".sst" for path in files)
    finally:
        member.close()
    loaded = {line.rpartition("|")[2].strip() for line in lines if line.startswith("import time:")}
    assert {"rusd.server.start", "rusd.server.run", "rocksdict"} <= loaded
    assert loaded & NOT_LOADED_AT_STARTUP == set()


INVALID_COMMAND_LINES = [
    ["--no-such-flag"],
    ["--", "x"],
    ["--heartbeat-interval=300"],
    ["--listen-client-urls=http://127.0.0.1:0"],
    ["--max-txn-ops=-1"],
    ["--max-concurrent-streams=4294967296"],
    ["--initial-cluster=bad"],
    ["--auth-token=foo"],
    ["--config-file=/does/not/exist.yaml"],
]
"""One invalid command line of each kind. `tests/unit/config` covers the rest, with etcd's
messages.
"""


@pytest.mark.parametrize("args", INVALID_COMMAND_LINES, ids=" ".join)
def test_flags_that_etcd_rejects_fail_with_one_line(
    args: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, etcd_command: Sequence[str]
) -> None:
    assert run(etcd_command, args, tmp_path).returncode in (1, 2)
    # A separate directory: etcd may leave data behind, which rusd would take for a member's.
    empty = tmp_path / "rusd"
    empty.mkdir()
    monkeypatch.chdir(empty)
    ours = run_in_process(*args)
    assert ours.exit_code in (1, 2)
    assert ours.stdout == ""
    assert ours.stderr.startswith("rusd: ")
    assert ours.stderr.count("\n") == 1
    assert list(empty.iterdir()) == []


@pytest.mark.medium
def test_unwritable_log_output_fails_with_one_line(tmp_path: Path) -> None:
    result = run(rusd_command(), ["--log-outputs=/does/not/exist/log"], tmp_path)
    line = "rusd: --log-outputs: open /does/not/exist/log: No such file or directory\n"
    assert (result.returncode, result.stderr) == (1, line)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("healthchek", "rusd healthcheck"),
        ("put", "rusd ctl put"),
        ("stauts", "rusd status"),
        ("health", "rusd ctl endpoint health"),
        ("statefulsets", "rusd status"),  # not the hidden `rusd statefulset`
        ("serve", "run `rusd`, followed only by flags"),
        ("--data-dri=x", "--data-dir"),
        ("xyzzy", "rusd --help"),
        ("--log-level=a\nb", "a\\nb"),
    ],
)
def test_mistyped_argument_gets_a_one_line_suggestion(typed: str, meant: str) -> None:
    result = run_in_process(typed)
    assert result.exit_code in (1, 2)
    assert meant in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("typed", "hint"), [("--prefx", "\nDid you mean this?\n\t--prefix\n\n"), ("--bogus", "")]
)
def test_mistyped_ctl_flag_gets_a_suggestion_below_etcdctls_error(typed: str, hint: str) -> None:
    result = run_in_process("ctl", "get", "shop", typed)
    assert result.stderr == f"Error: unknown flag: {typed}\n{hint}"


@contextmanager
def member_on_terminal(
    directory: Path, log_format: str, program: Sequence[str] = ()
) -> Iterator[tuple[subprocess.Popen[bytes], TextIO]]:
    """Starts a member whose stderr is a pseudo-terminal, and yields the process and that output."""
    port, peer = (f"http://127.0.0.1:{each}" for each in free_ports(2))
    urls = ("listen-client-urls", port), ("advertise-client-urls", port)
    peers = ("listen-peer-urls", peer), ("initial-advertise-peer-urls", peer)
    flags = [f"--{name}={text}" for name, text in (*urls, *peers, ("log-format", log_format))]
    screen, terminal = pty.openpty()
    command = [*(program or rusd_command()), *flags, f"--initial-cluster=default={peer}"]
    with subprocess.Popen(command, cwd=directory, stderr=terminal) as member, open(screen) as lines:
        os.close(terminal)
        try:
            yield member, lines
        finally:
            member.kill()


@pytest.mark.extensions
@pytest.mark.medium
def test_startup_on_a_terminal_prints_a_working_example(tmp_path: Path) -> None:
    with member_on_terminal(tmp_path, "console") as (_, lines):
        shown = next(line for line in lines if line.startswith("In another terminal: "))
        assert next(lines).startswith("In a browser: http://127.0.0.1:")
        result = run(shlex.split(shown.partition(": ")[2]), [], tmp_path)
        assert (result.returncode, result.stdout) == (0, "OK\n")


@pytest.mark.medium
def test_python_m_rusd_serves_and_prints_a_working_example(tmp_path: Path) -> None:
    with member_on_terminal(tmp_path, "console", (sys.executable, "-m", "rusd")) as (_, lines):
        shown = next(line for line in lines if line.startswith("In another terminal: "))
        assert run(shlex.split(shown.partition(": ")[2]), [], tmp_path).stdout == "OK\n"


@pytest.mark.medium
def test_json_log_on_a_terminal_contains_only_json(tmp_path: Path) -> None:
    with member_on_terminal(tmp_path, "json") as (member, lines):
        for line in lines:
            message = json.loads(line)["msg"]
            if message == "ready to serve client requests":
                member.terminate()
            if message == "closed etcd server":
                break


@pytest.mark.parametrize(
    ("args", "variables", "reason"),
    [
        ([], {"ETCD_HEARTBEAT_INTERVAL": "abc"}, "ETCD_HEARTBEAT_INTERVAL: parse error"),
        (["--name=a"], {"ETCD_NAME": "b"}, "conflicting environment variable"),
    ],
)
def test_invalid_environment_variable_is_rejected_as_in_etcd(
    args: list[str],
    variables: dict[str, str],
    reason: str,
    tmp_path: Path,
    etcd_command: Sequence[str],
) -> None:
    theirs = run(etcd_command, args, tmp_path, **variables)
    ours = run_in_process(*args, **variables)
    assert theirs.returncode == ours.exit_code == 1
    assert reason in theirs.stderr
    assert reason in ours.stderr
