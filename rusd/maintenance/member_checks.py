"""The `rusd doctor` checks that a member runs on its own disk, data and flags.

Each function is a `FindingSource` once `MemberChecks` or `CertificateChecks` has bound its
arguments.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from math import inf
from pathlib import Path
from typing import Final

from rusd.auth.store import AuthStore
from rusd.config import Config, ConfigError
from rusd.config.file import read_entries
from rusd.config.url import is_loopback_host
from rusd.maintenance.cluster_settings import ClusterSettings
from rusd.maintenance.diagnostics import (
    DiskReadingSource,
    DoctorCheck,
    Finding,
    FindingSource,
    IncompleteCheckError,
    Severity,
    display_name,
)
from rusd.maintenance.job import Job, MemberJob, Parts
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.maintenance.space_quota import NEAR_QUOTA_FRACTION, SpaceQuotaMonitor
from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.divergence import divergence_advice as divergence_remedy
from rusd.node.divergence import divergence_reason
from rusd.node.leadership.links import LinkMonitor
from rusd.node.role import ClusterRole
from rusd.peers.keys import KeyRing
from rusd.peers.transport import PeerTransport
from rusd.raft.raw_node import RawNode
from rusd.runtime.files import list_directory
from rusd.runtime.metric_family import MetricFamily, gauge
from rusd.runtime.shell import quote_word
from rusd.statemachine.membership import Membership
from rusd.tls.errors import CA_RENEWAL_ADVICE
from rusd.tls.listeners import TlsEndpoints

_MAX_UNCOMPACTED_AGE_S: Final = 24 * 3600


class MemberChecks(MemberJob):
    """Lists the checks that belong to no other job."""

    def __init__(
        self,
        parts: Parts,
        settings: ClusterSettings,
        quota: SpaceQuotaMonitor,
        times: RevisionTimeIndex,
    ) -> None:
        super().__init__(parts)
        self._settings = settings
        self._quota = quota
        self._times = times

    def finding_sources(self) -> list[FindingSource]:
        config = self._config
        membership = self._membership
        now = self._environment.time
        settings = self._settings
        return [
            partial(check_history, self._replica.raw, membership),
            DiskReadingSource(DoctorCheck.QUARANTINE, partial(check_quarantine, config)),
            DiskReadingSource(DoctorCheck.RESTART, partial(check_config_file, config)),
            partial(check_fsync_flag, config),
            partial(check_space_quota, self._quota, self._role),
            lambda: check_compaction(settings.config, self._keyspace, self._times, self._role, now),
            partial(check_bootstrap_flags, config, membership),
            partial(check_peer_urls, config, self._peers, membership),
            partial(check_links, config, self._links, self._peers, membership),
            partial(check_peer_auth, config, self._auth, self._keys),
        ]


class CertificateChecks(Job):
    """Reports the expiry of the member's certificates, and TLS files that it cannot use."""

    def __init__(self, config: Config, tls: TlsEndpoints) -> None:
        super().__init__()
        self._tls = tls
        self._lifetime_s = inf
        """The lifetime of the certificates that the member renews, which `rusd init` has fixed."""
        if tls.expiry is not None and tls.expiry.self_renewed:
            # Imported here because a member without TLS does not need the certificate libraries.
            from rusd.pki.directory import PkiDirectory
            from rusd.pki.state import PkiError

            # The PKI's own finding reports an unusable file. The warnings then come early.
            with suppress(OSError, PkiError):
                self._lifetime_s = PkiDirectory(Path(config.pki_dir)).load().member_lifetime_s

    def finding_sources(self) -> list[FindingSource]:
        tls = self._tls
        if tls.expiry is None:
            return []
        return [
            partial(check_certificates, tls.expiry.expiring),
            partial(check_own_renewals, partial(tls.expiry.overdue, self._lifetime_s)),
            partial(check_ca_renewals, tls.ca_problems),
            partial(check_tls_reloads, tls.reload_errors),
        ]

    def metrics(self) -> list[MetricFamily]:
        expiry = self._tls.expiry
        return [
            gauge(
                "rusd_certificate_expiry_timestamp_seconds",
                "Unix time at which each of this member's certificates expires, by file.",
                lambda: {} if expiry is None else expiry.all_expiry_times(),
                ("file",),
            ),
            gauge(
                "rusd_certificate_warning_seconds",
                "How long before its expiry a certificate needs attention, by file.",
                lambda: {} if expiry is None else expiry.warning_periods(self._lifetime_s),
                ("file",),
            ),
        ]


