"""`--discovery-srv` finds endpoints through a fake DNS server on loopback."""

from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import Result

from rusd.cli.ctl import ctl
from rusd.cli.ctl.discovery import discover_endpoints
from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.global_flags import GlobalFlags
from tests.cli_runner import run_line
from tests.unit.backup.fake_server import TOKEN, in_blocks, served
from tests.unit.cli.test_ctl import BACKUP
from tests.unit.dns_server import Zone

PLAIN, SECURE = "_etcd-client._tcp.example.test", "_etcd-client-ssl._tcp.example.test"


def found(**given: str | bool) -> tuple[str, ...]:
    """Returns the endpoints discovered for example.test."""
    settings = GlobalFlags.with_defaults(discovery_srv="example.test", **given)
    return discover_endpoints(settings)


def test_members_with_tls_come_first_each_kind_by_priority(zone: Callable[[Zone], None]) -> None:
    zone(
        {
            PLAIN: ["20 0 3 c.test.", "10 0 1 a.test.", "15 0 2 b.test."],
            SECURE: ["0 0 2379 s.test."],
        }
    )
    plain = ("http://a.test:1", "http://b.test:2", "http://c.test:3")
    assert found() == ("https://s.test:2379", *plain)
    assert found(insecure_discovery=False) == ("https://s.test:2379",)


def test_a_service_may_have_a_name(zone: Callable[[Zone], None]) -> None:
    zone({"_etcd-client-one._tcp.example.test": ["0 0 1 a.test."]})
    assert found(discovery_srv_name="one") == ("http://a.test:1",)
    with pytest.raises(CommandError):
        found()


@pytest.mark.parametrize(
    ("records", "given", "reason"),
    [
        ({}, {}, rf"dns lookup errors: lookup {SECURE}: .* and lookup {PLAIN}: .*"),
        ({PLAIN: ["0 0 0 ."]}, {}, "no member in the SRV records of example.test"),
        ({PLAIN: ["0 0 1 a.test."]}, {"insecure_discovery": False}, "no member with TLS"),
    ],
    ids=["no records", "no service", "no TLS"],
)
def test_where_there_is_no_member_nobody_is_asked(
    records: Zone, given: dict[str, bool], reason: str, zone: Callable[[Zone], None]
) -> None:
    """There is no fallback to the default endpoint, which etcdctl uses in the last case."""
    zone(records)
    with pytest.raises(CommandError, match=reason):
        found(**given)


def run(*words: str, environment: dict[str, str] | None = None) -> Result:
    return run_line(ctl, list(words), env=environment)


def test_a_command_goes_to_who_was_found(zone: Callable[[Zone], None], tmp_path: Path) -> None:
    """The flag or its variable overrides --endpoints. Commands that need no member do no lookup."""
    with served(lambda _: in_blocks(BACKUP, 1000)) as target:
        zone({PLAIN: [f"0 0 {target.rpartition(':')[2]} localhost."]})
        words = ["snapshot", "save", f"--auth-jwt-token={TOKEN}", "--endpoints=127.0.0.1:1"]
        by_flag, by_variable = tmp_path / "flag", tmp_path / "variable"
        assert run(*words, str(by_flag), "-d", "example.test").exit_code == 0
        environment = {"ETCDCTL_DISCOVERY_SRV": "example.test"}
        assert run(*words, str(by_variable), environment=environment).exit_code == 0
    assert by_flag.read_bytes() == by_variable.read_bytes() == BACKUP
    assert run("version", "-d", "nowhere.test").exit_code == 0
    ended = run("get", "a", "-d", "nowhere.test")
    assert ended.exit_code == 1
    assert "dns lookup errors" in ended.stderr
