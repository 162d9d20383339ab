"""The audit log of real members: the gateway, vanishing clients, standbys and the flags."""

import json
import re
import socket
import struct
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.api.audit import columns, read_lines
from tests.support.members import Member, rusd_command, wait_for
from tests.support.requirements import require_program
from tests.support.standby.harness import (
    FORWARD,
    Lab,
    call,
    enable_auth,
    keys_at,
    metric,
    put,
    refusal,
)


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with ExitStack() as stack:
        yield Lab(tmp_path, stack)


def _post(member: Member, path: str, request: object) -> socket.socket:
    body = json.dumps(request)
    client = socket.create_connection(("127.0.0.1", urlsplit(member.client_url).port or 0), 30)
    client.sendall(
        f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nX-Forwarded-For: 192.0.2.1\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
    )
    return client


def test_gateway_calls_are_audited_with_their_address(lab: Lab) -> None:
    path = lab.directory / "audit.log"
    member = lab.member(rusd_command(), f"--audit-log={path}", "--enable-log-rotation").start()
    remotes = []
    for route in ("kv/put", "lock/unlock", "maintenance/snapshot"):
        with _post(member, route, {"key": "aw=="}) as client:
            assert client.recv(100).startswith(b"HTTP/1.1 200")
            remotes.append(f"127.0.0.1:{client.getsockname()[1]}")
    assert metric(member, "rusd_audit_log_dropped_lines_total") == 0
    member.stop()
    operations = "KV.Put", "KV.DeleteRange", "Maintenance.Snapshot"
    expected = list(zip(operations, remotes, strict=True))
    assert columns(read_lines(path), "operation remote") == expected


def test_client_cannot_hide_its_address_by_resetting_the_connection(lab: Lab) -> None:
    path = lab.directory / "audit.log"
    member = lab.member(rusd_command(), f"--audit-log={path}").start()
    for phase, begin in enumerate((member.pause, member.resume)):  # before and after the accept
        begin()
        for number in range(20):
            key = b64encode(b"%d/%d" % (phase, number)).decode()
            with _post(member, "kv/put", {"key": key}) as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    put(member, "last")
    stored = {each.key.decode() for each in keys_at(member)}
    member.stop()
    assert stored <= {line["key"] for line in read_lines(path) if line["remote"]}
    assert path.stat().st_mode & 0o777 == 0o600


def test_standby_audits_forwarded_writes_with_the_original_user(lab: Lab) -> None:
    path = lab.directory / "audit.log"
    source = lab.member(rusd_command()).start()
    enable_auth(source)
    standby = lab.standby(source, FORWARD, f"--audit-log={path}", *lab.root_credentials())
    revision = put(standby, "app/k", user="app")
    refusal(standby, rpc.PutRequest(key=b"other"), "app")
    wait_for(lambda: '"other"' in path.read_text(), 30, "the denial is logged")
    lines = [line for line in read_lines(path) if "key" in line]
    assert columns(lines, "user key revision outcome") == [
        ("app", "app/k", revision, "ok"),
        ("app", "other", None, "denied"),
    ]


@pytest.mark.soak_except("--audit-log-prefixes=a-requires --audit-log")
@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--audit-log=missing/audit.log", "--audit-log: open missing/audit.log"),
        ("--audit-log=/dev/stderr", "give it its own output"),
        ("--audit-log-prefixes=a", "requires --audit-log"),
    ],
)
def test_member_does_not_start_without_a_usable_audit_log(flag: str, message: str) -> None:
    result = subprocess.run([*rusd_command(), flag], capture_output=True, text=True, timeout=60)
    assert result.returncode
    assert message in result.stderr
    assert not Path("default.etcd").exists()


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--enable-log-rotation",)])
def test_log_files_survive_logrotate_and_sighup(lab: Lab, flags: tuple[str, ...]) -> None:
    logrotate = require_program("logrotate")
    audit = lab.directory / "audit.log"
    log = lab.directory / "other.log"
    outputs = f"--audit-log={audit}", f"--log-outputs=stderr,{log}"
    member = lab.member(rusd_command(), *outputs, *flags).start()
    modes = [each.stat().st_mode for each in (audit, log)]
    config = lab.directory / "logrotate.conf"
    for method in ("nocreate", "copytruncate", "create"):
        config.write_text(
            f"{audit} {log} {{\nrotate 1\ncompress\n{method}\n"
            f"postrotate\nkill -HUP {member.pid}\nendscript\n}}\n"
        )
        config.chmod(0o644)
        subprocess.run([logrotate, "--force", "--state=/dev/null", config], check=True)
        call(member, rpc.AuthRoleAddRequest(name=method))
        wait_for(lambda: audit.exists() and audit.read_text().endswith("\n"), 30, "an audit line")
        assert columns(read_lines(audit), "name") == [(method,)]
        assert f'"role-name":"{method}"' in log.read_text()
        assert [each.stat().st_mode for each in (audit, log)] == modes
    assert metric(member, "rusd_audit_log_dropped_lines_total") == 0


def test_slow_request_log_has_only_client_requests(lab: Lab) -> None:
    member = lab.member(rusd_command(), "--warning-unary-request-duration=1ns").start()
    put(member, "k")
    member.stop()
    assert set(re.findall(r'"request":"(\w+) key:', member.log)) == {"put"}