def check_history(raw: RawNode, membership: Membership) -> Iterator[Finding]:
    """Yields a `rusd doctor` finding for each member known to have stopped because its Raft log
    diverges from the cluster's: this member or, on the leader, its followers.
    """
    for member_id, divergence in raw.divergences_by_member.items():
        member = membership.members.get(member_id)
        yield Finding(
            DoctorCheck.HISTORY,
            Severity.CRITICAL,
            f"stopped serving because of a history conflict: {divergence_reason(divergence)}",
            divergence_remedy(divergence),
            f"{member_id:x}" if member is None else display_name(member),
        )


def _directories(config: Config) -> list[Path]:
    return sorted({Path(each).absolute() for each in (config.data_dir, config.wal_dir) if each})


def check_quarantine(config: Config) -> Iterator[Finding]:
    """Yields a `rusd doctor` warning for each quarantine directory, which holds a member's earlier
    data that was replaced, in the data directory and in `--wal-dir`.
    """
    try:
        paths = [
            path for each in _directories(config) for path in list_directory(each, "quarantine-*")
        ]
    except OSError as error:
        raise IncompleteCheckError(DoctorCheck.QUARANTINE, str(error)) from None
    for path in sorted(paths):
        yield Finding(
            DoctorCheck.QUARANTINE,
            Severity.WARNING,
            f"quarantined data is in {path}",
            "It may hold writes that the cluster lacks. Find the cause in the member's log, then "
            "move the directory elsewhere, or delete it if you are sure that it is not needed",
        )


def check_config_file(config: Config) -> Iterator[Finding]:
    """Reports the keys that have no effect in the configuration file, as it is on disk now."""
    if not (path := config.config_file):
        return
    try:
        notices = _ignored_keys(path, Path(path).read_bytes())
    except (ConfigError, OSError):
        return  # `LockoutChecks` reports such a file, with which the member would not start
    for notice in notices:
        remedy = (
            "Correct the key and restart the member, or remove it. `rusd --help-all` lists them"
        )
        yield Finding(DoctorCheck.RESTART, Severity.WARNING, notice, remedy)


@lru_cache(maxsize=1)
def _ignored_keys(path: str, _content: bytes) -> list[str]:
    """Returns the warnings of a configuration file, which is parsed only if it has changed."""
    return read_entries(path)[1]


def check_fsync_flag(config: Config) -> Iterator[Finding]:
    """Reports disabled WAL fsync."""
    if config.unsafe_no_fsync:
        yield Finding(
            DoctorCheck.FSYNC,
            Severity.WARNING,
            "WAL fsync is disabled, so a power failure loses acknowledged writes",
            "Remove --unsafe-no-fsync",
        )


def check_space_quota(quota: SpaceQuotaMonitor, role: ClusterRole) -> Iterator[Finding]:
    """Reports a database that is near or over its quota."""
    size = quota.db_size()
    if size <= NEAR_QUOTA_FRACTION * quota.quota_bytes:
        return
    usage = f"the database uses {size / quota.quota_bytes:.0%} of its quota"
    where = " on the source" if role.is_standby else ""
    remedy = f"Delete keys and compact{where}, or raise quota-backend-bytes with `rusd config set`"
    if excess := quota.excess_bytes():
        message = f"{usage}; {excess / (1 << 20):.1f} MiB must be freed before writes resume"
        yield Finding(DoctorCheck.QUOTA, Severity.CRITICAL, message, remedy)
    else:
        yield Finding(DoctorCheck.QUOTA, Severity.WARNING, f"{usage}; writes stop at 100%", remedy)


