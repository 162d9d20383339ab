"""The server's flags: etcd's defaults, and values derived from other flags."""

import pytest

from rusd.config.flag_types import InitialMember
from rusd.config.flags import DEFAULTS, FLAGS
from rusd.config.url import Url, parse_url
from rusd.runtime.log.sinks import RotationConfig
from tests.support.config.loading import ADVERTISE_FLAG, load_config


def test_flag_defaults_match_etcd() -> None:
    loaded = load_config()
    assert loaded == DEFAULTS
    assert loaded.data_dir == "default.etcd"
    assert (loaded.heartbeat_interval, loaded.election_timeout) == (0.1, 1.0)
    assert loaded.grpc_keepalive_interval == 7200.0
    assert loaded.max_concurrent_streams == 2**32 - 1
    assert loaded.listen_client_urls == (Url("http", "localhost", 2379, "http://localhost:2379"),)
    assert loaded.initial_cluster == (
        InitialMember("default", (parse_url("http://localhost:2380"),)),
    )
    assert loaded.log_rotation_config_json == RotationConfig()
    assert (loaded.ignored, loaded.notices) == ((), ())


@pytest.mark.parametrize("name", FLAGS)
@pytest.mark.medium
def test_each_flag_accepts_its_default(name: str) -> None:
    text = FLAGS[name].default.replace("${name}", "default")
    text = text.replace("${initial-advertise-peer-urls}", "http://localhost:2380")
    loaded = load_config(ADVERTISE_FLAG, f"--{name}={text}")
    # A retention of 0 that is given overrides the hour that `rusd init` would choose.
    assert loaded.has_retention_flag == (name == "auto-compaction-retention")
    assert loaded._replace(notices=(), has_retention_flag=False) == DEFAULTS


def test_data_directory_and_initial_cluster_follow_the_name() -> None:
    loaded = load_config("--name", "m1", "--initial-advertise-peer-urls", "http://10.0.0.1:2380")
    assert loaded.data_dir == "m1.etcd"
    assert loaded.initial_cluster == (InitialMember("m1", (parse_url("http://10.0.0.1:2380"),)),)


def test_empty_urls_and_an_empty_data_directory_are_the_defaults() -> None:
    names = ("data-dir", "listen-peer-urls", "listen-client-urls", "advertise-client-urls")
    assert load_config(*(f"--{name}=" for name in names)) == DEFAULTS


def test_config_is_immutable() -> None:
    with pytest.raises(AttributeError):
        load_config().name = "other"


def test_ignored_flags_are_accepted_and_listed() -> None:
    loaded = load_config("--max-wals=9", "--max-snapshots=5", "--memory-mlock", "--wal-dir", "/x")
    assert loaded.ignored == ("max-wals", "memory-mlock")


def test_flags_deprecated_by_etcd_cause_warnings() -> None:
    loaded = load_config("--max-snapshots=10", "--v2-deprecation=gone")
    snapshots, v2 = loaded.notices
    assert "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8" in snapshots
    assert "The default value is enforced, ignoring user input" in v2
    assert loaded.values_to_log()["v2-deprecation"] == "write-only"


def test_logged_flags_exclude_credentials() -> None:
    flags = ("--snapshot-catchup-entries=1000", "--discovery-user=me:secret")
    standby = "--standby-of=http://a:1", "--standby-user=me:secret", "--standby-password-file=f"
    loaded = load_config(*flags, "--discovery-password=secret", *standby).values_to_log()
    assert (loaded["snapshot-catchup-entries"], loaded["heartbeat-interval"]) == (1000, "100ms")
    assert loaded["initial-cluster"] == "default=http://localhost:2380"
    assert "secret" not in str(loaded)


def test_console_log_has_only_non_default_flags() -> None:
    loaded = load_config("--log-format=console", "--max-txn-ops=9").values_to_log()
    assert loaded == {"max-txn-ops": 9, "log-format": "console"}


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
def test_any_https_url_or_security_flag_enables_tls(arg: str) -> None:
    assert load_config(ADVERTISE_FLAG, arg).uses_tls
    assert not load_config(ADVERTISE_FLAG).uses_tls


def test_log_rotation_config_has_defaults() -> None:
    loaded = load_config(
        '--log-rotation-config-json={"maxsize": 0, "MaxBackups": 3, "compress": true}'
    )
    assert loaded.log_rotation_config_json == RotationConfig(100, 0, 3, False, True)
