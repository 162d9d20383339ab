"""The server's flags. Each field of `Config` declares a flag with its type, default and
help text.
"""

import ipaddress
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Any, Final, NamedTuple

from rusd.config.feature_gates import SET_MEMBER_LOCAL_ADDR
from rusd.config.flag_types import (
    BOOL,
    BYTES,
    CLAMPED_BYTES,
    CLAMPED_COUNT,
    DAYS,
    FEATURE_GATES,
    INITIAL_CLUSTER,
    INT,
    LIST,
    LOG_LEVEL,
    LOG_ROTATION,
    MILLISECONDS,
    ORIGINS,
    REVISION_BUMP,
    SECONDS,
    TEXT,
    UINT,
    UINT32,
    URLS,
    FlagType,
    InitialMember,
    choice,
)
from rusd.config.url import Url
from rusd.runtime.log.sinks import RotationConfig
from rusd.runtime.redaction import redact_argument


class FlagSupport(Enum):
    """Whether rusd implements a flag or only accepts it. The values are section titles in
    `--help`.
    """

    FULL = ""
    IGNORED = "Ignored flags (accepted so that existing etcd configurations keep working)"


IGNORED = FlagSupport.IGNORED
SECURITY_GROUP = "Security"


class ServerFlag(NamedTuple):
    """A server flag, which is set as `--name`, ETCD_NAME, or `name` in the configuration file."""

    name: str
    field: str
    """The name of the `Config` field that holds the value."""
    group: str
    """The flag's section in `--help`."""
    value_type: FlagType
    default: str
    """The flag's default in command-line syntax. It may contain placeholders such as `${name}`,
    which stand for the value of another flag.
    """
    help: str
    support: FlagSupport


def _accept_any(value_type: FlagType) -> FlagType:
    """Returns a variant of `value_type` that never rejects a value, for flags that rusd accepts but
    ignores. Valid values are still logged in etcd's format.
    """

    def show(text: str) -> object:
        try:
            return value_type.format_for_log(value_type.parse(text))
        except ValueError:
            return text

    return FlagType(value_type.metavar, str, value_type.from_yaml, show)


_declarations: Final[list[tuple[str, FlagType, str, str, FlagSupport]]] = []
"""The arguments of each `_declare_flag` call (help section, type, default, help text, support), in
the order of the fields of `Config`. `FLAGS` is built from this list.
"""


def _declare_flag(
    group: str,
    value_type: FlagType,
    default: str,
    help_text: str,
    support: FlagSupport = FlagSupport.FULL,
) -> Any:
    """Declares a `Config` field as a flag, and returns its parsed default. `group` is its section
    in `--help`.
    """
    expanded = default.replace("${name}", "default")
    expanded = expanded.replace("${initial-advertise-peer-urls}", "http://localhost:2380")
    if support is IGNORED:
        value_type = _accept_any(value_type)
    _declarations.append((group, value_type, default, help_text, support))
    return value_type.parse(expanded)


_member_flag = partial(_declare_flag, "Member")
_cluster_flag = partial(_declare_flag, "Clustering")
_security_flag = partial(_declare_flag, SECURITY_GROUP)
_auth_flag = partial(_declare_flag, "Auth")
_archive_flag = partial(_declare_flag, "Archive")
_standby_flag = partial(_declare_flag, "Standby")
_monitoring_flag = partial(_declare_flag, "Profiling and Monitoring")
_logging_flag = partial(_declare_flag, "Logging")
_tracing_flag = partial(_declare_flag, "Distributed tracing")
_tuning_flag = partial(_declare_flag, "Checks and tuning")
_unsafe_flag = partial(_declare_flag, "Unsafe")


