"""Flags, environment variables and the configuration file are parsed as in etcd, or rejected with
one line.
"""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.config import Config, ConfigError, load
from rusd.config.flags import DEFAULTS
from rusd.config.loader import parse_command_line
from tests.support.config.loading import config_error, load_config
from tests.support.config.spellings import SPELLINGS, UNRECOGNIZED_KEYS


def load_from_file(directory: Path, text: str, *args: str, **environ: str) -> Config:
    """Writes `text` to a configuration file, and loads it."""
    path = directory / "rusd.yaml"
    path.write_text(text)
    return load(["--config-file", str(path), *args], environ)


# The command line


@pytest.mark.parametrize(
    "args",
    [
        "--heartbeat-interval 150 --pre-vote=false",
        "--heartbeat-interval=150 -pre-vote=0",
        "-heartbeat-interval 0x96 --pre-vote=F",
        "-heartbeat-interval=0226 --pre-vote -pre-vote=False --",
        "--heartbeat-interval=1 --heartbeat-interval=150 --pre-vote=f",
    ],
)
def test_flags_have_go_syntax(args: str) -> None:
    loaded = load(args.split(), {})
    assert (loaded.heartbeat_interval, loaded.pre_vote) == (0.15, False)


@pytest.mark.medium
@given(st.lists(st.text(max_size=8) | st.sampled_from(["--", "-", "--name", "--pre-vote=t"])))
def test_arbitrary_arguments_raise_only_config_errors(args: list[str]) -> None:
    try:
        given_flags = parse_command_line(args)
    except ConfigError:
        return
    assert len(given_flags) <= len(args)


@pytest.mark.parametrize(
    ("args", "line"),
    [
        (["--no-such-flag"], "flag provided but not defined: --no-such-flag"),
        (["--experimental-no-such-flag=1s"], "not defined: --experimental-no-such-flag"),
        (["--heartbeat-interval"], "flag needs an argument: --heartbeat-interval"),
        (["---name", "x"], "bad flag syntax: ---name"),
        (["--=x"], "bad flag syntax: --="),
        (["--heartbeat-interval", "abc"], 'invalid value "abc" for flag -heartbeat-interval'),
        (["--heartbeat-interval", "-1"], 'invalid value "-1" for flag -heartbeat-interval'),
        (["--heartbeat-interval", "089"], "-heartbeat-interval: parse error"),
        (["--max-txn-ops", "1" * 30], "-max-txn-ops: value out of range"),
        (["--max-txn-ops", "1 "], "-max-txn-ops: parse error"),
        (["--quota-backend-bytes=8GB"], "parse error; expected a number of bytes without a unit"),
        (["--pre-vote=maybe"], 'invalid value "maybe" for flag -pre-vote: parse error'),
        (["--grpc-keepalive-min-time", "5"], "-grpc-keepalive-min-time: parse error"),
        (["--archive-keep=-1h"], "-archive-keep: value out of range"),
        (["--initial-cluster-state", "old"], "must be one of new, existing"),
        (["--log-level", "loud"], '"loud" for flag -log-level: invalid value "loud"'),
        (["--listen-client-urls", "http://127.0.0.1"], 'not have the form "host:port"'),
        (["--advertise-client-urls", "http://a:1,"], "URL scheme must be http, https, unix"),
        (["--initial-cluster", "bad"], "-initial-cluster: error setting up initial cluster: URL"),
        (["--log-rotation-config-json", "{bad"], "improperly formatted log rotation config"),
        (["--log-rotation-config-json", '{"maxsize": "1"}'], "maxsize is '1'"),
        (["--log-rotation-config-json", "[]"], "not a JSON object"),
    ],
)
def test_unparsable_flag_exits_with_2(args: list[str], line: str) -> None:
    message, code = config_error(*args)
    assert line in message
    assert code == 2


