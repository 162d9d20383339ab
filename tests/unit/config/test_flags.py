"""The server's flags: etcd's defaults, and values derived from other flags."""

import pytest

from rusd.config.flag_types import InitialMember
from rusd.config.flags import DEFAULTS, FLAGS
from rusd.config.url import Url, parse_url
from rusd.runtime.log.sinks import RotationConfig
from tests.unit.config.loading import ADVERTISED, config


def test_without_flags_the_defaults_are_etcds() -> None:
    made = config()
    assert made == DEFAULTS
    assert made.data_dir == "default.etcd"
    assert (made.heartbeat_interval, made.election_timeout) == (0.1, 1.0)
    assert made.grpc_keepalive_interval == 7200.0
    assert made.max_concurrent_streams == 2**32 - 1
    assert made.listen_client_urls == (Url("http", "localhost", 2379, "http://localhost:2379"),)
    assert made.initial_cluster == (
        InitialMember("default", (parse_url("http://localhost:2380"),)),
    )
    assert made.log_rotation_config_json == RotationConfig()
    assert (made.ignored, made.notices) == ((), ())


@pytest.mark.parametrize("name", FLAGS)
def test_a_flag_may_be_given_its_default(name: str) -> None:
    text = FLAGS[name].default.replace("${name}", "default")
    text = text.replace("${initial-advertise-peer-urls}", "http://localhost:2380")
    made = config(ADVERTISED, f"--{name}={text}")
    assert made._replace(notices=()) == DEFAULTS


def test_data_directory_and_initial_cluster_follow_the_name() -> None:
    made = config("--name", "m1", "--initial-advertise-peer-urls", "http://10.0.0.1:2380")
    assert made.data_dir == "m1.etcd"
    assert made.initial_cluster == (InitialMember("m1", (parse_url("http://10.0.0.1:2380"),)),)


def test_empty_urls_and_an_empty_data_directory_are_the_defaults() -> None:
    names = ("data-dir", "listen-peer-urls", "listen-client-urls", "advertise-client-urls")
    assert config(*(f"--{name}=" for name in names)) == DEFAULTS


def test_a_config_cannot_be_changed() -> None:
    with pytest.raises(AttributeError):
        config().name = "other"  # type: ignore[misc]


def test_flags_without_effect_are_accepted_and_listed() -> None:
    made = config("--max-wals=9", "--max-snapshots=5", "--memory-mlock", "--wal-dir", "/x")
    assert made.ignored == ("max-wals", "memory-mlock")


def test_the_log_says_which_flags_etcd_will_drop() -> None:
    made = config("--max-snapshots=10", "--v2-deprecation=gone")
    snapshots, v2 = made.notices
    assert "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8" in snapshots
    assert "The default value is enforced, ignoring user input" in v2
    assert made.values_to_log()["v2-deprecation"] == "write-only"


def test_the_log_has_all_settings_but_passwords() -> None:
    flags = ("--snapshot-catchup-entries=1000", "--discovery-user=me:secret")
    made = config(*flags, "--discovery-password=secret").values_to_log()
    assert (made["snapshot-catchup-entries"], made["heartbeat-interval"]) == (1000, "100ms")
    assert made["initial-cluster"] == "default=http://localhost:2380"
    assert "secret" not in str(made)


def test_a_log_for_people_has_only_the_settings_that_are_not_the_default() -> None:
    made = config("--log-format=console", "--max-txn-ops=9").values_to_log()
    assert made == {"max-txn-ops": 9, "log-format": "console"}


@pytest.mark.parametrize(
    "arg",
    [
        "--listen-client-urls=https://127.0.0.1:1",
        "--listen-client-urls=http://127.0.0.1:1,https://127.0.0.1:2",
        "--listen-peer-urls=https://127.0.0.1:1",
        "--initial-cluster=default=http://localhost:2380,b=https://127.0.0.1:1",
        "--cert-file=/x",
        "--peer-auto-tls",
        "--cipher-suites=x",
    ],
)
def test_any_url_or_flag_of_tls_turns_it_on(arg: str) -> None:
    assert config(ADVERTISED, arg).uses_tls
    assert not config(ADVERTISED).uses_tls


def test_rotation_has_defaults_for_what_is_not_given() -> None:
    made = config('--log-rotation-config-json={"maxsize": 0, "MaxBackups": 3, "compress": true}')
    assert made.log_rotation_config_json == RotationConfig(100, 0, 3, False, True)