class Config(NamedTuple):
    """The configuration of one member. Durations are in seconds, and sizes in bytes."""

    name: str = _member_flag(
        TEXT, "default", "name of this member, as it appears in --initial-cluster"
    )
    data_dir: str = _member_flag(TEXT, "${name}.etcd", "path of the data directory")
    wal_dir: str = _member_flag(
        TEXT, "", "directory for the write-ahead log (WAL), if it is not in --data-dir"
    )
    snapshot_count: int = _member_flag(
        UINT, "10000", "number of entries after which the Raft log on disk is truncated"
    )
    heartbeat_interval: float = _member_flag(
        MILLISECONDS, "100", "interval between the leader's heartbeats"
    )
    election_timeout: float = _member_flag(
        MILLISECONDS,
        "1000",
        "how long a follower waits for the leader before it starts an election",
    )
    leader_priority: int = _member_flag(
        INT,
        "0",
        "the leadership moves to the healthy voter with the highest priority; "
        "give a tie-breaker member -1",
    )
    initial_election_tick_advance: bool = _member_flag(
        BOOL, "true", "shorten the first election timeout after startup"
    )
    listen_peer_urls: tuple[Url, ...] = _member_flag(
        URLS, "http://localhost:2380", "URLs to listen on for peer traffic"
    )
    listen_client_urls: tuple[Url, ...] = _member_flag(
        URLS, "http://localhost:2379", "URLs to listen on for client traffic"
    )
    listen_client_http_urls: tuple[Url, ...] = _member_flag(
        URLS,
        "",
        "URLs to listen on for client HTTP requests; --listen-client-urls then serve only gRPC",
    )
    max_snapshots: str = _member_flag(UINT, "5", "rusd keeps no snapshot files", IGNORED)
    max_wals: str = _member_flag(
        UINT, "5", "WAL files are deleted once no member needs them", IGNORED
    )
    memory_limit: int = _member_flag(
        BYTES,
        "0",
        "bytes of memory that this member plans for, on a shared host; 0 means the machine's "
        "memory or the cgroup's limit",
    )
    memory_mlock: str = _member_flag(BOOL, "false", "the database is not memory-mapped", IGNORED)
    quota_backend_bytes: int = _member_flag(
        BYTES,
        "0",
        "database size above which writes are rejected (NOSPACE alarm); 0 means 2 GiB, -1 no limit",
    )
    backend_bbolt_freelist_type: str = _member_flag(
        TEXT, "map", "the database is RocksDB, not bbolt", IGNORED
    )
    backend_batch_interval: str = _member_flag(
        TEXT, "", "requests that arrive together are batched automatically", IGNORED
    )
    backend_batch_limit: str = _member_flag(
        INT, "0", "requests that arrive together are batched automatically", IGNORED
    )
    reclaim_space: bool = _member_flag(
        BOOL,
        "true",
        "compact and defragment automatically near the quota, and clear the NOSPACE alarm once "
        "there is space; false leaves this to the operator, as in etcd",
    )
    max_txn_ops: int = _member_flag(UINT, "128", "maximum number of operations in a transaction")
    max_request_bytes: int = _member_flag(
        CLAMPED_BYTES, "1572864", "maximum size of a client request, in bytes"
    )
    max_concurrent_streams: int = _member_flag(
        UINT32,
        "4294967295",
        "maximum number of open streams per client connection; 0 means no limit",
    )
    grpc_keepalive_min_time: float = _member_flag(
        SECONDS,
        "5s",
        "minimum interval between a client's keepalive pings; as in etcd, not enforced on a TLS "
        "port that also serves HTTP",
    )
    grpc_keepalive_interval: float = _member_flag(
        SECONDS, "2h", "idle time after which the server pings a client; 0 disables pings"
    )
    grpc_keepalive_timeout: float = _member_flag(
        SECONDS, "20s", "how long to wait for the response to a ping before closing the connection"
    )
    socket_reuse_port: str = _member_flag(
        BOOL, "false", "SO_REUSEPORT is never set: no two processes share a port", IGNORED
    )
    socket_reuse_address: str = _member_flag(BOOL, "false", "SO_REUSEADDR is always set", IGNORED)
    enable_grpc_gateway: bool = _member_flag(BOOL, "true", "serve the JSON gateway under /v3/")
    extensions: tuple[str, ...] = _member_flag(
        LIST,
        "all",
        "optional features to load: all, none, or a list such as archive,insight,console",
    )
    upgrade_finalize: float = _member_flag(
        SECONDS,
        "1h",
        "delay between the upgrade of the last member and automatic finalization, after which "
        "rollback is impossible; 0 disables automatic finalization",
    )
    raft_read_timeout: float = _member_flag(
        SECONDS, "5s", "close a peer connection that has sent nothing for this long"
    )
    raft_write_timeout: float = _member_flag(
        SECONDS, "5s", "close a peer connection that has accepted no data for this long"
    )
    feature_gates: frozenset[str] = _member_flag(
        FEATURE_GATES,
        "",
        "etcd's feature gates: InitialCorruptCheck and CompactHashCheck compare the members' "
        "data; SetMemberLocalAddr dials peers from the first IP address in "
        "--initial-advertise-peer-urls",
    )

    initial_advertise_peer_urls: tuple[Url, ...] = _cluster_flag(
        URLS, "http://localhost:2380", "peer URLs of this member to advertise to the cluster"
    )
    initial_cluster: tuple[InitialMember, ...] = _cluster_flag(
        INITIAL_CLUSTER,
        "${name}=${initial-advertise-peer-urls}",
        "names and peer URLs of all members of the cluster to bootstrap or join",
    )
    initial_cluster_state: str = _cluster_flag(
        choice("new", "existing"),
        "new",
        "whether to bootstrap a new cluster or to join an existing one",
    )
    initial_cluster_token: str = _cluster_flag(
        TEXT,
        "etcd-cluster",
        "unique token of a new cluster; members with different tokens never form one cluster",
    )
    initial_cluster_bootstrap: str = _cluster_flag(
        choice("all", "quorum"),
        "all",
        "how many initial members must report an empty data directory, or the same restored "
        "snapshot, before a new cluster starts; quorum is etcd's behavior, and can start an "
        "empty cluster while the only member with data is down",
    )
    join: tuple[Url, ...] = _cluster_flag(
        URLS,
        "",
        "URLs of running members whose cluster to join, instead of --initial-cluster; this "
        "member is added and promoted automatically, and its name and URLs have defaults",
    )
    read_replica: bool = _cluster_flag(
        BOOL,
        "false",
        "with --join, become a read replica: a learner that is never promoted and serves the "
        "whole client API",
    )
    join_credentials_file: str = _cluster_flag(
        TEXT,
        "",
        "file with user:password of a root user, for --join to a cluster with authentication; "
        "defaults to ETCDCTL_USER and ETCDCTL_PASSWORD, or to the root password",
    )
    auto_rejoin: bool = _cluster_flag(
        BOOL,
        "true",
        "let any member that has lost its data rejoin with a new member ID at the same URLs; "
        "false requires an operator to replace it, as in etcd",
    )
    advertise_client_urls: tuple[Url, ...] = _cluster_flag(
        URLS, "http://localhost:2379", "client URLs of this member to advertise to clients"
    )
    discovery: str = _cluster_flag(
        TEXT, "", "there is no v2 discovery: use --discovery-token or --discovery-srv", IGNORED
    )
    discovery_srv: str = _cluster_flag(
        TEXT, "", "DNS domain whose SRV records list all members, instead of --initial-cluster"
    )
    discovery_srv_name: str = _cluster_flag(
        TEXT, "", "suffix of the service name in the SRV records"
    )
    discovery_token: str = _cluster_flag(
        TEXT, "", "token of the cluster at a discovery service, instead of --initial-cluster"
    )
    discovery_endpoints: tuple[str, ...] = _cluster_flag(
        LIST, "", "endpoints of the discovery service, which is any etcd or rusd cluster"
    )
    discovery_dial_timeout: float = _cluster_flag(
        SECONDS, "2s", "timeout for connecting to the discovery service"
    )
    discovery_request_timeout: float = _cluster_flag(
        SECONDS, "5s", "timeout for each request to the discovery service"
    )
    discovery_keepalive_time: float = _cluster_flag(
        SECONDS, "2s", "idle time after which the discovery service is probed"
    )
    discovery_keepalive_timeout: float = _cluster_flag(
        SECONDS, "6s", "timeout for a keepalive probe of the discovery service"
    )
    discovery_insecure_transport: bool = _cluster_flag(
        BOOL,
        "true",
        "connect to the discovery service without TLS, unless its endpoint is an https URL",
    )
    discovery_insecure_skip_tls_verify: bool = _cluster_flag(
        BOOL, "false", "do not verify the discovery service's certificate; for tests only"
    )
    discovery_cert: str = _cluster_flag(TEXT, "", "client certificate for the discovery service")
    discovery_key: str = _cluster_flag(TEXT, "", "private key of --discovery-cert")
    discovery_cacert: str = _cluster_flag(
        TEXT, "", "CA bundle that verifies the discovery service's certificate"
    )
    discovery_user: str = _cluster_flag(TEXT, "", "username[:password] for the discovery service")
    discovery_password: str = _cluster_flag(
        TEXT, "", "password for the discovery service, if --discovery-user has none"
    )
    discovery_fallback: str = _cluster_flag(
        choice("exit"),
        "exit",
        "a member always exits if discovery fails: there is no v2 proxy",
        IGNORED,
    )
    strict_reconfig_check: bool = _cluster_flag(
        BOOL, "true", "reject membership changes that would cause quorum loss"
    )
    pre_vote: bool = _cluster_flag(
        BOOL, "true", "use Raft's pre-vote phase: start an election only if it can be won"
    )
    auto_compaction_retention: str = _cluster_flag(
        TEXT,
        "0",
        "history that automatic compaction keeps: hours or a duration, or a number of "
        "revisions; 0 disables it",
    )
    auto_compaction_mode: str = _cluster_flag(
        TEXT, "periodic", "unit of --auto-compaction-retention: periodic (time) or revision"
    )
    v2_deprecation: str = _cluster_flag(
        choice("write-only", "write-only-drop-data", "gone"),
        "write-only",
        "there is no v2 store",
        IGNORED,
    )

    pki_dir: str = _security_flag(
        TEXT,
        "",
        "directory from `rusd init` or `rusd join` with the cluster's CAs; the member renews its "
        "certificates there, enables authentication, and records the cluster's members",
    )
    cert_file: str = _security_flag(TEXT, "", "server certificate for client connections")
    key_file: str = _security_flag(TEXT, "", "private key of --cert-file")
    client_cert_auth: bool = _security_flag(
        BOOL, "false", "require a valid certificate from every client"
    )
    client_cert_file: str = _security_flag(
        TEXT, "", "validated but unused: a member does not connect to itself", IGNORED
    )
    client_key_file: str = _security_flag(TEXT, "", "private key of --client-cert-file", IGNORED)
    client_crl_file: str = _security_flag(
        TEXT, "", "certificate revocation list (CRL) for client certificates"
    )
    client_cert_allowed_cn: tuple[str, ...] = _security_flag(
        LIST, "", "accept only client certificates with one of these common names"
    )
    client_cert_allowed_hostname: tuple[str, ...] = _security_flag(
        LIST, "", "accept only client certificates that are valid for one of these host names"
    )
    trusted_ca_file: str = _security_flag(
        TEXT, "", "CA bundle that verifies client certificates; implies --client-cert-auth"
    )
    auto_tls: bool = _security_flag(
        BOOL, "false", "generate a self-signed certificate for client connections"
    )
    peer_cert_file: str = _security_flag(TEXT, "", "certificate for peer connections")
    peer_key_file: str = _security_flag(TEXT, "", "private key of --peer-cert-file")
    peer_client_cert_auth: bool = _security_flag(
        BOOL, "false", "require a valid certificate from every peer"
    )
    peer_client_cert_file: str = _security_flag(
        TEXT, "", "certificate for outgoing peer connections; defaults to --peer-cert-file"
    )
    peer_client_key_file: str = _security_flag(TEXT, "", "private key of --peer-client-cert-file")
    peer_trusted_ca_file: str = _security_flag(
        TEXT, "", "CA bundle that verifies peer certificates; implies --peer-client-cert-auth"
    )
    peer_cert_allowed_cn: tuple[str, ...] = _security_flag(
        LIST, "", "accept only peer certificates with one of these common names"
    )
    peer_cert_allowed_hostname: tuple[str, ...] = _security_flag(
        LIST, "", "accept only peer certificates that are valid for one of these host names"
    )
    peer_auto_tls: bool = _security_flag(
        BOOL, "false", "generate a self-signed certificate for peer connections"
    )
    self_signed_cert_validity: int = _security_flag(
        UINT, "1", "validity, in years, of certificates generated by --auto-tls and --peer-auto-tls"
    )
    peer_crl_file: str = _security_flag(
        TEXT, "", "certificate revocation list (CRL) for peer certificates"
    )
    cipher_suites: tuple[str, ...] = _security_flag(LIST, "", "allowed TLS 1.2 cipher suites")
    cors: tuple[str, ...] = _security_flag(
        ORIGINS, "", "origins allowed to make cross-origin (CORS) requests; * allows all"
    )
    host_whitelist: tuple[str, ...] = _security_flag(
        LIST, "*", "Host header values accepted in HTTP requests without TLS"
    )
    tls_min_version: str = _security_flag(TEXT, "TLS1.2", "minimum TLS version: TLS1.2 or TLS1.3")
    tls_max_version: str = _security_flag(
        TEXT, "", "maximum TLS version: TLS1.2 or TLS1.3; empty means the newest"
    )
    peer_skip_client_san_verification: bool = _security_flag(
        BOOL, "false", "do not check that a peer's address matches the SANs of its certificate"
    )

    auth_token: str = _auth_flag(
        TEXT, "simple", "type of authentication tokens: simple, or jwt,sign-method=..."
    )
    root_password_file: str = _auth_flag(
        TEXT,
        "",
        "file with a password for the user root, with which authentication is enabled before "
        "clients are served; ETCD_ROOT_PASSWORD can hold the password instead",
    )
    bcrypt_cost: int = _auth_flag(
        UINT, "10", "bcrypt cost for password hashes; each increment doubles the CPU time"
    )
    auth_token_ttl: int = _auth_flag(
        UINT, "300", "idle time, in seconds, after which a simple token expires"
    )

    standby_of: tuple[Url, ...] = _standby_flag(
        URLS,
        "",
        "client URLs of an etcd or rusd cluster that this new cluster copies and follows, with "
        "identical revisions; ignored once the cluster has been promoted",
    )
    standby_forward_writes: bool = _standby_flag(
        BOOL, "false", "forward writes and lease calls to the source, instead of rejecting them"
    )
    standby_cacert: str = _standby_flag(TEXT, "", "CA that verifies the source")
    standby_cert: str = _standby_flag(TEXT, "", "client certificate for the source")
    standby_key: str = _standby_flag(TEXT, "", "private key of --standby-cert")
    standby_user: str = _standby_flag(TEXT, "", "user on the source, who needs the root role")
    standby_password_file: str = _standby_flag(TEXT, "", "file with the password of --standby-user")
    standby_verify_interval: float = _standby_flag(
        SECONDS,
        "1m",
        "minimum interval between comparisons of the standby's data with the source's",
    )
    archive_url: str = _archive_flag(
        TEXT,
        "",
        "destination of continuous backups, for point-in-time recovery: file:///..., s3://..., "
        "gs://... or az://...; members without it inherit the cluster's archive flags; `none` "
        "on all members disables archiving",
    )
    archive_key_file: str = _archive_flag(
        TEXT,
        "",
        "key from `rusd archive keygen` that encrypts and authenticates the archive; not inherited",
    )
    archive_keep: float = _archive_flag(
        DAYS, "30d", "retention of the archive, which is its recovery window; 0 keeps everything"
    )
    archive_base_interval: float = _archive_flag(DAYS, "1d", "interval between base backups")
    archive_verify: bool = _archive_flag(
        BOOL, "false", "test-restore the archive (`rusd archive verify`) before each base backup"
    )
    archive_spool: int = _archive_flag(
        BYTES, "1073741824", "bytes of changes to keep while the object store is unavailable"
    )

    enable_pprof: str = _monitoring_flag(
        BOOL, "false", "use py-spy to profile a running member", IGNORED
    )
    metrics: str = _monitoring_flag(
        TEXT,
        "basic",
        "level of detail of the metrics: basic, or extensive to add gRPC latency histograms",
    )
    listen_metrics_urls: tuple[Url, ...] = _monitoring_flag(
        URLS, "", "additional URLs that serve /metrics and /health"
    )

    logger: str = _logging_flag(TEXT, "zap", "only zap, etcd's logger name, is accepted")
    log_outputs: tuple[str, ...] = _logging_flag(
        LIST,
        "default",
        "log destinations: stderr (the default), stdout, systemd/journal, or file paths",
    )
    log_level: str = _logging_flag(LOG_LEVEL, "info", "minimum severity to log")
    log_format: str = _logging_flag(choice("json", "console"), "json", "format of log lines")
    enable_log_rotation: bool = _logging_flag(
        BOOL, "false", "rotate the log file when it reaches its maximum size"
    )
    log_rotation_config_json: RotationConfig = _logging_flag(
        LOG_ROTATION,
        '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}',
        "log rotation: maximum file size (MiB), and retention of old files (days, count)",
    )
    audit_log: str = _logging_flag(
        TEXT, "", "file (or stdout) that records writes, administrative calls, logins and denials"
    )
    audit_log_prefixes: tuple[str, ...] = _logging_flag(
        LIST, "", "audit only the key writes that touch one of these prefixes"
    )
    warning_unary_request_duration: float = _logging_flag(
        SECONDS, "300ms", "log a warning for requests that take longer than this"
    )
    warning_apply_duration: float = _logging_flag(
        SECONDS, "100ms", "log a warning for entries that take longer than this to apply"
    )

    enable_distributed_tracing: bool = _tracing_flag(
        BOOL,
        "false",
        "export an OpenTelemetry trace of each sampled request; requires rusd[tracing]",
    )
    distributed_tracing_address: str = _tracing_flag(
        TEXT, "localhost:4317", "address of the collector (OTLP over gRPC, without TLS)"
    )
    distributed_tracing_service_name: str = _tracing_flag(
        TEXT, "etcd", "service.name in traces, the same for all members"
    )
    distributed_tracing_instance_id: str = _tracing_flag(
        TEXT, "", "service.instance.id in traces, different for each member"
    )
    distributed_tracing_sampling_rate: int = _tracing_flag(
        INT, "0", "requests to trace per million, unless the caller has made a sampling decision"
    )

    corrupt_check_time: float = _tuning_flag(
        SECONDS,
        "0s",
        "interval between corruption checks, which compare all members' data; 0 disables them",
    )
    compact_hash_check_time: float = _tuning_flag(
        SECONDS, "1m", "interval between the checks of the feature gate CompactHashCheck"
    )
    scrub_interval: float = _tuning_flag(
        SECONDS,
        "24h",
        "maximum interval between checks of the checksums and members' hashes; 0 disables them",
    )
    watch_progress_notify_interval: float = _tuning_flag(
        SECONDS, "10m", "interval between progress notifications to idle watchers"
    )
    bootstrap_defrag_threshold_megabytes: str = _tuning_flag(
        UINT, "0", "RocksDB reclaims space automatically", IGNORED
    )
    max_learners: int = _tuning_flag(
        CLAMPED_COUNT, "1", "maximum number of learners in the cluster, without read replicas"
    )
    compaction_batch_limit: int = _tuning_flag(
        CLAMPED_COUNT, "1000", "maximum number of revisions removed in each compaction batch"
    )
    compaction_sleep_interval: float = _tuning_flag(
        SECONDS, "10ms", "pause between compaction batches"
    )
    downgrade_check_time: str = _tuning_flag(
        SECONDS, "5s", "rusd has no downgrade to monitor", IGNORED
    )
    snapshot_catchup_entries: str = _tuning_flag(
        UINT, "5000", "the Raft log keeps the entries that slow followers may need", IGNORED
    )

    force_new_cluster: bool = _unsafe_flag(
        BOOL,
        "false",
        "start a one-member cluster from this member's data, removing all other members",
    )
    bump_revision: int | None = _unsafe_flag(
        REVISION_BUMP,
        "true",
        "with --force-new-cluster, the amount to add to the revision, past those of any lost "
        "writes; true takes it from the clock, and 0 keeps the revisions and the history",
    )
    unsafe_no_fsync: bool = _unsafe_flag(
        BOOL, "false", "disable fsync; a power failure then loses acknowledged writes"
    )

    auto_compaction_period: float = 0.0
    """Seconds of history to keep; 0.0 when automatic compaction is off or by revision."""
    auto_compaction_revisions: int = 0
    """Revisions of history to keep; 0 when automatic compaction is off or periodic."""
    has_retention_flag: bool = False
    """Whether --auto-compaction-retention is given, which tells a chosen 0 from the default."""
    is_peer_url_detected: bool = False
    """Whether the advertised peer URL is the default route's address, which may change."""
    root_password: str = ""
    """The password from --root-password-file or ETCD_ROOT_PASSWORD; "" if there is none."""
    config_file: str = ""
    """The path of the configuration file that the settings came from; "" if there is none."""
    ignored: tuple[str, ...] = ()
    """The names of flags that rusd accepts but ignores, and that the user has set to a non-default
    value.
    """
    notices: tuple[str, ...] = ()
    """Warnings to log at startup, such as unknown environment variables."""

    @property
    def enables_auth(self) -> bool:
        """Whether the member enables authentication before it serves clients."""
        return bool(self.root_password or self.pki_dir)

    @property
    def uses_discovery(self) -> bool:
        """Whether a new member finds its peers through DNS or a discovery service."""
        return bool(self.discovery_srv or self.discovery_token)

    @property
    def has_explicit_peer_urls(self) -> bool:
        """Whether --initial-advertise-peer-urls says where this member must be registered."""
        is_default = self.initial_advertise_peer_urls == DEFAULTS.initial_advertise_peer_urls
        return not is_default and not self.is_peer_url_detected

    @property
    def client_facing_urls(self) -> tuple[Url, ...]:
        """All listen URLs for clients and monitoring, which excludes the peer URLs."""
        return (*self.listen_client_urls, *self.listen_client_http_urls, *self.listen_metrics_urls)

    @property
    def peer_source_address(self) -> str:
        """The local IP address for outgoing peer connections, or "" to let the system choose."""
        if SET_MEMBER_LOCAL_ADDR in self.feature_gates:
            for url in self.initial_advertise_peer_urls:
                with suppress(ValueError):
                    address = ipaddress.ip_address(url.host)
                    if not address.is_loopback and not address.is_unspecified:
                        return url.host
        return ""

    @property
    def uses_tls(self) -> bool:
        """Whether any security flag is set, or any listen or peer URL uses TLS."""
        urls = [*self.client_facing_urls, *self.listen_peer_urls]
        urls += [url for member in self.initial_cluster for url in member.peer_urls]
        return any(url.is_secure for url in urls) or any(
            flag.group == SECURITY_GROUP for flag in self.non_default_flags()
        )

    def values_to_log(self) -> dict[str, object]:
        """Returns the flag values to log at startup, without credentials. With JSON logging it
        returns every flag, and otherwise only those with non-default values.
        """
        flags = FLAGS.values() if self.log_format == "json" else self.non_default_flags()
        return {
            flag.name: _redact(flag.value_type.format_for_log(getattr(self, flag.field)))
            for flag in flags
            if flag.name not in SECRET_FLAGS
        }

    def non_default_flags(self) -> Iterator[ServerFlag]:
        """Yields the flags whose values differ from their defaults."""
        for flag in FLAGS.values():
            if getattr(self, flag.field) != getattr(DEFAULTS, flag.field):
                yield flag