@pytest.mark.parametrize(
    ("args", "word"),
    [(["extra"], "extra"), (["--pre-vote", "maybe"], "maybe"), (["--", "extra"], "extra")],
)
def test_positional_argument_exits_with_1(args: list[str], word: str) -> None:
    assert config_error(*args) == (f"'{word}' is not a valid flag", 1)


@pytest.mark.parametrize(
    ("given_flag", "meant"),
    [
        ("--snapshot-count=0", ""),
        ("--max-concurrent-streams=0", ""),
        ("--warning-unary-request-duration=0", ""),
        ("--watch-progress-notify-interval=0", ""),
        ("--watch-progress-notify-interval=1ms", "--watch-progress-notify-interval=100ms"),
        ("--compaction-batch-limit=0", ""),
        ("--compaction-sleep-interval=0", ""),
        ("--raft-read-timeout=0", ""),
        ("--raft-write-timeout=1s", ""),
        ("--log-level=", ""),
        ("--log-level=Warning", "--log-level=warn"),
        ("--log-format=", ""),
        ("--log-outputs=stderr,stderr", "--log-outputs=stderr"),
    ],
)
def test_value_that_etcd_does_not_take_literally_is_replaced(given_flag: str, meant: str) -> None:
    assert load_config(given_flag) == load_config(*meant.split())


def test_values_above_etcds_minimums_are_kept() -> None:
    loaded = load_config("--raft-read-timeout=6s", "--watch-progress-notify-interval=200ms")
    assert (loaded.raft_read_timeout, loaded.watch_progress_notify_interval) == (6.0, 0.2)


def test_keepalive_timeout_of_zero_disables_pings() -> None:
    loaded = load_config("--grpc-keepalive-timeout=0", "--grpc-keepalive-interval=1s")
    assert loaded.grpc_keepalive_interval == 0


# The environment


def test_each_flag_has_a_variable() -> None:
    loaded = load_config("--name", "cli", ETCD_HEARTBEAT_INTERVAL="150", ETCD_PRE_VOTE="false")
    assert (loaded.name, loaded.heartbeat_interval, loaded.pre_vote) == ("cli", 0.15, False)
    assert loaded.notices == ()


def test_flag_conflicts_with_its_variable() -> None:
    line, _ = config_error("--name=a", ETCD_NAME="b")
    assert "conflicting environment variable ETCD_NAME is shadowed by --name" in line


def test_error_names_an_unparsable_variable() -> None:
    line = 'invalid value "abc" for ETCD_HEARTBEAT_INTERVAL: parse error'
    line += "; expected milliseconds without a unit"
    assert config_error(ETCD_HEARTBEAT_INTERVAL="abc") == (line, 1)


def test_unknown_variables_cause_warnings_and_empty_ones_are_ignored() -> None:
    known = {"ETCD_UNSUPPORTED_ARCH": "arm64", "ETCD_NAME": "", "ETCDCTL_API": "3", "PATH": "/bin"}
    loaded = load_config(ETCD_PORT="tcp://1.2.3.4:1", **known)
    assert loaded.name == "default"
    assert loaded.notices == ("unrecognized environment variable ETCD_PORT",)


def test_listen_client_urls_require_advertise_client_urls() -> None:
    line = "--advertise-client-urls is required when --listen-client-urls is set explicitly"
    assert config_error("--listen-client-urls=http://127.0.0.1:2379") == (line, 1)
    assert config_error(ETCD_LISTEN_CLIENT_URLS="http://127.0.0.1:1") == (line, 1)


# The file


def test_config_file_overrides_flags_and_variables(tmp_path: Path) -> None:
    loaded = load_from_file(
        tmp_path, "name: file\n", "--name=cli", ETCD_NAME="env", ETCD_MAX_WALS="x"
    )
    assert (loaded.name, loaded.data_dir) == ("file", "file.etcd")
    (notice,) = loaded.notices
    assert "rusd.yaml; other flags and environment variables are not used" in notice


def test_config_file_can_be_set_by_variable(tmp_path: Path) -> None:
    path = tmp_path / "rusd.yaml"
    path.write_text("name: file\n")
    assert load_config("--name=cli", ETCD_CONFIG_FILE=str(path)).name == "file"


