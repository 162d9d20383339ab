"""The `rusd doctor` checks that a member runs on its own disk, data and flags.

Each function is a `FindingSource` once `MemberChecks` or `CertificateChecks` has bound its
arguments.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

from rusd.auth.store import AuthStore
from rusd.config import Config, ConfigError
from rusd.config.file import read_entries
from rusd.config.url import is_loopback_host
from rusd.diagnosis.findings import DoctorCheck, Finding, Severity, display_name
from rusd.diagnosis.problems import Problem, machine_dir
from rusd.maintenance.cluster_settings import ClusterSettings
from rusd.maintenance.diagnostics import DiskReadingSource, FindingSource, IncompleteCheckError
from rusd.maintenance.job import Job, MemberJob, Parts
from rusd.maintenance.lost_history import check_lost_history
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.maintenance.space_quota import NEAR_QUOTA_FRACTION, SpaceQuotaMonitor
from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.divergence import divergence_finding
from rusd.node.leadership.links import LinkMonitor
from rusd.node.role import ClusterRole
from rusd.peers.keys import KeyRing
from rusd.peers.transport import PeerTransport
from rusd.raft.raw_node import RawNode
from rusd.runtime.metric_family import MetricFamily, gauge
from rusd.runtime.shell import quote_word
from rusd.statemachine.membership import Membership
from rusd.storage.quarantine import quarantine_dirs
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
        machine = machine_dir(config.pki_dir)
        return [
            partial(check_history, self._replica.raw, membership, self._data_dir),
            partial(check_lost_history, self._applier.archive, self._replica, machine),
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

    def __init__(self, tls: TlsEndpoints) -> None:
        super().__init__()
        self._tls = tls

    def finding_sources(self) -> list[FindingSource]:
        tls = self._tls
        if tls.expiry is None:
            return []
        return [
            partial(check_certificates, Problem.CERTIFICATE_EXPIRES, tls.expiry.expiring),
            partial(check_certificates, Problem.RENEWAL_OVERDUE, tls.expiry.overdue),
            partial(check_tls_files, tls),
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
                lambda: {} if expiry is None else expiry.warning_periods(),
                ("file",),
            ),
        ]


def check_history(raw: RawNode, membership: Membership, data_dir: Path) -> Iterator[Finding]:
    """Yields a `rusd doctor` finding for each member known to have stopped because its Raft log
    diverges from the cluster's: this member or, on the leader, its followers.
    """
    for member_id, divergence in raw.divergences_by_member.items():
        member = membership.members.get(member_id)
        name = f"{member_id:x}" if member is None else display_name(member)
        yield divergence_finding(divergence, name, membership.local_id, data_dir)


def check_quarantine(config: Config) -> Iterator[Finding]:
    """Yields a `rusd doctor` warning for each quarantine directory, which holds a member's earlier
    data that was replaced, in the data directory and in `--wal-dir`.
    """
    directories = {Path(each).absolute() for each in (config.data_dir, config.wal_dir) if each}
    try:
        paths = [path for each in directories for path in quarantine_dirs(each)]
    except OSError as error:
        raise IncompleteCheckError(DoctorCheck.QUARANTINE, str(error)) from None
    for path in sorted(paths):
        yield Problem.QUARANTINED_DATA.found(f"quarantined data is in {path}", subject=path)


def check_config_file(config: Config) -> Iterator[Finding]:
    """Reports the keys that have no effect in the configuration file, as it is on disk now."""
    if not (path := config.config_file):
        return
    try:
        notices = _ignored_keys(path, Path(path).read_bytes())
    except (ConfigError, OSError):
        return  # `LockoutChecks` reports such a file, with which the member would not start
    for notice in notices:
        yield Problem.UNKNOWN_CONFIG_KEY.found(notice, subject=notice)


@lru_cache(maxsize=1)
def _ignored_keys(path: str, _content: bytes) -> list[str]:
    """Returns the warnings of a configuration file, which is parsed only if it has changed."""
    return read_entries(path)[1]


def check_fsync_flag(config: Config) -> Iterator[Finding]:
    """Reports disabled WAL fsync."""
    if config.unsafe_no_fsync:
        yield Problem.FSYNC_DISABLED.found(
            "WAL fsync is disabled, so a power failure loses acknowledged writes"
        )


def check_space_quota(quota: SpaceQuotaMonitor, role: ClusterRole) -> Iterator[Finding]:
    """Reports a database that is near or over its quota."""
    size = quota.db_size()
    if size <= NEAR_QUOTA_FRACTION * quota.quota_bytes:
        return
    usage = f"the database uses {size / quota.quota_bytes:.0%} of its quota"
    where = " on the source" if role.is_standby else ""
    if excess := quota.excess_bytes():
        message = f"{usage}; {excess / (1 << 20):.1f} MiB must be freed before writes resume"
        yield Problem.SPACE_QUOTA.found(message, severity=Severity.CRITICAL, where=where)
    else:
        yield Problem.SPACE_QUOTA.found(f"{usage}; writes stop at 100%", where=where)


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
    yield Problem.NO_COMPACTION.found(
        f"auto-compaction is off and {evidence}, so the database grows until it reaches its quota"
    )


def check_bootstrap_flags(config: Config, membership: Membership) -> Iterator[Finding]:
    """Reports flags with which the member would not find its cluster after a disk loss, or would
    return in another role.
    """
    if membership.is_read_replica and not config.read_replica:
        yield Problem.READ_REPLICA_FLAG_MISSING.found(
            "it is a read replica, but its flags do not say so: if it were removed and joined "
            "again, it could become a voter",
            machine=machine_dir(config.pki_dir),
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
    yield Problem.PEERS_NOT_NAMED.found(message, urls=quote_word(",".join(current)))


def check_peer_urls(
    config: Config, peers: PeerTransport, membership: Membership
) -> Iterator[Finding]:
    """Reports registered peer URLs that are unreachable or differ from the flags."""
    own = membership.members.get(membership.local_id)
    if own is None:
        return
    registered = ", ".join(own.peerURLs)
    flags = sorted(url.text for url in config.initial_advertise_peer_urls)
    id_ = f"{own.ID:x}"
    machine = machine_dir(config.pki_dir)
    if config.has_explicit_peer_urls and flags != sorted(own.peerURLs):
        message = (
            f"its flags advertise the peer URL {', '.join(flags)}, but it is registered with "
            f"{registered}: it cannot rejoin after a disk loss"
        )
        host = config.initial_advertise_peer_urls[0].host
        yield Problem.PEER_URL_DIFFERS.found(
            message, id=id_, urls=",".join(flags), address=host, machine=machine
        )
    message = f"other members cannot connect to it at {registered}"
    if peers.is_undialable and (failure := peers.tls_failure()):
        yield Problem.PEERS_REJECT_CERTIFICATE.found(f"{message}: {failure}")
    elif peers.is_undialable:
        message += "; two members with this problem cannot communicate"
        yield Problem.PEER_URL_UNREACHABLE.found(message, id=id_, address="HOST", machine=machine)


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
            yield Problem.LINK_STALLED.found(
                f"its link to {display_name(member)} is stalled: it is connected, but log entries "
                f"do not arrive within {links.stall_timeout_s:g} s",
                subject=id_,
            )
        elif round_trips_s.get(id_, 0.0) > config.heartbeat_interval + links.local_delay_s:
            yield Problem.LINK_SLOW.found(
                f"its link to {display_name(member)} is slow: a round trip takes "
                f"{round_trips_s[id_] * 1000:.0f} ms",
                subject=id_,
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
        yield Problem.PEER_PORT_OPEN.found(
            f"clients must authenticate, but the peer port ({', '.join(exposed)}) is "
            "unauthenticated: anyone who can reach it can read and change all data",
            step="Finalize the upgrade" if auth.enabled else "Enable authentication",
        )


def check_certificates(
    problem: Problem, expiring: Callable[[], Iterable[tuple[str, str, bool]]]
) -> Iterator[Finding]:
    """Reports the certificates that `expiring` returns: each file, a message, and whether it has
    already expired.
    """
    for file, message, has_expired in expiring():
        severity = Severity.CRITICAL if has_expired else Severity.WARNING
        yield problem.found(message, subject=file, severity=severity)


def check_tls_files(tls: TlsEndpoints) -> Iterator[Finding]:
    """Reports what a renewed CA has broken, and the changed files that could not be reloaded."""
    for message in tls.ca_problems():
        yield Problem.CA_RENEWED.found(message, subject=message, advice=CA_RENEWAL_ADVICE)
    for error in tls.reload_errors():
        message = f"it still uses the previous contents of its changed TLS files: {error}"
        yield Problem.TLS_FILE_UNUSABLE.found(message, subject=error)
