"""The table of the problems that the core and the extensions can find, with their remedies.

A row has the check, the severity and the remedy. A second remedy replaces the first on a machine
from `rusd init` or `rusd join`. In a remedy, each word between backticks is one argument of a
command, `{name}` is a value of the finding, and a word in capitals is for the operator to choose.
`tests/integration/cluster/test_remedy_table.py` requires that a test runs each command.
"""

# Rows are compared by identity, so two equal ones stay two problems.
# ruff: noqa: PIE796

from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any, Final

from rusd.diagnosis.findings import DoctorCheck as Check
from rusd.diagnosis.findings import Finding, Severity, format_arguments

KEEP_DATA_ADVICE: Final = (
    "Do not delete any data directory: it may hold the only copy of some writes"
)
LOST_VOTER_ADVICE: Final = (
    "If a voter that the quorum needs is permanently lost, accept the loss of any writes that only "
    "it has: restart the member with the highest revision once with `rusd --force-new-cluster`, "
    "and the others with --join and empty data directories"
)
"""How an operator ends the wait of a cluster that needs a voter which does not respond."""
_RECOVERY: Final = "docs/operations/disaster-recovery.md"
_RESOLVE: Final = (
    "`rusd conflict show --data-dir={data_dir}`, and run `rusd conflict resolve "
    f"--data-dir={{data_dir}}` on a member with the history to keep: see {_RECOVERY}"
)
_REMOVE: Final = "`rusd ctl member remove {id}`"
_RAISE_QUOTA: Final = "`rusd config set quota-backend-bytes BYTES`"
_RAISE_LIMIT: Final = (
    "Delete keys there, or raise the limit with `rusd quota set --{limit}=N {prefix}`"
)
_MOVE: Final = "`rusd move --address={address} --dir={machine}`"
_RECOVER: Final = "`rusd recover --dir={machine}`"
_PROMOTE: Final = "If this copy is the right one, run `rusd standby promote --force`"
_REVOKE: Final = "If it is unused, run `rusd cert revoke {serial}`"
_ROTATE: Final = "Run `rusd cert rotate-ca`"
_NEW_RECOVERY_KEY: Final = "Run `rusd cert recovery-key FILE`"
_START_PEERS: Final = (
    "Start the members that are down; the logs of the other members say what they need"
)
_FREE_SPACE: Final = "Free disk space or enlarge the volume"
_FASTER_DISK: Final = "Use a faster disk, or a dedicated one for --wal-dir"
_NO_RESTART: Final = "the file is reloaded without a restart"


@dataclass(frozen=True, slots=True, eq=False)
class _Warning:
    check: Check
    remedy: str
    machine_remedy: str = ""
    severity = Severity.WARNING


class _Critical(_Warning):
    severity = Severity.CRITICAL