def test_config_file_has_etcds_keys_and_types(tmp_path: Path) -> None:
    loaded = load_from_file(
        tmp_path,
        """
        name: m1
        data-dir:
        wal-dir: ''
        listen-client-urls: http://127.0.0.1:13103,http://127.0.0.1:13104
        initial-cluster: m1=http://127.0.0.1:1,m2=http://127.0.0.1:2
        initial-advertise-peer-urls: http://127.0.0.1:1
        grpc-keepalive-timeout: 4s
        log-outputs: [stderr, /dev/null]
        auto-compaction-retention: "1"
        max-wals: 7
        client-transport-security:
        """,
    )
    assert (loaded.name, loaded.data_dir) == ("m1", "m1.etcd")
    assert [url.port for url in loaded.listen_client_urls] == [13103, 13104]
    assert [member.name for member in loaded.initial_cluster] == ["m1", "m2"]
    assert loaded.grpc_keepalive_timeout == 4.0
    assert loaded.log_outputs == ("stderr", "/dev/null")
    assert loaded.auto_compaction_period == 3600.0
    assert loaded.ignored == ("max-wals",)


def test_config_file_accepts_all_spellings_that_etcd_does(tmp_path: Path) -> None:
    loaded = load_from_file(tmp_path, "\n".join(SPELLINGS))
    for line, values in SPELLINGS.items():
        for field, value in values.items():
            assert getattr(loaded, field) == value, line
    assert loaded.ignored == ("socket-reuse-port", "discovery-fallback")
    unknown = [text.split()[2] for text in loaded.notices if text.startswith("unrecognized key")]
    assert unknown == UNRECOGNIZED_KEYS


def test_config_file_has_transport_security_sections(tmp_path: Path) -> None:
    shared = {
        "cert-file": "cert_file", "key-file": "key_file", "client-cert-file": "client_cert_file",
        "client-key-file": "client_key_file", "trusted-ca-file": "trusted_ca_file",
    }  # fmt: skip
    files = "".join(f"  {key}: /{key}\n" for key in shared)
    loaded = load_from_file(
        tmp_path,
        f"client-transport-security:\n{files}"
        "  client-cert-auth: true\n  auto-tls: true\n  allowed-hostname: [a, b]\n  crl-file: /c\n"
        f"peer-transport-security:\n{files}"
        "  client-cert-auth: true\n  auto-tls: true\n  allowed-hostname: y\n  crl-file: /p\n"
        "  allowed-cn: x\n  skip-client-san-verification: true\n",
    )
    for key, field in shared.items():
        assert getattr(loaded, field) == getattr(loaded, f"peer_{field}") == f"/{key}"
    assert loaded.client_cert_auth
    assert loaded.peer_client_cert_auth
    assert loaded.auto_tls
    assert loaded.peer_auto_tls
    assert loaded.peer_skip_client_san_verification
    assert (loaded.client_crl_file, loaded.peer_crl_file) == ("/c", "/p")
    assert loaded.client_cert_allowed_hostname == ("a", "b")
    assert (loaded.peer_cert_allowed_cn, loaded.peer_cert_allowed_hostname) == (("x",), ("y",))


def test_config_file_has_a_discovery_section(tmp_path: Path) -> None:
    loaded = load_from_file(
        tmp_path,
        """
        discovery-config:
          token: red
          client:
            endpoints: ["10.0.0.9:2379"]
            dial-timeout: 3000000000
            secure: {cacert: ca.crt, insecure-transport: false}
            auth: {username: ann, password: secret}
        """,
    )
    assert (loaded.discovery_token, loaded.discovery_endpoints) == ("red", ("10.0.0.9:2379",))
    assert (loaded.discovery_dial_timeout, loaded.discovery_cacert) == (3.0, "ca.crt")
    assert not loaded.discovery_insecure_transport
    assert (loaded.discovery_user, loaded.discovery_password) == ("ann", "secret")
    assert loaded.initial_cluster == ()


