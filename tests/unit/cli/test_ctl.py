"""`rusd ctl` without a member: argument parsing, output formats, help and completion."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import Any

import click
import grpc
import pytest
from click.testing import CliRunner, Result

from rusd.cli.ctl import ctl
from rusd.cli.ctl.errors import CommandError, ExitCode
from rusd.cli.ctl.global_flags import GLOBAL_FLAGS, GlobalFlags
from rusd.cli.ctl.printers import make_printer
from rusd.cli.server import serve
from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from rusd.pki.authority import CertificateAuthority
from tests.support.backup.fake_server import TOKEN, snapshot_responses, snapshot_server
from tests.support.backup.files import put_record, write_snapshot
from tests.support.cli_runner import invoke_cli
from tests.support.requirements import require_program

SNAPSHOT_BYTES = b"0123456789" * 1000 + sha256(b"0123456789" * 1000).digest()


def run(*args: str) -> Result:
    return invoke_cli(ctl, list(args))


def test_yaml_output_decodes_values(capsys: pytest.CaptureFixture[str]) -> None:
    """A range prints one document per value. Other responses embed their keys and values."""
    pod = b'{"apiVersion": "v1", "kind": "Pod"}'
    values = {b"pod": pod, b"text": b"1", b"word": b"hello", b"bytes": b"\xff\0", b"a\nb": b"[{}]"}
    pairs = [kv.KeyValue(key=key, value=value) for key, value in values.items()]
    shown = make_printer("yaml", hexadecimal=False)
    shown.print_response(rpc.RangeResponse(kvs=pairs), str)
    assert capsys.readouterr().out == (
        "---\n# pod\napiVersion: v1\nkind: Pod\n"
        '---\n# text\n"1"\n'
        "---\n# word\nhello\n"
        "---\n# bytes\n!!binary |\n  /wA=\n"
        '---\n# "a\\nb"\n- {}\n'
    )
    shown.print_response(rpc.PutResponse(prev_kv=pairs[0]), str)
    assert capsys.readouterr().out == (
        "prev_kv:\n  key: pod\n  value:\n    apiVersion: v1\n    kind: Pod\n"
    )
    event = kv.Event(type=kv.Event.DELETE, kv=kv.KeyValue(key=b"text"), prev_kv=pairs[1])
    shown.print_watch_response(rpc.WatchResponse(events=[event]))
    assert capsys.readouterr().out == '---\n# before text\n"1"\n---\n# DELETE text\n""\n'


def resolved_flags(monkeypatch: pytest.MonkeyPatch, *args: str) -> GlobalFlags:
    """Runs a command line, and returns the global flags that it resolved."""
    seen: list[GlobalFlags] = []
    made = GlobalFlags.from_command_line.__func__

    def of(cls: type[GlobalFlags], line: Mapping[str, Any]) -> GlobalFlags:
        seen.append(made(cls, line))
        return seen[0]

    monkeypatch.setattr(GlobalFlags, "from_command_line", classmethod(of))
    result = run(*args)
    if result.exit_code:
        raise CommandError(result.stderr, result.exit_code)
    return seen[0]


def test_global_flags_come_from_etcdctl_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    """Setting both a flag and its variable is an error, as in etcdctl."""
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "c:3")
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "1m")
    settings = resolved_flags(monkeypatch, "version")
    assert (settings.endpoints, settings.command_timeout) == (("c:3",), 60.0)
    monkeypatch.undo()
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "c:3")
    with pytest.raises(CommandError, match="ETCDCTL_ENDPOINTS and --endpoints are both set"):
        resolved_flags(monkeypatch, "version", "--endpoints=d:4")


def test_unknown_etcdctl_variable_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be a typo."""
    monkeypatch.setenv("ETCDCTL_ENDPIONTS", "c:3")
    assert "unrecognized environment variable ETCDCTL_ENDPIONTS\n" in run("version").stderr


@pytest.mark.parametrize(
    "line",
    [
        *("standby abort", "standby promote", "standby status", "doctor", "healthcheck"),
        *("upgrade finalize", "upgrade plan 0.2.0"),
        "statefulset scale --peer-url=http://a-{}:1 --replicas=1 --timeout=0s",
    ],
)
def test_url_argument_is_rejected_instead_of_acting_on_localhost(line: str) -> None:
    result = invoke_cli(serve, [*line.split(), "http://other:2379"])
    assert (result.exit_code, "--endpoints" in result.stderr) == (ExitCode.BAD_ARGUMENTS, True)