def _redact(value: object) -> object:
    if isinstance(value, tuple):
        return tuple(map(_redact, value))
    return redact_argument(value) if isinstance(value, str) else value


SECRET_FLAGS: Final = ("discovery-user", "discovery-password", "standby-user")
"""The flags whose values may be passwords, and so are never logged or repeated in an error."""
SAFETY_FLAGS: Final = (
    *("trusted-ca-file", "client-cert-auth", "client-crl-file"),
    *("client-cert-allowed-cn", "client-cert-allowed-hostname"),
    *("peer-trusted-ca-file", "peer-client-cert-auth", "peer-crl-file"),
    *("peer-cert-allowed-cn", "peer-cert-allowed-hostname"),
    *("cipher-suites", "tls-min-version", "host-whitelist"),
    *("archive-url", "archive-key-file", "audit-log", "standby-of", "force-new-cluster"),
    "pki-dir",
)
"""The flags that are never ignored, because the member would then serve with less protection than
its operator expects. Without the last two, a standby would be a second primary, and an old copy of
the data would reuse revisions.
"""

DEFAULTS: Final = Config()

FLAGS: Final = {
    name: ServerFlag(name, field, *declared)
    for field, declared in zip(Config._fields, _declarations, strict=False)
    for name in (field.replace("_", "-"),)
}
"""Every flag by name, in the order of `--help`."""