@pytest.mark.parametrize(
    ("text", "field", "value"),
    [
        ("initial-cluster-token: ''", "initial_cluster_token", ""),
        ("initial-cluster-token:", "initial_cluster_token", DEFAULTS.initial_cluster_token),
        ("initial-cluster-token: ~", "initial_cluster_token", DEFAULTS.initial_cluster_token),
        ("initial-cluster-token: 'null'", "initial_cluster_token", "null"),
        ("self-signed-cert-validity: 0", "self_signed_cert_validity", 1),
        (
            "{discovery-srv: a, initial-cluster: 'default=http://localhost:2380'}",
            "initial_cluster",
            (),
        ),
    ],
)
def test_config_file_has_etcds_rules_for_unset_values(
    tmp_path: Path, text: str, field: str, value: object
) -> None:
    assert getattr(load_from_file(tmp_path, text), field) == value


def test_empty_config_file_gives_the_defaults(tmp_path: Path) -> None:
    loaded = load_from_file(tmp_path, "# nothing\n")
    assert loaded._replace(notices=(), config_file="") == DEFAULTS


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("bad: [", "rusd.yaml is not YAML"),
        ("just text", "rusd.yaml is not a mapping"),
        ("heartbeat-interval: abc", 'invalid "abc" for heartbeat-interval: parse error'),
        ("heartbeat-interval: 1.5", 'invalid "1.5" for heartbeat-interval'),
        ("heartbeat-interval: -1", 'invalid "-1" for heartbeat-interval'),
        ("quota-backend-bytes: 1e+99", "for quota-backend-bytes: value out of range"),
        ("pre-vote: maybe", 'invalid "maybe" for pre-vote'),
        ("name: {a: 1}", "name must not be a mapping"),
        ("listen-client-urls: bad", 'invalid "bad" for listen-client-urls: URL scheme must be'),
        ("client-transport-security: x", "client-transport-security is not a mapping"),
        ("peer-transport-security: {ca-file: /ca}", "peer-transport-security.ca-file is unknown"),
        ("client-transport-security: {tls: {cert-file: /c}}", "security.tls is unknown"),
        ("client-transport-securty: {client-cert-auth: true}", "securty.client-cert-auth is unk"),
        ("allowed-cn: peer", "the TLS setting allowed-cn is unknown"),
        ("root-password: hush", "the security setting root-password is unknown"),
        ("root_password_file: /p", "the security setting root_password_file is unknown"),
        ("auth: {root-password-file: /p}", "setting auth.root-password-file is unknown"),
        ("archive: {key-file: /k}", "archive.key-file is unknown"),
        ("archive_key_file: /k", "the security setting archive_key_file is unknown"),
        ("client_cert_auth: true", "client_cert_auth is unknown"),
        ("name: a\n---\nroot-password-file: /p", "root-password-file follows a `---` line"),
        ("root-password-file: /p\nroot-password-file:", "line 2: root-password-file is repeated"),
        ("peer-transport-security: {auto-tls: true}\npeer-transport-security: {}", "is repeated"),
        ("peer-transport-security: {peer-client-cert-auth: true}", "client-cert-auth is unknown"),
        ("peer-transport-security: {trusted-ca-file: /a, ca-file: /b}", "ca-file is unknown"),
        (
            "client-transport-security: {trusted-ca-file: /a, peer-client-cert-auth: true}",
            "peer-client-cert-auth is unknown",
        ),
        ("client-transport-security: {allowed-cn: a, allowed-cn: b}", "allowed-cn is repeated"),
        ("heartbeat-interval: 300", "--election-timeout[1000ms] should be at least as 5 times"),
    ],
)
def test_invalid_config_file_is_rejected(tmp_path: Path, text: str, line: str) -> None:
    path = tmp_path / "rusd.yaml"
    path.write_text(text)
    message, code = config_error("--config-file", str(path))
    assert line in message
    assert code == 1