@pytest.mark.parametrize("urls", ["", "http://other:2379,"])
def test_standby_follow_rejects_an_empty_url_instead_of_following_localhost(urls: str) -> None:
    result = invoke_cli(serve, ["standby", "follow", urls, "--command-timeout=1s"])
    assert (result.exit_code, "client URLs" in result.stderr) == (ExitCode.BAD_ARGUMENTS, True)


@pytest.mark.parametrize("line", ["promote --force --yes", "abort", "follow http://other:2379"])
def test_standby_command_gives_up_on_an_unreachable_member_at_the_default_timeout(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only its checks may take many minutes."""
    (timeout,) = (each for each in GLOBAL_FLAGS if each.name == "command_timeout")
    monkeypatch.setattr(timeout, "default", 0.05)
    result = invoke_cli(serve, ["standby", *line.split(), "--endpoints=127.0.0.1:1"])
    assert (result.exit_code, "deadline exceeded" in result.stderr) == (ExitCode.ERROR, True)


@pytest.mark.parametrize(
    ("args", "stdin", "error"),
    [
        (["txn"], "\nget a --at 10m\n\n\n", "use --rev"),
        (["role", "add", os.fsdecode(b"\xff")], "", "not valid UTF-8"),
        (["get", "a", "--endpoints=htps://a:1"], "", "the scheme must be"),
        (["make-mirror", "HTTPS://a:1"], "", "the scheme must be"),
    ],
)
def test_input_that_would_be_misread_is_rejected(args: list[str], stdin: str, error: str) -> None:
    assert error in invoke_cli(ctl, [*args, "--command-timeout=1ms"], input=stdin).stderr


def test_debug_output_masks_secrets() -> None:
    flags = ("--debug", "--user=u:secret", "--command-timeout=1ms", "--endpoints=127.0.0.1:1")
    shown = run("get", "a", *flags).stderr
    assert "ETCDCTL_USER=u\n" in shown
    assert "secret" not in shown
    assert shown.count("ETCDCTL_") + shown.count("RUSD_CONTEXT=") == len(GLOBAL_FLAGS)


def test_snapshot_save_sends_the_auth_token(tmp_path: Path) -> None:
    file = tmp_path / "backup.db"
    with snapshot_server(lambda _: snapshot_responses(SNAPSHOT_BYTES, 1000)) as target:
        args = ["--endpoints", target, "snapshot", "save", str(file)]
        rejected = run(*args, "--auth-jwt-token=another")
        assert (rejected.exit_code, file.exists()) == (ExitCode.INTERRUPTED, False)
        assert "permission denied" in rejected.stderr
        assert run(*args, f"--auth-jwt-token={TOKEN}").exit_code == 0
    assert file.read_bytes() == SNAPSHOT_BYTES


def untrusted_credentials(name: str) -> grpc.ServerCredentials:
    """Returns server credentials signed by a CA that no client trusts."""
    credential = CertificateAuthority.create("nobody knows").issue(name, (name,))
    return grpc.ssl_server_credentials([(credential.key_pem, credential.certificate_pem)])


@pytest.mark.medium
def test_snapshot_save_can_skip_tls_verification(tmp_path: Path) -> None:
    """The server's certificate is untrusted, and issued for another host name."""
    file = tmp_path / "backup.db"
    with snapshot_server(
        lambda _: snapshot_responses(SNAPSHOT_BYTES, 1000), untrusted_credentials("elsewhere.test")
    ) as target:
        args = ["--endpoints", f"https://{target}", f"--auth-jwt-token={TOKEN}"]
        args += ["--command-timeout=1s", "snapshot", "save", str(file)]
        assert run(*args).exit_code == ExitCode.INTERRUPTED
        assert not file.exists()
        unverified = run(*args, "--insecure-skip-tls-verify", "--command-timeout=30s")
        assert unverified.exit_code == 0, unverified.output
    assert file.read_bytes() == SNAPSHOT_BYTES


@pytest.mark.parametrize(
    ("flags", "first"), [(["--insecure-transport=false"], b"\x16"), ([], b"P")]
)
@pytest.mark.medium
def test_snapshot_save_uses_tls_without_insecure_transport(
    flags: list[str], first: bytes, tmp_path: Path
) -> None:
    """A TLS handshake starts with byte 0x16 (RFC 8446 section 5.1), and the HTTP/2 preface
    with P.
    """
    file = tmp_path / "backup.db"
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:
        listener.settimeout(30)

        def read_first_byte() -> bytes:
            with listener.accept()[0] as connection:
                connection.settimeout(30)
                return connection.recv(1)

        first_byte = threads.submit(read_first_byte)
        endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
        result = run(
            *flags, "--endpoints", endpoint, "--command-timeout=2s", "snapshot", "save", str(file)
        )
        assert result.exit_code == ExitCode.INTERRUPTED
        assert first_byte.result() == first


def test_snapshot_save_prompts_for_a_missing_password(tmp_path: Path) -> None:
    """No member is reachable to check the password, so the command fails."""
    args = ["--endpoints=127.0.0.1:1", "--user=root", "--command-timeout=200ms"]
    args += ["snapshot", "save", str(tmp_path / "db")]
    result = invoke_cli(ctl, args, input="secret\n")
    assert result.exit_code == ExitCode.INTERRUPTED
    assert result.stdout == "Password: \n"


@pytest.mark.medium
def test_every_command_has_help() -> None:

    def walk(command: click.Command, args: list[str]) -> int:
        shown = invoke_cli(ctl, [*args, "--help"])
        assert shown.exit_code == 0, (args, shown.output)
        assert shown.output.startswith("Usage: ")
        descendants = 0
        if isinstance(command, click.Group):
            ctx = click.Context(command)
            for name in command.list_commands(ctx):
                found = command.get_command(ctx, name)
                assert found is not None, [*args, name]
                descendants += walk(found, [*args, name])
        return descendants + 1

    assert walk(ctl, []) > 60


def test_help_shows_the_commands_own_options_and_points_to_the_global_ones() -> None:
    shown = run("get", "--help").output
    assert "--keys-only" in shown
    assert "`rusd ctl options`" in shown
    assert "--dial-timeout" not in shown
    assert "--dial-timeout" in run("options").output


def test_help_command_matches_the_help_flag() -> None:
    assert run("help", "endpoint", "status").output == run("endpoint", "status", "--help").output
    assert run("help").output == run("--help").output
    assert run("help", "endpoint", "bogus").exit_code == 1


def test_options_command_lists_the_global_flags() -> None:
    shown = run("options").output
    assert all(f"--{each.name.replace('_', '-')} " in shown for each in GLOBAL_FLAGS if each.name)


def test_snapshot_status_honors_the_output_format(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The format comes from -w, before or after the command, or from ETCDCTL_WRITE_OUT."""
    path = write_snapshot(tmp_path / "backup", dict([put_record(2)]))
    path.write_bytes((data := path.read_bytes()) + sha256(data).digest())
    first = run("-w", "json", "snapshot", "status", str(path))
    last = ("-w", "json")
    assert json.loads(first.output)["revision"] == 2
    assert run("snapshot", "verify", str(path), *last).stdout == first.stdout
    monkeypatch.setenv("ETCDCTL_WRITE_OUT", "json")
    assert run("snapshot", "status", str(path)).output == first.output
    assert run("snapshot", "status").exit_code == 128
    monkeypatch.setenv("ETCDCTL_WRITE_OUT", "protobuf")
    assert run("snapshot", "status", str(path)).exit_code == 4


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish", "powershell"])
def test_completion_prints_a_script_for_each_shell(shell: str) -> None:
    assert "_RUSD_COMPLETE" in run("completion", shell).output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shell", "known"),
    [
        ("bash -c", "complete -p rusd"),
        ("zsh -fc", "(( $+_comps[rusd] ))"),
        ("fish -c", "complete | string match -q '*rusd*'"),
    ],
)
def test_completion_help_has_a_working_setup_line(shell: str, known: str) -> None:
    name, flags = shell.split()
    require_program(name)
    line = run("completion", name, "--help").output.split("`")[1]
    before = "autoload -U compinit && compinit -u;" if name == "zsh" else ""
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    script = [name, flags, f"{before} {line}; {known}"]
    result = subprocess.run(script, env=environment, capture_output=True, check=False)
    assert result.returncode == 0, result


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("ctl endp", "endpoint"),
        ("ctl endpoint he", "health"),
        ("ctl get --pre", "--prefix"),
        ("ctl get a -w fi", "fields"),
        ("check pe", "perf"),
        ("--listen-client-u", "--listen-client-urls"),
        ("--unsafe-no-fsync --log-format c", "console"),
    ],
)
def test_shell_completes_commands_flags_and_values(typed: str, offered: str) -> None:
    args = ["rusd", *typed.split()]
    environment = {
        "_RUSD_COMPLETE": "bash_complete",
        "COMP_WORDS": " ".join(args),
        "COMP_CWORD": str(len(args) - 1),
    }
    result = CliRunner().invoke(serve, [], prog_name="rusd", env=environment)
    assert f"plain,{offered}" in result.output.splitlines()