def check_compaction(
    config: Config,
    keyspace: Keyspace,
    times: RevisionTimeIndex,
    role: ClusterRole,
    now: Callable[[], float],
) -> Iterator[Finding]:
    """Yields a `rusd doctor` warning if auto-compaction is off and no client (such as
    kube-apiserver) has compacted the revisions older than a day, or ever.

    `now` returns Unix time in seconds.
    """
    if config.auto_compaction_period or config.auto_compaction_revisions:
        return
    if not role.is_writable:
        # A cluster that is not writable needs no compaction of its own: a standby copies its
        # source's compactions, and a fenced cluster does not grow.
        return
    if keyspace.revision == 1:
        reason = "auto-compaction is off, and no client that could compact has written yet"
        raise IncompleteCheckError(DoctorCheck.COMPACTION, reason)
    if keyspace.compacted_revision <= 0:
        evidence = "no client has ever compacted"
    else:
        if not times.was_applied_by(
            keyspace.compacted_revision + 1, int(now()) - _MAX_UNCOMPACTED_AGE_S
        ):
            return
        evidence = "no client has compacted the revisions that are older than a day"
    yield Finding(
        DoctorCheck.COMPACTION,
        Severity.WARNING,
        f"auto-compaction is off and {evidence}, so the database grows until it reaches its quota",
        "Run `rusd config set auto-compaction-retention 1h` to keep one hour of history, unless "
        "kube-apiserver uses this cluster: that starts to compact within ten minutes",
    )


def check_bootstrap_flags(config: Config, membership: Membership) -> Iterator[Finding]:
    """Reports flags with which the member would not find its cluster after a disk loss, or would
    return in another role.
    """
    if membership.is_read_replica and not config.read_replica:
        yield Finding(
            DoctorCheck.BOOTSTRAP_FLAGS,
            Severity.WARNING,
            "it is a read replica, but its flags do not say so: if it were removed and joined "
            "again, it could become a voter",
            "Add --read-replica and --join to its flags",
        )
    others = [each for each in membership.members.values() if membership.local_id != each.ID]
    # With discovery, --initial-cluster is empty, so there are no peer URLs to check.
    if not others or config.join or config.pki_dir or not config.initial_cluster:
        return
    current = sorted(url for each in others for url in each.peerURLs)
    named = {
        url.text
        for each in config.initial_cluster
        if each.name != config.name
        for url in each.peer_urls
    }
    if not named.isdisjoint(current):
        return
    if not named and config.initial_cluster_state == "new":
        message = "its flags name only itself: after a disk loss it could bootstrap a new cluster"
    else:
        message = (
            "--initial-cluster has no peer URL of another current member: after a disk loss it "
            "would not find this cluster"
        )
    urls = quote_word(",".join(current))
    remedy = f"Add --join={urls} to its flags, or list all members in --initial-cluster"
    yield Finding(DoctorCheck.BOOTSTRAP_FLAGS, Severity.WARNING, message, remedy)


def check_peer_urls(
    config: Config, peers: PeerTransport, membership: Membership
) -> Iterator[Finding]:
    """Reports registered peer URLs that are unreachable or differ from the flags."""
    own = membership.members.get(membership.local_id)
    if own is None:
        return
    registered = ", ".join(own.peerURLs)
    flags = sorted(url.text for url in config.initial_advertise_peer_urls)
    if config.has_explicit_peer_urls and flags != sorted(own.peerURLs):
        remedy = (
            "Correct --initial-advertise-peer-urls or, while the cluster has a quorum, run "
            "`rusd ctl member update`"
        )
        if config.pki_dir:
            address = quote_word(config.initial_advertise_peer_urls[0].host)
            remedy = f"Run `rusd move --address {address}` on that machine"
        yield Finding(
            DoctorCheck.PEER_URLS,
            Severity.WARNING,
            f"its flags advertise the peer URL {', '.join(flags)}, but it is registered with "
            f"{registered}: it cannot rejoin after a disk loss",
            remedy,
        )
    if peers.is_undialable and (failure := peers.tls_failure()):
        yield Finding(
            DoctorCheck.CERTIFICATES,
            Severity.WARNING,
            f"other members cannot connect to it at {registered}: {failure}",
            "Correct the peer certificates or the peer CA files; they are reloaded without a "
            "restart",
        )
    elif peers.is_undialable:
        yield Finding(
            DoctorCheck.PEER_URLS,
            Severity.WARNING,
            f"other members cannot connect to it at {registered}; two members with this problem "
            "cannot communicate",
            "Open the port or, while the cluster has a quorum, correct the URL with "
            "`rusd ctl member update`",
        )


