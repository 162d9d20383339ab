"""Validates combinations of flags. The first violation raises a ConfigError that names the flag."""

import ipaddress
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from rusd.config.errors import ConfigError
from rusd.config.flag_types import URLS
from rusd.config.flags import FLAGS, Config, ServerFlag
from rusd.config.go_literals import MAX_DURATION_S, parse_duration
from rusd.config.url import Url, describe_url_mismatch
from rusd.runtime.redaction import check_no_credentials, redact_argument
from rusd.runtime.resolver import look_up_host

_TLS_VERSIONS: Final = ("TLS1.2", "TLS1.3")
_LOG_STREAMS: Final = frozenset(("default", "stderr", "stdout", "systemd/journal"))
_MAX_SAMPLING_RATE: Final = 1_000_000
_MAX_ELECTION_TIMEOUT_MS: Final = 50_000
"""The highest --election-timeout that etcd accepts."""

_MIN_MEMORY_LIMIT_BYTES: Final = 64 << 20
"""The lowest valid --memory-limit, which is about what an idle member uses.

A lower value was most likely meant in another unit than bytes.
"""


def validate_config(config: Config) -> None:
    """Validates everything except the bootstrap flags (see `check_bootstrap`). Raises
    ConfigError.
    """
    _check_logging(config)
    _check_discovery(config)
    _check_read_replica(config)
    if config.bump_revision is not None and not config.force_new_cluster:
        raise ConfigError("--bump-revision applies only to --force-new-cluster: remove it")
    for flag in FLAGS.values():
        if flag.value_type is URLS:
            _check_urls(flag, getattr(config, flag.field))
    for member in config.initial_cluster:
        _check_urls(FLAGS["initial-cluster"], member.peer_urls)
    _check_tls(config)
    _check_standby(config)
    _check_timing(config)
    _check_tracing(config)
    if config.memory_limit and config.memory_limit < _MIN_MEMORY_LIMIT_BYTES:
        raise ConfigError(
            f"--memory-limit is in bytes, and a member needs at least {_MIN_MEMORY_LIMIT_BYTES}; "
            "512 MiB is 536870912"
        )


def _check_logging(config: Config) -> None:
    if config.logger != "zap":
        raise ConfigError(f'--logger: unknown logger option "{config.logger}"')
    outputs = config.log_outputs
    if not outputs or "" in outputs:
        raise ConfigError("--log-outputs must name at least one output, and none may be empty")
    if "systemd/journal" in outputs and len(outputs) > 1:
        raise ConfigError('--log-outputs: "systemd/journal" must be the only output')
    if "default" in outputs and len(outputs) > 1:
        raise ConfigError('--log-outputs: multi logoutput for "default" is not supported yet')
    files = [name for name in outputs if name not in _LOG_STREAMS]
    check_audit_log(config)
    rotates_only_audit_log = not files and config.audit_log not in ("", *_LOG_STREAMS)
    if config.enable_log_rotation and len(files) != 1 and not rotates_only_audit_log:
        raise ConfigError("--log-outputs requires a single file path with --enable-log-rotation")


def check_audit_log(config: Config) -> None:
    """Raises ConfigError if the audit log's flags contradict each other or the server log's."""
    if config.audit_log_prefixes and not config.audit_log:
        raise ConfigError("--audit-log-prefixes requires --audit-log")
    if config.audit_log in ("", "systemd/journal"):
        return
    # The audit log must not share an output with the server log. Their two writers would mix their
    # lines, and rotate each other's file.
    audit_log, *outputs = (
        os.path.abspath("stderr" if name == "default" else name.removeprefix("/dev/"))
        for name in (config.audit_log, *config.log_outputs)
    )
    if audit_log in outputs:
        raise ConfigError("--audit-log is also one of --log-outputs; give it its own output")


