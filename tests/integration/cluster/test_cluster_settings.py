"""`rusd config`, with real members."""

import json
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from rusd.client.errors import ClientError, NoSpaceError
from tests.support.cluster.setup import TIMEOUT_S, Machine, machines
from tests.support.members import wait_for

pytestmark = pytest.mark.extensions


def shown(machine: Machine) -> dict[str, str]:
    settings = json.loads(machine.rusd("config", "show", "-w", "json"))["settings"]
    return {each["name"]: each.get("value", "") for each in settings}


def test_joined_machine_inherits_the_settings_and_follows_changes(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (m1, m2):
        m1.init("--auto-compaction-retention=720h", "--quota-backend-bytes=8589934592")
        m2.join(m1.invite())
        assert shown(m2)["auto-compaction-retention"] == "720h"
        assert shown(m2)["quota-backend-bytes"] == "8589934592"

        with m1.client() as client:
            # The connection is older than each limit, and the last exceeds its receive budget.
            large = bytes(20 << 20)
            client.put("key", "value")
            m1.rusd("config", "set", "max-request-bytes", "1")
            with pytest.raises(ClientError, match="request is too large"):
                client.put("key", "value")
            assert "is now 33554432" in m1.rusd("config", "set", "max-request-bytes", "32MiB")
            client.put("key", large)

            m1.rusd("config", "set", "quota-backend-bytes", "1")
            with suppress(NoSpaceError):
                client.put("key", "value")
            wait_for(lambda: "NOSPACE" in m1.rusd("ctl", "alarm", "list"), TIMEOUT_S, "the alarm")
            assert "is now 2147483648" in m1.rusd("config", "unset", "quota-backend-bytes")
            wait_for(lambda: not m1.rusd("ctl", "alarm", "list"), TIMEOUT_S, "no alarm")
            client.put("key", "value")

        m1.rusd("cert", "issue", "alice", "--prefix", "/app/")
        as_alice = "--cert", "alice.crt", "--key", "alice.key", "--cacert", "rusd-ca.crt"
        for command in (("show",), ("set", "max-txn-ops", "1"), ("unset", "max-txn-ops")):
            error = m1.rusd("config", *command, "--endpoints", m1.url, *as_alice, code=1)
            assert "permission denied" in error


@pytest.mark.soak
def test_client_ca_stores_only_ca_certificates(tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (m1,):
        m1.init()
        ca, leaf, key = (
            (m1.pki / name).read_text() for name in ("client-ca.crt", "root.crt", "root.key")
        )
        bundle = tmp_path / "bundle.pem"
        for text, cause in (("", "empty"), (key, "no certificate"), (leaf, "that of a CA")):
            bundle.write_text(text)
            assert cause in m1.rusd("config", "set", "client-ca", bundle, code=1)
        bundle.write_text(key + leaf + ca)
        assert "1 CA certificate" in m1.rusd("config", "set", "client-ca", bundle)
        assert shown(m1)["client-ca"] == ca


@pytest.mark.soak
def test_member_that_cannot_open_the_audit_log_keeps_serving(tmp_path: Path) -> None:
    first, second = (tmp_path / name / "audit.log" for name in ("first", "second"))
    first.parent.mkdir()

    def wait_for_line(path: Path, text: str) -> None:
        wait_for(lambda: path.exists() and text in path.read_text(), TIMEOUT_S, text)

    with machines(tmp_path, 1) as (m1,):
        m1.init(f"--audit-log={first}")
        assert "Only the member that responded" in m1.rusd("config", "set", "audit-log", second)
        wait_for_line(first, f'"name":"audit-log","value":"{second}"')
        m1.rusd("config", "set", "audit-log-prefixes", "/app/")
        for key in ("/other", "/app/a"):
            m1.rusd("ctl", "put", key, "value")
        wait_for_line(second, "/app/a")
        assert "/other" not in second.read_text()

        m1.kill()
        for path in (first, second):
            shutil.rmtree(path.parent)
        second.parent.touch()
        m1.restart()
        assert "cannot use the cluster's audit-log" in m1.doctor()
        second.parent.unlink()
        wait_for(second.exists, TIMEOUT_S, "another attempt")
        m1.rusd("config", "unset", "audit-log")
        wait_for_line(second, "Config.Unset")
        assert "audit-log" not in m1.doctor()