def check_links(
    config: Config, links: LinkMonitor, peers: PeerTransport, membership: Membership
) -> Iterator[Finding]:
    """Reports links to connected members that are stalled, or slower than a heartbeat interval."""
    round_trips_s = links.round_trips_s
    disconnected = []
    for id_, member in membership.members.items():
        if peers.active_since(id_) is None:
            # A link without a connection cannot be measured, so the check is reported as
            # incomplete. That applies only to the links that are monitored: those between voters,
            # and from a learner to the leader.
            if id_ in round_trips_s or links.is_stalled(id_):
                disconnected.append(display_name(member))
        elif links.is_stalled(id_):
            yield Finding(
                DoctorCheck.LINKS,
                Severity.CRITICAL,
                f"its link to {display_name(member)} is stalled: it is connected, but log entries "
                f"do not arrive within {links.stall_timeout_s:g} s",
                "Check the path's MTU, packet loss and bandwidth",
            )
        elif round_trips_s.get(id_, 0.0) > config.heartbeat_interval + links.local_delay_s:
            yield Finding(
                DoctorCheck.LINKS,
                Severity.WARNING,
                f"its link to {display_name(member)} is slow: a round trip takes "
                f"{round_trips_s[id_] * 1000:.0f} ms",
                "Check the network and that member's load. If the distance explains it, raise "
                "--heartbeat-interval to the round-trip time, and --election-timeout in proportion",
            )
    if disconnected:
        raise IncompleteCheckError(DoctorCheck.LINKS, f"no connection to {', '.join(disconnected)}")


def check_peer_auth(config: Config, auth: AuthStore, keys: KeyRing) -> Iterator[Finding]:
    """Reports peer listeners through which client authentication can be bypassed."""
    # If clients need not authenticate, there is nothing to bypass. As in etcd, a trusted CA file
    # alone turns on client certificate authentication.
    if not (auth.enabled or config.client_cert_auth or config.trusted_ca_file):
        return
    if keys.is_required:
        return
    verifies_peers = config.peer_client_cert_auth or bool(config.peer_trusted_ca_file)
    # With roles, a client's certificate on the peer port would give more than on the client port.
    verifies_peers &= not auth.enabled or keys.certificates_identify_members()
    exposed = [
        url.text
        for url in config.listen_peer_urls
        if not ((url.is_secure and verifies_peers) or url.is_unix or is_loopback_host(url.host))
    ]
    if exposed:
        yield Finding(
            DoctorCheck.PEER_AUTH,
            Severity.WARNING,
            f"clients must authenticate, but the peer port ({', '.join(exposed)}) is "
            "unauthenticated: anyone who can reach it can read and change all data",
            f"{'Finalize the upgrade' if auth.enabled else 'Enable authentication'}, or use https "
            "peer URLs with --peer-trusted-ca-file and --peer-cert-allowed-cn",
        )


def check_certificates(expiring: Callable[[], Iterable[tuple[str, bool]]]) -> Iterator[Finding]:
    """Yields a `rusd doctor` finding for each TLS certificate that has expired or expires soon.
    `expiring` returns a pair for each: a message, and whether it has already expired.
    """
    for message, has_expired in expiring():
        severity = Severity.CRITICAL if has_expired else Severity.WARNING
        remedy = "Renew the certificate; the file is reloaded without a restart"
        yield Finding(DoctorCheck.CERTIFICATES, severity, message, remedy)


def check_own_renewals(overdue: Callable[[], Iterable[tuple[str, bool]]]) -> Iterator[Finding]:
    """Like `check_certificates`, for the certificates that the member renews by itself."""
    remedy = "Correct what the member's log says about its certificates. It keeps trying"
    return (replace(each, remedy=remedy) for each in check_certificates(overdue))


def check_ca_renewals(problems: Callable[[], Iterable[str]]) -> Iterator[Finding]:
    """Yields a `rusd doctor` finding for each of the `problems` that a renewed CA causes."""
    for message in problems():
        yield Finding(DoctorCheck.CERTIFICATES, Severity.WARNING, message, CA_RENEWAL_ADVICE)


def check_tls_reloads(errors: Callable[[], Iterable[str]]) -> Iterator[Finding]:
    """Yields a `rusd doctor` finding for each of the `errors` of reloading a changed TLS file."""
    for error in errors():
        message = f"it still uses the previous contents of its changed TLS files: {error}"
        remedy = "Correct the file, which is then reloaded. Do not restart the member before that"
        yield Finding(DoctorCheck.CERTIFICATES, Severity.WARNING, message, remedy)