def _check_discovery(config: Config) -> None:
    endpoints = config.discovery_endpoints
    if bool(config.discovery_token) != bool(endpoints):
        raise ConfigError("both --discovery-token and --discovery-endpoints must be set")
    try:
        check_no_credentials(",".join(endpoints))
    except ValueError as error:
        raise ConfigError(f"--discovery-endpoints: {error}; use --discovery-user") from None
    if not all(map(str.strip, endpoints)):
        raise ConfigError("--discovery-endpoints must not contain empty endpoints")
    if sum(map(bool, (config.initial_cluster, config.discovery_srv, endpoints))) > 1:
        raise ConfigError(
            "multiple discovery or bootstrap flags are set. "
            'Choose one of "initial-cluster", "discovery-endpoints" or "discovery-srv"'
        )


def _check_read_replica(config: Config) -> None:
    if config.read_replica and not (config.join or config.pki_dir):
        raise ConfigError("--read-replica needs --join with the URL of a running member")
    if config.read_replica and config.force_new_cluster:
        raise ConfigError(
            "--force-new-cluster would make this read replica the only voter; to allow that, "
            "remove --read-replica"
        )


def _check_standby(config: Config) -> None:
    if bool(config.standby_cert) != bool(config.standby_key):
        raise ConfigError("--standby-cert and --standby-key must be set together")
    if bool(config.standby_user) != bool(config.standby_password_file):
        raise ConfigError("--standby-user and --standby-password-file must be set together")
    if config.standby_verify_interval <= 0:
        raise ConfigError("--standby-verify-interval must be positive")


def _check_urls(flag: ServerFlag, urls: Iterable[Url]) -> None:
    for url in urls:
        if flag.name.startswith("listen-") and url.host != "localhost" and not url.is_unix:
            try:
                # etcd rejects an IPv6 zone ("%eth0") here, but `ip_address` accepts one. Replacing
                # the "%" makes the parse fail.
                ipaddress.ip_address(url.host.replace("%", " "))
            except ValueError:
                message = f"--{flag.name}: expected IP in URL for binding ({url})"
                raise ConfigError(message) from None
        if "advertise-" in flag.name and not url.host:
            raise ConfigError(f"--{flag.name}: unexpected empty host ({url})")


def _check_tls(config: Config) -> None:
    low = config.tls_min_version
    high = config.tls_max_version
    for flag, version in (("tls-min-version", low), ("tls-max-version", high)):
        if version not in ("", *_TLS_VERSIONS):
            raise ConfigError(
                f'--{flag}: unexpected TLS version "{version}" '
                f"(must be one of: {', '.join(_TLS_VERSIONS)})"
            )
    if high and low > high:
        raise ConfigError(f"min version ({low}) is greater than max version ({high})")
    if low == "TLS1.3" and config.cipher_suites:
        raise ConfigError(
            "--cipher-suites: cipher suites cannot be configured when only TLS1.3 is enabled"
        )


def _check_timing(config: Config) -> None:
    heartbeat = round(config.heartbeat_interval * 1000)
    election = round(config.election_timeout * 1000)
    if heartbeat == 0:
        raise ConfigError(f"--heartbeat-interval must be >0 (set to {heartbeat}ms)")
    if election == 0:
        raise ConfigError(f"--election-timeout must be >0 (set to {election}ms)")
    if 5 * heartbeat > election:
        raise ConfigError(
            f"--election-timeout[{election}ms] should be at least as 5 times as "
            f"--heartbeat-interval[{heartbeat}ms]"
        )
    if election > _MAX_ELECTION_TIMEOUT_MS:
        raise ConfigError(
            f"--election-timeout[{election}ms] is too long, and should be set less than "
            f"{_MAX_ELECTION_TIMEOUT_MS}ms"
        )
    if config.compact_hash_check_time == 0:
        raise ConfigError("--compact-hash-check-time must be >0 (set to 0s)")