@pytest.mark.parametrize(
    "redundant",
    [
        "  peer-client-cert-auth: true",
        "  peer-trusted-ca-file: /ca",
        "  client_cert_auth: yes",
        "  ca-file: /ca",
        "  trusted-ca-file: /ca",
        "  log-level: info",
        "  peer-skip-client-san-verification: true",
        "peer-ca-file: /ca",
        "peer_client_cert_auth: true",
        "peer-transport-security: {trusted-ca-file: /ca, auto-tls: false}",
        "---\npeer-transport-security: {trusted-ca-file: /ca}",
    ],
)
def test_redundant_security_setting_does_not_stop_the_start(tmp_path: Path, redundant: str) -> None:
    path = tmp_path / "rusd.yaml"
    path.write_text(f"peer-transport-security:\n  trusted-ca-file: /ca\n{redundant}\n")
    assert load_config("--config-file", str(path)).peer_trusted_ca_file == "/ca"


def test_error_names_a_missing_config_file(tmp_path: Path) -> None:
    missing = str(tmp_path / "none.yaml")
    line = f"--config-file: open {missing}: No such file or directory"
    assert config_error("--config-file", missing) == (line, 1)


def test_deprecated_flags_map_to_current_ones(tmp_path: Path) -> None:
    file = tmp_path / "etcd.yml"
    file.write_text("experimental-corrupt-check-time: 1h\nexperimental-initial-corrupt-check: true")
    flags = ["--experimental-corrupt-check-time=1h", "--experimental-initial-corrupt-check"]
    variables = {
        "ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME": "1h",
        "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK": "true",
    }
    for loaded in (
        load_config(*flags),
        load_config(**variables),
        load_config(f"--config-file={file}"),
    ):
        assert loaded.corrupt_check_time == 3600
        assert loaded.feature_gates == {"InitialCorruptCheck"}
        assert loaded.notices[-1] == (
            "--experimental-initial-corrupt-check is deprecated: "
            "use --feature-gates=InitialCorruptCheck=true"
        )
    assert load_config("--enable-v2=false", "--proxy", "off").notices == (
        "--enable-v2 has no effect: there is no v2 API",
        "--proxy has no effect: there is no v2 API",
    )
    assert "no v2 proxy" in config_error("--proxy=on")[0]
    assert "use --discovery-token and " in config_error("--discovery=http://127.0.0.1:1/x")[0]
    assert load_config(flags[0], "--corrupt-check-time=2h").corrupt_check_time == 7200
    assert load_config("--corrupt-check-time=2h", **variables).corrupt_check_time == 7200
    assert "no effect" in load_config(ETCD_PROXY="on").notices[0]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_config_file_may_be_saved_by_a_windows_program(tmp_path: Path, encoding: str) -> None:
    text = "name:\tgrün\t# first\r\nclient-transport-security:\r\n  allowed-cn: [a]\t\r\n"
    (tmp_path / "file").write_bytes(text.encode(encoding))
    loaded = load_config(f"--config-file={tmp_path / 'file'}")
    assert (loaded.name, loaded.client_cert_allowed_cn) == ("grün", ("a",))