class Problem(Enum):
    """Something that can be wrong. The name gives its ID, which scripts and alerts depend on."""

    # fmt: off
    # What only a client can see, and `rusd doctor` therefore finds itself.
    ENDPOINT_FAILED = _Critical(Check.ENDPOINTS,
        "Check the endpoint, your credentials and that member's log. If it has no leader, check "
        "that a quorum of the members runs, and run `rusd doctor --data-dir=DIR` on its machine, "
        "which needs no login")
    ENDPOINTS_DIFFER = _Critical(Check.HISTORY,
        "Check --endpoints, and repeat the command if the membership has just changed. Otherwise "
        f"the cluster has split. {KEEP_DATA_ADVICE}. Stop client writes, compare the histories "
        f"with {_RESOLVE}")
    HASHES_DIFFER = _Critical(Check.HASHES,
        f"{KEEP_DATA_ADVICE}. Save a snapshot of each member, then compare their keys")

    # The members and the quorum.
    MEMBER_DOWN = _Warning(Check.MEMBERS,
        f"Start it and check its log, or remove it with {_REMOVE}",
        f"Start it and check its log, or remove it with {_REMOVE}. If its keys are outdated, run "
        "`rusd invite`, and `rusd join TOKEN` there")
    MEMBER_UNSTARTED = _Warning(Check.MEMBERS,
        f"Start it{{how}}, or remove it with {_REMOVE}",
        f"Start it{{how}}, or remove it with {_REMOVE}. To finish an interrupted join, run `rusd "
        "invite`, and `rusd join TOKEN` there")
    MEMBER_STOPPED = _Warning(Check.MEMBERS, "Resolve the history conflict")
    MEMBER_LEADERLESS = _Warning(Check.MEMBERS, "Check its log and its connection to the leader")
    MEMBER_LAGGING = _Warning(Check.MEMBERS, "If the lag persists, check its disk and network")
    MEMBER_NOT_RETURNED = _Warning(Check.MEMBERS,
        f"Start it. If its machine is lost for good, run {_REMOVE}, so that it cannot return")
    REQUESTS_TIME_OUT = _Critical(Check.MEMBERS,
        "Check its log, its disks and its connection to the leader")
    QUORUM_LOST = _Critical(Check.QUORUM,
        "Start or reconnect the unavailable members. If they run, only {name} may be cut off. If "
        f"they are permanently lost, or were added by mistake, see {_RECOVERY}"
        "#permanent-quorum-loss",
        "Start or reconnect the unavailable members. If they run, only {name} may be cut off. If "
        f"they are permanently lost, run {_RECOVER} on the machine of {{name}}")
    NO_LEADER = _Critical(Check.QUORUM,
        "If this lasts more than a few seconds, check the members' logs")
    COMMITS_STALLED = _Critical(Check.QUORUM, "Check the voters' disks, and the links between them")
    QUORUM_AT_RISK = _Warning(Check.QUORUM, "Restart the unavailable members")
    EVEN_VOTERS = _Warning(Check.VOTERS, "Add or remove a member to get an odd number of voters")
    LINK_STALLED = _Critical(Check.LINKS, "Check the path's MTU, packet loss and bandwidth")
    LINK_SLOW = _Warning(Check.LINKS,
        "Check the network and that member's load. If the distance explains it, raise "
        "--heartbeat-interval to the round-trip time, and --election-timeout in proportion")
    PEER_URL_DIFFERS = _Warning(Check.PEER_URLS,
        "Correct --initial-advertise-peer-urls or, while the cluster has a quorum, run `rusd ctl "
        "member update {id} --peer-urls={urls}`",
        f"Run {_MOVE} on that machine")
    PEER_URL_UNREACHABLE = _Warning(Check.PEER_URLS,
        "Open the port or, while the cluster has a quorum, correct the URL with `rusd ctl member "
        "update {id} --peer-urls=URL`",
        f"Open the port, or run {_MOVE} on that machine")
    CLOCKS_DIFFER = _Warning(Check.CLOCKS, "Synchronize the clocks with NTP")
    CLOCK_DELAYS_BUMP = _Critical(Check.CLOCKS,
        "Set the clock, or restore all members again with --bump-revision=N",
        "Set the clock")
    UPGRADE_UNFINISHED = _Warning(Check.UPGRADE, "{step}")
    UPGRADE_UNFINALIZED = _Warning(Check.UPGRADE,
        "Once the cluster is healthy, run `rusd upgrade finalize`, which rules out a rollback. "
        "`rusd upgrade status` says when that happens automatically")

    # Histories and corruption.
    HISTORY_CONFLICT = _Critical(Check.HISTORY, f"Compare the histories with {_RESOLVE}")
    VOTERS_LOST_DATA = _Critical(Check.HISTORY,
        f"Compare the histories with {_RESOLVE}",
        f"Mount the missing disks, or run {_RECOVER} on this machine")
    MEMBER_UNLISTED = _Critical(Check.HISTORY,
        "Stop it, move its data directory away, and start it with --join",
        "Stop it, and run `rusd reset --dir={machine}` on its machine, which can then join again")
    PEER_BLOCKED = _Critical(Check.HISTORY,
        f"{_START_PEERS}. {LOST_VOTER_ADVICE}",
        f"{_START_PEERS}. If a quorum is permanently lost, run {_RECOVER} on a machine with data")
    DISK_MISPLACED = _Critical(Check.HISTORY,
        "Attach each disk to its own machine, and keep the peer URLs' scheme and port; if the "
        "member has moved on purpose, run `rusd ctl member update {id} --peer-urls=URL`",
        f"Attach each disk to its own machine; if this one has a new address, run {_MOVE} on it")
    LOG_LOST = _Critical(Check.HISTORY,
        "With --auto-rejoin, the member is replaced automatically. Otherwise stop it, move its "
        f"data directory away, and start it again: see {_RECOVERY}")
    LOG_DIVERGED = _Critical(Check.HISTORY,
        "Keep its data directory, which may hold the only copy of acknowledged writes. Compare the "
        f"histories with {_RESOLVE}")
    LOST_HISTORY = _Critical(Check.HISTORY,
        "Restore all members with `rusd archive restore --timeline={timeline} --data-dir=DIR "
        "{url}`. To give up those changes, restart one member with --force-new-cluster instead. "
        "If this cluster is a copy, also give that member --archive-url=none. See "
        "docs/operations/archive.md",
        f"Run {_RECOVER} on one machine, which continues from the archive")
    CORRUPT_FILE = _Critical(Check.CHECKSUMS,
        "Check the disk, then replace this member unless it is repaired automatically: see "
        f"{_RECOVERY}#data-corruption")
    DATA_DIFFERS = _Critical(Check.CHECKSUMS,
        "A member that a quorum contradicts stops automatically. Otherwise lagging members wait "
        "until you choose the data to keep. First save a snapshot of each member: see "
        f"{_RECOVERY}#data-corruption")
    CORRUPT_ALARM = _Critical(Check.ALARMS,
        "Save a snapshot of each member. Then move the data of {name} elsewhere, and start it with "
        "an empty data directory. If the alarm remains, run `rusd ctl alarm disarm`")
    LOCAL_CORRUPT_ALARM = _Critical(Check.ALARMS, KEEP_DATA_ADVICE)
    FENCED = _Critical(Check.ALARMS,
        "Use the cluster that has taken over. Do not disarm the alarm, which could leave two "
        "primaries: see docs/operations/runbooks.md#clusterfenced")
    QUARANTINED_DATA = _Warning(Check.QUARANTINE,
        "It may hold writes that the cluster lacks. Find the cause in the member's log, then move "
        "the directory elsewhere, or delete it if you are sure that it is not needed")

    # Disks and quotas.
    NOSPACE_ALARM = _Critical(Check.ALARMS,
        f"Delete keys and compact{{where}}, raise the quota with {_RAISE_QUOTA}, or free disk "
        "space. If the alarm remains, run `rusd ctl alarm disarm`")
    LOCAL_NOSPACE_ALARM = _Critical(Check.ALARMS, "Free disk space")
    SPACE_QUOTA = _Warning(Check.QUOTA,
        f"Delete keys and compact{{where}}, or raise the quota with {_RAISE_QUOTA}")
    PREFIX_NEARLY_FULL = _Warning(Check.QUOTA, _RAISE_LIMIT)
    PREFIX_REJECTS_WRITES = _Critical(Check.QUOTA, _RAISE_LIMIT)
    NO_COMPACTION = _Warning(Check.COMPACTION,
        "Run `rusd config set auto-compaction-retention 1h` to keep one hour of history, unless "
        "kube-apiserver uses this cluster: that starts to compact within ten minutes")
    DISK_NEARLY_FULL = _Warning(Check.DISK_SPACE, _FREE_SPACE)
    DISK_FULL = _Critical(Check.DISK_SPACE, _FREE_SPACE)
    DISK_SLOW = _Warning(Check.FSYNC, _FASTER_DISK)
    DISK_STALLED = _Warning(Check.FSYNC, _FASTER_DISK)
    FSYNC_DISABLED = _Warning(Check.FSYNC, "Remove --unsafe-no-fsync")

    # Settings, and what a restart or a rejoin needs.
    SETTINGS_DIFFER = _Warning(Check.SETTINGS,
        "Run `rusd config set {name} VALUE`, or restart them with the same flag")
    FLAG_IGNORED = _Warning(Check.SETTINGS,
        "Choose one of the two values with `rusd config set {name} VALUE`")
    UNKNOWN_CONFIG_KEY = _Warning(Check.RESTART,
        "Correct the key and restart the member, or remove it. `rusd --help-all` lists them")
    UNUSABLE_FILES = _Warning(Check.RESTART,
        "Correct the file. Do not restart the member before that")
    MEMBER_KEY_CHANGED = _Warning(Check.RESTART,
        "Restart it while the others have a quorum. With the root password, it rejoins")
    PKI_DIR_UNWRITABLE = _Warning(Check.RESTART,
        "Make its --pki-dir writable; the member keeps trying")
    CANNOT_REJOIN = _Warning(Check.REJOIN,
        "Put the current root password into the file of --root-password-file. Or use peer "
        "certificates that no client can have, and name them in --peer-cert-allowed-cn")
    READ_REPLICA_FLAG_MISSING = _Warning(Check.BOOTSTRAP_FLAGS,
        "Add --read-replica and --join to its flags",
        "Set read-replica to true in its configuration file")
    PEERS_NOT_NAMED = _Warning(Check.BOOTSTRAP_FLAGS,
        "Add --join={urls} to its flags, or list all members in --initial-cluster")
    PEER_PORT_OPEN = _Warning(Check.PEER_AUTH,
        "{step}, or use https peer URLs with --peer-trusted-ca-file and --peer-cert-allowed-cn")

    # Certificates.
    CERTIFICATE_EXPIRES = _Warning(Check.CERTIFICATES, f"Renew the certificate; {_NO_RESTART}")
    RENEWAL_OVERDUE = _Warning(Check.CERTIFICATES,
        "Correct what the member's log says about its certificates. It keeps trying")
    CA_RENEWED = _Warning(Check.CERTIFICATES, "{advice}")
    TLS_FILE_UNUSABLE = _Warning(Check.CERTIFICATES,
        "Correct the file, which is then reloaded. Do not restart the member before that")
    PEER_CERTIFICATE_UNFIT = _Warning(Check.CERTIFICATES, f"Issue a new certificate; {_NO_RESTART}")
    PEER_CERTIFICATE_REVOKED = _Critical(Check.CERTIFICATES,
        "Issue a new certificate for that member, or remove it from the cluster")
    PEER_CA_REMOVED = _Critical(Check.CERTIFICATES,
        "Append the CA to that file again until the voter has a new certificate, and restart no "
        "member before that. To cut the voter off, revoke its certificate or remove it")
    PEER_HANDSHAKE_FAILS = _Critical(Check.CERTIFICATES,
        "Correct the peer certificates or the peer CA files of the two members; the log of {name} "
        "may say more. Do not restart either before that")
    PEERS_REJECT_CERTIFICATE = _Warning(Check.CERTIFICATES,
        "Correct the peer certificates or the peer CA files; they are reloaded without a restart")

    # The extension `pki`.
    PKI_UPDATE_FAILS = _Warning(Check.CERTIFICATES, "Correct that; the member keeps trying")
    ROTATION_UNFINISHED = _Warning(Check.CERTIFICATES, _ROTATE)
    CA_EXPIRES = _Warning(Check.CERTIFICATES, _ROTATE)
    KEYS_UNRECORDED = _Warning(Check.CERTIFICATES, _ROTATE)
    REMOVED_MEMBER_RETURNED = _Critical(Check.CERTIFICATES, f"Run {_REMOVE}")
    ADMITS_FORMER_MACHINES = _Warning(Check.CERTIFICATES,
        "Replace it with a machine that joins with a token")
    CLIENT_CA_UNSHARED = _Warning(Check.CERTIFICATES,
        "Run `rusd config set client-ca {path}` on its machine, or remove the CA from that file")
    ISSUED_CERTIFICATE_EXPIRES = _Warning(Check.CERTIFICATES,
        f"Run `rusd {{renewal}}`{{then}}. {_REVOKE}")
    NO_RECOVERY_KEY = _Warning(Check.BACKUP, _NEW_RECOVERY_KEY)
    RECOVERY_KEY_ON_MACHINE = _Warning(Check.BACKUP, "Move that file away. {where}")
    RECOVERY_KEY_LEFT_BEHIND = _Warning(Check.CERTIFICATES, _NEW_RECOVERY_KEY)
    PREDECESSOR_RUNS = _Critical(Check.HISTORY, "Stop the machines of one of the two clusters")

    # Backups, and the extensions `archive` and `audit`.
    NO_BACKUP = _Warning(Check.BACKUP,
        "Run `rusd config set archive-url URL` for continuous backups, or `rusd snapshot save "
        "FILE` hourly. Local backups do not count, because they are lost with the machines")
    LOCAL_BACKUP_FAILS = _Warning(Check.BACKUP,
        f"{_FREE_SPACE}, or turn local backups off with `rusd config set local-backup-share 0%`")
    ARCHIVE_FAILS = _Critical(Check.BACKUP,
        "Run `rusd archive status`, and check the leader's log and the object store")
    ARCHIVE_UNWRITABLE = _Critical(Check.BACKUP,
        "Give it the same packages, credentials and --archive-key-file as the other members. Until "
        "then, it yields leadership when it can")
    ARCHIVE_EXTENSION_OFF = _Critical(Check.BACKUP,
        "Add archive to its --extensions. Until then, it yields leadership when it can")
    ARCHIVE_FLAG_IGNORED = _Warning(Check.BACKUP, "Restart all members with the same archive flags")
    ARCHIVE_HAS_OTHER_TIMELINES = _Warning(Check.BACKUP,
        "If this cluster has lost data, restore it from one of them. Otherwise give other clusters "
        "their own archive URL. Run `rusd archive delete URL --timeline=NAME` for an old "
        "timeline only when you no longer need to restore from it")
    ARCHIVE_RETENTION_FAILS = _Warning(Check.BACKUP,
        "Check that the credentials may delete objects")
    ARCHIVE_LABELS_AHEAD = _Warning(Check.BACKUP,
        "Check the clock. Restore by revision, or start over with another archive URL")
    ARCHIVE_CLOCK_DIFFERS = _Warning(Check.BACKUP, "Synchronize both clocks with NTP")
    AUDIT_LOG_UNUSABLE = _Critical(Check.SETTINGS,
        "Let the member write to that path, which it retries automatically, or choose another with "
        "`rusd config set audit-log PATH`")

    # The extension `standby`.
    STANDBY_PREVIOUS_COPY = _Warning(Check.STANDBY,
        "Delete that file, unless the source was restored or rolled back: then it may have the "
        "only copy of the lost writes")
    STANDBY_UNPROTECTED = _Critical(Check.STANDBY, "{advice}")
    STANDBY_STOPPED = _Critical(Check.STANDBY,
        f"{_PROMOTE}; otherwise stop all members, move their data directories away, and start them "
        "again",
        f"{_PROMOTE}; otherwise run `rusd reset --erase-data --dir={{machine}}` on each machine, "
        "and create the standby again")
    OLD_PRIMARY_UNFENCED = _Warning(Check.STANDBY,
        "This cluster keeps trying to fence it. If it is gone for good, end that with `rusd "
        "standby abort`")
    STANDBY_SOURCE_UNREACHABLE = _Warning(Check.STANDBY,
        "Check the source, the network and the --standby-* flags; the member keeps retrying. If "
        "the source is lost, see docs/operations/standby.md")
    STANDBY_JOB_FAILS = _Warning(Check.STANDBY, "Fix that cause; the member keeps retrying")
    STANDBY_COPYING = _Warning(Check.STANDBY, "Wait; `rusd standby status` shows the progress")
    STANDBY_LAGGING = _Warning(Check.STANDBY, "Check the network, and this member's CPU use")
    # fmt: on

    @property
    def id(self) -> str:
        """The name as scripts and metrics get it, such as "member-down"."""
        return self.name.lower().replace("_", "-")

    def found(
        self,
        message: str = "",
        member: str = "",
        *,
        subject: object = "",
        severity: Severity | None = None,
        **values: Any,
    ) -> Finding:
        """Returns a finding of this problem. See `Finding` for the arguments.

        `values` fill in the remedy. A problem with two remedies needs `machine`, which is the
        result of `machine_dir`. In a command, a list stands for several arguments, and a flag with
        an empty value is left out.
        """
        row = self.value
        is_machine = row.machine_remedy and values["machine"] is not None
        parts = (row.machine_remedy if is_machine else row.remedy).split("`")
        remedy = ""
        commands = []
        for number, part in enumerate(parts):
            if number % 2 == 0:
                remedy += part.format(**values)
            elif part.startswith("rusd --"):
                remedy += f"`{part}`"
            else:
                commands.append(_fill_in(part.split()[1:], values))
                remedy += format_arguments(commands[-1])
        texts = message, remedy, member, self.id, str(subject)
        return Finding(row.check, severity or row.severity, *texts, tuple(commands))


def _fill_in(words: list[str], values: dict[str, Any]) -> tuple[str, ...]:
    arguments: list[str] = []
    for word in words:
        if word.startswith("{"):
            value = values[word.strip("{}")]
            # A name that begins with a dash must not turn into a flag.
            arguments += value if isinstance(value, list) else as_positional(value)
        elif not (argument := word.format(**values)).endswith("="):
            arguments.append(argument)
    return tuple(arguments)


def as_positional(value: str) -> list[str]:
    """Returns the last argument of a command, after `--` if it looks like a flag."""
    return ["--", value] if value.startswith("-") else [value]


def machine_dir(pki_dir: str) -> str | None:
    """Returns the `--dir` of a member's machine: "" for the system's directories, and None for a
    member that runs with flags.
    """
    path = Path(pki_dir).absolute()
    return None if not pki_dir else str(path.parent) if path.name == "pki" else ""