def _check_tracing(config: Config) -> None:
    rate = config.distributed_tracing_sampling_rate
    if config.enable_distributed_tracing and not 0 <= rate <= _MAX_SAMPLING_RATE:
        requirement = "positive" if rate < 0 else f"less than {_MAX_SAMPLING_RATE}"
        raise ConfigError(
            f"--distributed-tracing-sampling-rate: tracing sampling rate must be {requirement}"
        )


def parse_retention(mode: str, text: str) -> tuple[float, int]:
    """Parses --auto-compaction-mode and --auto-compaction-retention into the key history to keep,
    as (seconds, revisions). The element that does not apply to the mode is 0. Raises ConfigError.
    """
    text = text or "0"
    number = int(text) if re.fullmatch(r"\+?[0-9]{1,18}", text) else None
    if mode == "revision":
        if number is None:
            # As in etcd, a duration counts as its nanoseconds, which in effect keeps all revisions.
            with suppress(ValueError):
                if (seconds := parse_duration(text)) >= 0:
                    return 0.0, round(seconds * 1e9)
            raise ConfigError(f'--auto-compaction-retention: "{text}" is not a revision count')
        return 0.0, number
    if mode != "periodic":
        raise ConfigError(f'--auto-compaction-mode: unknown auto-compaction-mode "{mode}"')
    with suppress(ValueError):
        seconds = number * 3600.0 if number is not None else parse_duration(text)
        if 0.0 <= seconds <= MAX_DURATION_S:
            return seconds, 0
    raise ConfigError(
        f'--auto-compaction-retention: error parsing CompactionRetention: invalid duration "{text}"'
    )


def check_bootstrap(config: Config, *, may_resolve_later: bool = False) -> None:
    """Validates the flags that a member without data needs to bootstrap or join. Raises
    ConfigError.

    With `may_resolve_later`, the member's URLs are not compared while a name in them is unknown.
    """
    if config.discovery:
        raise ConfigError(
            f"--discovery={redact_argument(config.discovery)}: there is no v2 API; "
            "use --discovery-token and --discovery-endpoints, or --discovery-srv"
        )
    members = {member.name: member.peer_urls for member in config.initial_cluster}
    own_urls = members.get(config.name)
    if own_urls is None:
        raise ConfigError(
            f'--initial-cluster: couldn\'t find local name "{config.name}" '
            "in the initial cluster configuration"
        )
    all_urls = [url.text for urls in members.values() for url in urls]
    if len(set(all_urls)) < len(all_urls):
        raise ConfigError(
            f"--initial-cluster: initial cluster {_format_members(members)} has duplicate url"
        )
    if config.initial_cluster_state == "new":
        # Only a new cluster needs this check of the advertised URLs. A member that joins an
        # existing cluster gets its ID and peer URLs from that cluster's member list.
        advertised = config.initial_advertise_peer_urls
        hosts = [url.host for url in {*own_urls} ^ {*advertised} if not url.is_unix]
        if not (may_resolve_later and any(look_up_host(each).result().error for each in hosts)):
            _check_advertised(config.name, own_urls, advertised)


def _check_advertised(name: str, own_urls: Sequence[Url], advertised: Sequence[Url]) -> None:
    """Raises ConfigError if the advertised peer URLs differ from the member's URLs in
    --initial-cluster.
    """
    mismatch = describe_url_mismatch(advertised, own_urls)
    if not mismatch:
        return
    missing = [url for url in own_urls if url not in advertised]
    if missing:
        raise ConfigError(
            f"--initial-cluster has {_format_members({name: missing})} but missing from "
            f"--initial-advertise-peer-urls={','.join(map(str, advertised))} ({mismatch})"
        )
    missing = [url for url in advertised if url not in own_urls]
    raise ConfigError(
        f"--initial-advertise-peer-urls has {','.join(map(str, missing))} but missing from "
        f"--initial-cluster={_format_members({name: own_urls})}"
    )


def _format_members(members: Mapping[str, Sequence[Url]]) -> str:
    return ",".join(f"{name}={url}" for name, urls in members.items() for url in urls)
