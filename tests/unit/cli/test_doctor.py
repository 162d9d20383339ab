"""`rusd doctor`: a real member, and the URLs that get the user's login."""

import re
import subprocess
import sys

import pytest

import rusd
from rusd.cli.ctl.doctor import reason_to_withhold_login
from rusd.cli.ctl.global_flags import GlobalFlags
from tests.conftest import StartMember
from tests.support.members import rusd_command


@pytest.mark.medium
def test_log_and_doctor_report_an_interpreted_member(start_member: StartMember) -> None:
    member = start_member(rusd_command())
    doctor = (*rusd_command(), "doctor", "--endpoints", member.endpoint)
    report = subprocess.run(doctor, capture_output=True, text=True, check=False).stdout
    for text in (member.log, report):
        lines = [line for line in text.splitlines() if "running interpreted" in line]
        assert len(lines) == (0 if rusd.is_compiled() else 1)
        assert all("apt install gcc python3-dev" in line for line in lines)


@pytest.mark.medium
@pytest.mark.parametrize("command", ["status", "doctor"])
def test_command_imports_none_of_the_server(start_member: StartMember, command: str) -> None:
    endpoint = start_member(rusd_command()).endpoint
    words = sys.executable, "-X", "importtime", "-m", "rusd", command, "--endpoints", endpoint
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert "leader" in done.stdout or "no backup" in done.stdout
    packages = set(re.findall(r"\| +rusd\.(\w+)", done.stderr))
    assert "client" in packages
    server = "server api membership backup maintenance node peers statemachine storage mvcc"
    assert packages.isdisjoint(server.split())


@pytest.mark.parametrize(
    ("endpoint", "url", "reason"),
    [
        ("http://m1:2379", "http://m2:2379", ""),
        ("m1:2379", "https://localhost:2379", ""),
        ("127.0.0.1:2379", "http://localhost:22379", ""),
        ("https://m1:2379", "https://m2:2379", ""),
        ("https://m1:2379", "http://m2:2379", "no TLS"),
        ("m1:2379", "http://localhost:2379", "local to its machine"),
        ("m1:2379", "http://[::1]:2379", "local to its machine"),
        ("m1:2379", "http://0.0.0.0:2379", "local to its machine"),
        ("m1:2379", "unix:///run/rusd.sock", "local to its machine"),
    ],
)
def test_a_login_goes_only_to_client_urls_that_are_as_safe_as_the_endpoints(endpoint, url, reason):
    anonymous = GlobalFlags.with_defaults(endpoints=(endpoint,))
    assert not reason_to_withhold_login(url, anonymous)
    for settings in anonymous._replace(user="root"), anonymous._replace(auth_jwt_token="t"):
        given = reason_to_withhold_login(url, settings)
        assert reason in given
        assert bool(given) == bool(reason)
