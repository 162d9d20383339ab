"""The table of flags: each field of `Config` is a flag, with its syntax, default and help."""

import ipaddress
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Any, Final, NamedTuple

from rusd.config.feature_gates import SET_MEMBER_LOCAL_ADDR
from rusd.config.flag_types import (
    BOOL,
    DAYS,
    GATES,
    INITIAL_CLUSTER,
    INT,
    LIST,
    MILLISECONDS,
    ORIGINS,
    ROTATION,
    SECONDS,
    TEXT,
    UINT,
    UINT32,
    URLS,
    InitialMember,
    Syntax,
    choice,
)
from rusd.config.url import Url
from rusd.runtime.log.sinks import Rotation


class Support(Enum):
    """How a flag takes effect. The values are titles of sections in `--help`."""

    FULL = ""
    IGNORED = "Without effect (accepted, so that etcd's settings can stay as they are)"


IGNORED = Support.IGNORED
SECURITY = "Security"


class Flag(NamedTuple):
    """One flag: `--name`, ETCD_NAME and the file's `name`; `field` is its place in `Config`."""

    name: str
    field: str
    group: str
    syntax: Syntax
    default: str
    """The default as text; `load` replaces `${name}` and the like with other flags' values."""
    help: str
    support: Support

    @property
    def variable(self) -> str:
        return "ETCD_" + self.name.upper().replace("-", "_")


def _unchecked(syntax: Syntax) -> Syntax:
    """The syntax of a flag without effect: no value is wrong. The log shows it as etcd does."""

    def show(text: str) -> object:
        try:
            return syntax.show(syntax.parse(text))
        except ValueError:
            return text

    return Syntax(syntax.shown, str, syntax.from_yaml, show)


_declared: Final[list[tuple[str, Syntax, str, str, Support]]] = []
"""What `Flag` says of the first fields of Config, in their order."""


def _flag(
    group: str, syntax: Syntax, default: str, text: str, support: Support = Support.FULL
) -> Any:
    """Declare a field of Config that a flag sets, and return its default. `group` is its section in
    `--help`.
    """
    plain = default.replace("${name}", "default")
    plain = plain.replace("${initial-advertise-peer-urls}", "http://localhost:2380")
    if support is IGNORED:
        syntax = _unchecked(syntax)
    _declared.append((group, syntax, default, text, support))
    return syntax.parse(plain)


_member = partial(_flag, "Member")
_cluster = partial(_flag, "Clustering")
_security = partial(_flag, SECURITY)
_auth = partial(_flag, "Auth")
_archive = partial(_flag, "Archive")
_monitoring = partial(_flag, "Profiling and Monitoring")
_logging = partial(_flag, "Logging")
_tracing = partial(_flag, "Distributed tracing")
_tuning = partial(_flag, "Checks and tuning")
_unsafe = partial(_flag, "Unsafe")


