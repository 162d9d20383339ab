"""`--discovery-srv` finds endpoints through a fake DNS server on loopback."""

from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import Result

from rusd.cli.ctl import ctl
from rusd.cli.ctl.discovery import discover_endpoints
from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.global_flags import GlobalFlags
from tests.support.backup.fake_server import TOKEN, snapshot_responses, snapshot_server
from tests.support.cli_runner import invoke_cli
from tests.support.dns_server import SrvZone
from tests.unit.cli.test_ctl import SNAPSHOT_BYTES

PLAIN_RECORD = "_etcd-client._tcp.example.test"
TLS_RECORD = "_etcd-client-ssl._tcp.example.test"


def discover(**given: str | bool) -> tuple[str, ...]:
    """Returns the endpoints discovered for example.test."""
    settings = GlobalFlags.with_defaults(discovery_srv="example.test", **given)
    return discover_endpoints(settings)


def test_srv_endpoints_are_ordered_by_tls_then_priority(zone: Callable[[SrvZone], None]) -> None:
    zone(
        {
            PLAIN_RECORD: ["20 0 3 c.test.", "10 0 1 a.test.", "15 0 2 b.test."],
            TLS_RECORD: ["0 0 2379 s.test."],
        }
    )
    plain = ("http://a.test:1", "http://b.test:2", "http://c.test:3")
    assert discover() == ("https://s.test:2379", *plain)
    assert discover(insecure_discovery=False) == ("https://s.test:2379",)


def test_srv_name_selects_the_service(zone: Callable[[SrvZone], None]) -> None:
    zone({"_etcd-client-one._tcp.example.test": ["0 0 1 a.test."]})
    assert discover(discovery_srv_name="one") == ("http://a.test:1",)
    with pytest.raises(CommandError):
        discover()


@pytest.mark.parametrize(
    ("records", "given", "reason"),
    [
        ({}, {}, rf"dns lookup errors: lookup {TLS_RECORD}: .* and lookup {PLAIN_RECORD}: .*"),
        ({PLAIN_RECORD: ["0 0 0 ."]}, {}, "no member in the SRV records of example.test"),
        ({PLAIN_RECORD: ["0 0 1 a.test."]}, {"insecure_discovery": False}, "no member with TLS"),
    ],
    ids=["no records", "no service", "no TLS"],
)
def test_srv_discovery_fails_without_usable_records(
    records: SrvZone, given: dict[str, bool], reason: str, zone: Callable[[SrvZone], None]
) -> None:
    """There is no fallback to the default endpoint, which etcdctl uses in the last case."""
    zone(records)
    with pytest.raises(CommandError, match=reason):
        discover(**given)


def run(*args: str, environment: dict[str, str] | None = None) -> Result:
    return invoke_cli(ctl, list(args), env=environment)


def test_commands_use_the_discovered_endpoints(
    zone: Callable[[SrvZone], None], tmp_path: Path
) -> None:
    """The flag or its variable overrides --endpoints. Commands that need no member do no lookup."""
    with snapshot_server(lambda _: snapshot_responses(SNAPSHOT_BYTES, 1000)) as target:
        zone({PLAIN_RECORD: [f"0 0 {target.rpartition(':')[2]} localhost."]})
        args = ["snapshot", "save", f"--auth-jwt-token={TOKEN}", "--endpoints=127.0.0.1:1"]
        by_flag = tmp_path / "flag"
        by_variable = tmp_path / "variable"
        assert run(*args, str(by_flag), "-d", "example.test").exit_code == 0
        environment = {"ETCDCTL_DISCOVERY_SRV": "example.test"}
        assert run(*args, str(by_variable), environment=environment).exit_code == 0
    assert by_flag.read_bytes() == by_variable.read_bytes() == SNAPSHOT_BYTES
    assert run("version", "-d", "nowhere.test").exit_code == 0
    result = run("get", "a", "-d", "nowhere.test")
    assert result.exit_code == 1
    assert "dns lookup errors" in result.stderr