def test_protection_beside_a_config_file_applies_or_stops_the_start(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--client-cert-auth would have no effect"):
        load_from_file(tmp_path, "name: a", "--client-cert-auth")
    with pytest.raises(ConfigError, match="ETCD_PEER_TRUSTED_CA_FILE would have no effect"):
        load_from_file(tmp_path, "name: a", ETCD_PEER_TRUSTED_CA_FILE="ca")
    assert load_from_file(tmp_path, "name: a", ETCD_CLIENT_CERT_AUTH="false")
    assert load_from_file(tmp_path, "trusted-ca-file: ca", "--client-cert-auth")
    (tmp_path / "password").write_text("secret")
    flag = f"--root-password-file={tmp_path / 'password'}"
    assert load_from_file(tmp_path, "name: a", flag).root_password == "secret"


@pytest.mark.parametrize(
    "flag",
    [
        *("--archive-key-file=key", "--audit-log=log", "--force-new-cluster"),
        *("--tls-min-version=TLS1.3", "--host-whitelist=a"),
        *("--standby-of=http://a:1", "--archive-url=file:///a", "--archive-url=none"),
        "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    ],
)
def test_safety_flag_beside_a_config_file_stops_the_start(tmp_path, flag) -> None:
    with pytest.raises(ConfigError, match=f"{flag.partition('=')[0]} would have no effect"):
        load_from_file(tmp_path, "name: a", flag)
    assert load_from_file(tmp_path, "name: a", "--tls-min-version=TLS1.2", "--host-whitelist=*")


def test_last_of_an_ordinary_repeated_key_counts_and_a_merge_is_no_repetition(tmp_path) -> None:
    loaded = load_from_file(tmp_path, "name: a\nname: b\n<<: {audit-log: a}\naudit-log: b")
    assert (loaded.name, loaded.audit_log) == ("b", "b")


def test_later_documents_of_a_config_file_are_ignored_as_in_etcd(tmp_path) -> None:
    loaded = load_from_file(tmp_path, "name: a\n---\nname: b\n---\ntext\n---\n")
    assert loaded.name == "a"
    assert any("name follows a `---` line" in each for each in loaded.notices)


def test_extreme_values_that_etcd_accepts_are_clamped() -> None:
    loaded = load_config(
        *(f"--max-request-bytes={8 << 30}", "--max-learners=-1", "--compaction-batch-limit=-1"),
        *("--grpc-keepalive-interval=-1s", "--auto-compaction-mode=revision"),
        "--auto-compaction-retention=1h",
    )
    assert (loaded.max_request_bytes, loaded.max_learners) == (2**32 - 1, 0)
    assert (loaded.compaction_batch_limit, loaded.grpc_keepalive_interval) == (1000, 0)
    assert loaded.auto_compaction_revisions == 3600 * 10**9
    assert "nothing is compacted" in loaded.notices[0]


@pytest.mark.parametrize("password", ["hush", "hush/hush", "hush,hush", "hush@ hush"])
@pytest.mark.parametrize(
    "argument",
    [
        "--join=http://root:{}@a:1",
        "--standby-of=root:{}@a:1",
        "--initial-cluster=a=http://a:1,b=http://root:{}@b:1",
        "--cors=http://root:{}@a:1",
        "--discovery=https://root:{}@a/id",
        "--discovery-endpoints=https://root:{}@a:1",
        "---discovery-password={}",
        "--discovery-password {}",
        "https://root:{}@a:1",
    ],
)
def test_error_repeats_no_password(argument: str, password: str) -> None:
    token = ["--discovery-token=t"] if "endpoints" in argument else []
    message, _ = config_error(argument.format(password), *token)
    assert "hush" not in message


def test_other_forms_of_a_password_are_not_repeated(tmp_path: Path) -> None:
    (tmp_path / "url").write_text("join: http://root:hush@a:1")
    (tmp_path / "syntax").write_text("discovery-password: @hush")
    (tmp_path / "tag").write_text("discovery-password: !hush")
    (tmp_path / "key").write_text("root-password: hush")
    assert "hush" not in config_error("--discovery-password", "hush", "hush")[0]
    assert "hush" not in config_error(ETCD_JOIN="http://root:hush@a:1")[0]
    for name in ("url", "syntax", "tag", "key"):
        assert "hush" not in config_error(f"--config-file={tmp_path / name}")[0]
    for url in ("s3://id:hush/hush@bucket/a", "az://container/a?sv=1&sig=hush"):
        assert "hush" not in str(load_config(f"--archive-url={url}").values_to_log())


def test_at_sign_outside_credentials_is_kept() -> None:
    flags = "--name=a@b", "--initial-cluster=a@b=unix:///run/a@b", "--archive-url=file:///a:b@c"
    logged = load_config(*flags).values_to_log()
    assert [f"--{n}={logged[n]}" for n in ("name", "initial-cluster", "archive-url")] == [*flags]