class Config(NamedTuple):
    """The configuration of one member. Durations are seconds, sizes are bytes."""

    name: str = _member(TEXT, "default", "this member's name in --initial-cluster")
    data_dir: str = _member(TEXT, "${name}.etcd", "directory for all data")
    wal_dir: str = _member(TEXT, "", "directory for the Raft log, if not in --data-dir")
    snapshot_count: int = _member(UINT, "10000", "entries after which the log on disk is truncated")
    heartbeat_interval: float = _member(MILLISECONDS, "100", "time between a leader's heartbeats")
    election_timeout: float = _member(
        MILLISECONDS, "1000", "time without a leader until an election starts"
    )
    initial_election_tick_advance: bool = _member(
        BOOL, "true", "wait only briefly before the first election"
    )
    listen_peer_urls: tuple[Url, ...] = _member(
        URLS, "http://localhost:2380", "where to listen for other members"
    )
    listen_client_urls: tuple[Url, ...] = _member(
        URLS, "http://localhost:2379", "where to listen for clients"
    )
    listen_client_http_urls: tuple[Url, ...] = _member(
        URLS, "", "where to serve plain HTTP; --listen-client-urls then have only gRPC"
    )
    max_snapshots: str = _member(UINT, "5", "no snapshot files are kept", IGNORED)
    max_wals: str = _member(
        UINT, "5", "old log files are removed when no member needs them", IGNORED
    )
    memory_mlock: str = _member(BOOL, "false", "the database is not mapped into memory", IGNORED)
    quota_backend_bytes: int = _member(
        INT, "0", "database size at which writes are refused; 0 is 2 GiB, -1 no limit"
    )
    backend_bbolt_freelist_type: str = _member(TEXT, "map", "the database is RocksDB", IGNORED)
    backend_batch_interval: str = _member(
        TEXT, "", "requests that arrive together are one batch", IGNORED
    )
    backend_batch_limit: str = _member(
        INT, "0", "requests that arrive together are one batch", IGNORED
    )
    reclaim_space: bool = _member(
        BOOL,
        "true",
        "near the quota, compact and defragment without being told, and end the quota's alarm when "
        "there is room again; false for etcd's way",
    )
    max_txn_ops: int = _member(UINT, "128", "how many operations a transaction may have")
    max_request_bytes: int = _member(
        UINT32, "1572864", "how many bytes a client's request may have"
    )
    max_concurrent_streams: int = _member(
        UINT32, "4294967295", "how many streams a client connection may have open"
    )
    grpc_keepalive_min_time: float = _member(
        SECONDS, "5s", "shortest time between a client's pings"
    )
    grpc_keepalive_interval: float = _member(
        SECONDS, "2h", "silence after which a client is sent a ping; 0 for no pings"
    )
    grpc_keepalive_timeout: float = _member(
        SECONDS, "20s", "time without an answer to a ping until the connection is closed"
    )
    socket_reuse_port: str = _member(BOOL, "false", "no two processes share a port", IGNORED)
    socket_reuse_address: str = _member(BOOL, "false", "always on", IGNORED)
    enable_grpc_gateway: bool = _member(BOOL, "true", "serve the JSON gateway, under /v3/")
    enable_console: bool = _member(
        BOOL, "true", "serve a web page for people, at /console; it needs the JSON gateway"
    )
    upgrade_finalize: float = _member(
        SECONDS,
        "1h",
        "time after an upgrade of all members until the release before cannot be started again; 0 "
        "for never by itself",
    )
    raft_read_timeout: float = _member(
        SECONDS, "5s", "close a connection with a member that sends nothing for this time"
    )
    raft_write_timeout: float = _member(
        SECONDS, "5s", "close a connection with a member that takes nothing for this time"
    )
    feature_gates: frozenset[str] = _member(
        GATES,
        "",
        "InitialCorruptCheck and CompactHashCheck compare members' data; SetMemberLocalAddr dials "
        "members from the first IP address in --initial-advertise-peer-urls",
    )

    initial_advertise_peer_urls: tuple[Url, ...] = _cluster(
        URLS, "http://localhost:2380", "this member's URLs for the other members"
    )
    initial_cluster: tuple[InitialMember, ...] = _cluster(
        INITIAL_CLUSTER,
        "${name}=${initial-advertise-peer-urls}",
        "all members of the new cluster, or of the one to join",
    )
    initial_cluster_state: str = _cluster(
        choice("new", "existing"), "new", "whether to form a new cluster or to join an existing one"
    )
    initial_cluster_token: str = _cluster(
        TEXT, "etcd-cluster", "any text; clusters with different ones never mix"
    )
    initial_cluster_bootstrap: str = _cluster(
        choice("all", "quorum"),
        "all",
        "how many initial members must report an empty data directory, or the same restored "
        "snapshot, before a new cluster starts; quorum is etcd's behaviour, and can start an empty "
        "cluster while the only member with data is down",
    )
    join: tuple[Url, ...] = _cluster(
        URLS,
        "",
        "instead of --initial-cluster: URLs of members that run. This one is added, and gets its "
        "vote by itself; it needs no flags for its name and URLs",
    )
    join_credentials_file: str = _cluster(
        TEXT,
        "",
        "file with user:password of a root user, for --join to a cluster with authentication; "
        "without it, ETCDCTL_USER and ETCDCTL_PASSWORD are used",
    )
    auto_rejoin: bool = _cluster(
        BOOL,
        "true",
        "let members whose data is lost, this one too, come back as new members at the same URLs; "
        "false for etcd's way: a person replaces them",
    )
    advertise_client_urls: tuple[Url, ...] = _cluster(
        URLS, "http://localhost:2379", "this member's URLs for clients"
    )
    discovery: str = _cluster(
        TEXT, "", "there is no v2 API: a new member needs another flag for discovery", IGNORED
    )
    discovery_srv: str = _cluster(
        TEXT, "", "instead of --initial-cluster: DNS domain whose SRV records name all members"
    )
    discovery_srv_name: str = _cluster(TEXT, "", "suffix of the service name in these records")
    discovery_token: str = _cluster(
        TEXT, "", "instead of --initial-cluster: the cluster's token at a discovery service"
    )
    discovery_endpoints: tuple[str, ...] = _cluster(
        LIST, "", "members of that service, which is any etcd or rusd"
    )
    discovery_dial_timeout: float = _cluster(
        SECONDS, "2s", "time to wait for a connection with the discovery service"
    )
    discovery_request_timeout: float = _cluster(SECONDS, "5s", "time to wait for its answer")
    discovery_keepalive_time: float = _cluster(
        SECONDS, "2s", "silence after which the discovery service is probed"
    )
    discovery_keepalive_timeout: float = _cluster(
        SECONDS, "6s", "how long to wait for the response to that probe"
    )
    discovery_insecure_transport: bool = _cluster(
        BOOL, "true", "no TLS with the discovery service, unless the endpoint is an https URL"
    )
    discovery_insecure_skip_tls_verify: bool = _cluster(
        BOOL, "false", "accept any certificate of the discovery service; only for tests"
    )
    discovery_cert: str = _cluster(TEXT, "", "certificate to show to the discovery service")
    discovery_key: str = _cluster(TEXT, "", "private key of --discovery-cert")
    discovery_cacert: str = _cluster(
        TEXT, "", "authority that signed the discovery service's certificates"
    )
    discovery_user: str = _cluster(
        TEXT, "", "name[:password] to log in with at the discovery service"
    )
    discovery_password: str = _cluster(TEXT, "", "password, if --discovery-user has none")
    discovery_fallback: str = _cluster(
        choice("exit"), "exit", "a member whose discovery fails ends: there is no v2 proxy", IGNORED
    )
    strict_reconfig_check: bool = _cluster(
        BOOL, "true", "refuse changes of members that would lose the quorum"
    )
    pre_vote: bool = _cluster(
        BOOL, "true", "start an election only if other members would vote for this one"
    )
    auto_compaction_retention: str = _cluster(
        TEXT, "0", "history to keep: hours or a duration, or revisions; 0 for all"
    )
    auto_compaction_mode: str = _cluster(
        TEXT, "periodic", "what --auto-compaction-retention counts: periodic (time) or revision"
    )
    v2_deprecation: str = _cluster(
        choice("write-only", "write-only-drop-data", "gone"),
        "write-only",
        "there is no v2 store",
        IGNORED,
    )

    cert_file: str = _security(TEXT, "", "certificate to show to clients")
    key_file: str = _security(TEXT, "", "private key of --cert-file")
    client_cert_auth: bool = _security(BOOL, "false", "accept only clients that show a certificate")
    client_cert_file: str = _security(
        TEXT, "", "only checked: a member makes no calls to itself", IGNORED
    )
    client_key_file: str = _security(TEXT, "", "private key of --client-cert-file", IGNORED)
    client_crl_file: str = _security(TEXT, "", "list of revoked client certificates")
    client_cert_allowed_hostname: tuple[str, ...] = _security(
        LIST, "", "accept only client certificates for one of these host names"
    )
    trusted_ca_file: str = _security(
        TEXT, "", "authorities that sign client certificates; turns on --client-cert-auth"
    )
    auto_tls: bool = _security(BOOL, "false", "make a certificate to show to clients")
    peer_cert_file: str = _security(TEXT, "", "certificate to show to other members")
    peer_key_file: str = _security(TEXT, "", "private key of --peer-cert-file")
    peer_client_cert_auth: bool = _security(
        BOOL, "false", "accept only members that show a certificate"
    )
    peer_client_cert_file: str = _security(
        TEXT, "", "certificate for calls to other members, if not --peer-cert-file"
    )
    peer_client_key_file: str = _security(TEXT, "", "private key of --peer-client-cert-file")
    peer_trusted_ca_file: str = _security(
        TEXT, "", "authorities that sign member certificates; turns on --peer-client-cert-auth"
    )
    peer_cert_allowed_cn: tuple[str, ...] = _security(
        LIST, "", "accept only member certificates with one of these common names"
    )
    peer_cert_allowed_hostname: tuple[str, ...] = _security(
        LIST, "", "accept only member certificates for one of these host names"
    )
    peer_auto_tls: bool = _security(BOOL, "false", "make a certificate to show to other members")
    self_signed_cert_validity: int = _security(
        UINT, "1", "years that a certificate made by --auto-tls or --peer-auto-tls is valid"
    )
    peer_crl_file: str = _security(TEXT, "", "list of revoked member certificates")
    cipher_suites: tuple[str, ...] = _security(LIST, "", "cipher suites to allow in TLS 1.2")
    cors: tuple[str, ...] = _security(
        ORIGINS, "", "origins of other web pages that may call this member; * for all"
    )
    host_whitelist: tuple[str, ...] = _security(
        LIST, "*", "host names by which plain HTTP requests may call this member"
    )
    tls_min_version: str = _security(TEXT, "TLS1.2", "oldest TLS to allow: TLS1.2 or TLS1.3")
    tls_max_version: str = _security(
        TEXT, "", "newest TLS to allow: TLS1.2 or TLS1.3; empty for the newest"
    )
    peer_skip_client_san_verification: bool = _security(
        BOOL, "false", "accept a member's certificate from any address"
    )

    auth_token: str = _auth(TEXT, "simple", "kind of login tokens: simple, or jwt,sign-method=...")
    bcrypt_cost: int = _auth(UINT, "10", "effort to hash a password; 1 more doubles the time")
    auth_token_ttl: int = _auth(UINT, "300", "seconds after which an unused simple token expires")

    archive_url: str = _archive(
        TEXT,
        "",
        "continuous backup of the cluster: file:///..., s3://..., gs://... or az://...; members "
        "without it inherit the cluster's archive flags; `none` on all members turns it off",
    )
    archive_key_file: str = _archive(
        TEXT, "", "age-keygen key that encrypts and authenticates the archive; not inherited"
    )
    archive_keep: float = _archive(DAYS, "30d", "the archive's recovery window; 0 keeps everything")
    archive_base_interval: float = _archive(DAYS, "1d", "time between two base backups")
    archive_verify: bool = _archive(
        BOOL, "false", "run `rusd archive verify` before each base backup"
    )
    archive_spool: int = _archive(
        INT, "1073741824", "bytes that may wait on this disk while the object store is unavailable"
    )

    enable_pprof: str = _monitoring(BOOL, "false", "py-spy profiles a running member", IGNORED)
    metrics: str = _monitoring(TEXT, "basic", "extensive also measures how long calls take")
    listen_metrics_urls: tuple[Url, ...] = _monitoring(
        URLS, "", "more URLs that serve /metrics and /health"
    )

    logger: str = _logging(TEXT, "zap", "only zap, the name of etcd's logger")
    log_outputs: tuple[str, ...] = _logging(
        LIST, "default", "stderr (the default), stdout, systemd/journal, or files"
    )
    log_level: str = _logging(
        choice("debug", "info", "warn", "error", "panic", "fatal"),
        "info",
        "the least severe level to log",
    )
    log_format: str = _logging(choice("json", "console"), "json", "how a log line is written")
    enable_log_rotation: bool = _logging(
        BOOL, "false", "begin a new log file when the old one is full"
    )
    log_rotation_config_json: Rotation = _logging(
        ROTATION,
        '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}',
        "size of a full log file (MiB), and which old ones to keep (days, files)",
    )
    warning_unary_request_duration: float = _logging(
        SECONDS, "300ms", "log requests that take longer"
    )
    warning_apply_duration: float = _logging(
        SECONDS, "100ms", "log entries that take longer to apply"
    )

    enable_distributed_tracing: bool = _tracing(
        BOOL, "false", "send a trace of each sampled call (needs rusd[tracing])"
    )
    distributed_tracing_address: str = _tracing(
        TEXT, "localhost:4317", "the collector, for OTLP over gRPC without TLS"
    )
    distributed_tracing_service_name: str = _tracing(
        TEXT, "etcd", "service.name in traces, the same for all members"
    )
    distributed_tracing_instance_id: str = _tracing(
        TEXT, "", "service.instance.id in traces, different for each member"
    )
    distributed_tracing_sampling_rate: int = _tracing(
        INT, "0", "how many of a million calls to trace, if the caller does not decide"
    )

    corrupt_check_time: float = _tuning(
        SECONDS, "0s", "time between comparisons of all members' data; 0 for none"
    )
    compact_hash_check_time: float = _tuning(
        SECONDS, "1m", "time between comparisons by the feature gate CompactHashCheck"
    )
    scrub_interval: float = _tuning(
        SECONDS, "24h", "longest time between verifications of the database's checksums; 0 for none"
    )
    watch_progress_notify_interval: float = _tuning(
        SECONDS, "10m", "time between progress notifications to a watcher without events"
    )
    bootstrap_defrag_threshold_megabytes: str = _tuning(
        UINT, "0", "RocksDB compacts itself", IGNORED
    )
    max_learners: int = _tuning(UINT32, "1", "how many learners the cluster may have")
    compaction_batch_limit: int = _tuning(
        UINT32, "1000", "revisions that a compaction removes at a time"
    )
    compaction_sleep_interval: float = _tuning(
        SECONDS, "10ms", "pause after each batch of a compaction"
    )
    downgrade_check_time: str = _tuning(SECONDS, "5s", "there is nothing to downgrade", IGNORED)
    snapshot_catchup_entries: str = _tuning(
        UINT, "5000", "the log keeps what slow followers may need", IGNORED
    )

    force_new_cluster: bool = _unsafe(
        BOOL, "false", "keep this member's data, and remove all other members from the cluster"
    )
    unsafe_no_fsync: bool = _unsafe(
        BOOL, "false", "do not wait for the disk: a power cut loses acknowledged writes"
    )

    auto_compaction_period: float = 0.0
    """Seconds of history to keep; 0.0 when compaction is off or counts revisions."""
    auto_compaction_revisions: int = 0
    """Revisions of history to keep; 0 when compaction is off or goes by time."""
    ignored: tuple[str, ...] = ()
    """Flags without effect in rusd that are set to another value than their default."""
    notices: tuple[str, ...] = ()
    """Notes for the log about the sources of the configuration, such as unknown variables."""

    @property
    def uses_discovery(self) -> bool:
        """Whether a new member finds the others in DNS or at a discovery service."""
        return bool(self.discovery_srv or self.discovery_token)

    @property
    def urls_for_clients(self) -> tuple[Url, ...]:
        """The URLs that serve clients and monitoring, not other members."""
        return (*self.listen_client_urls, *self.listen_client_http_urls, *self.listen_metrics_urls)

    @property
    def source(self) -> str:
        """The IP address from which other members are dialed; empty for the system's choice."""
        if SET_MEMBER_LOCAL_ADDR in self.feature_gates:
            for url in self.initial_advertise_peer_urls:
                with suppress(ValueError):
                    address = ipaddress.ip_address(url.host)
                    if not address.is_loopback and not address.is_unspecified:
                        return url.host
        return ""

    @property
    def uses_tls(self) -> bool:
        """Whether any flag of TLS is set, or any URL has https."""
        urls = [*self.urls_for_clients, *self.listen_peer_urls]
        urls += [url for member in self.initial_cluster for url in member.peer_urls]
        return any(url.is_secure for url in urls) or any(
            flag.group == SECURITY for flag in self.changed()
        )

    def settings(self) -> dict[str, object]:
        """For the log: without passwords, and for people without what is the default."""
        flags = FLAGS.values() if self.log_format == "json" else self.changed()
        return {
            flag.name: flag.syntax.show(getattr(self, flag.field))
            for flag in flags
            if flag.name not in _SECRETS
        }

    def changed(self) -> Iterator[Flag]:
        for flag in FLAGS.values():
            if getattr(self, flag.field) != getattr(DEFAULTS, flag.field):
                yield flag


_SECRETS: Final = ("discovery-user", "discovery-password")

DEFAULTS: Final = Config()

FLAGS: Final = {
    name: Flag(name, field, *declared)
    for field, declared in zip(Config._fields, _declared, strict=False)
    for name in (field.replace("_", "-"),)
}
"""Every flag by name, in the order of `--help`."""
