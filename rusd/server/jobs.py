"""The part of a member that works without being requested to: maintenance, repair and backup."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from rusd.archive.archiver import Archiver
from rusd.archive.clock import CommitTimes
from rusd.archive.context import ArchiveContext, ArchiveCounters
from rusd.config import Config
from rusd.config.feature_gates import COMPACT_HASH_CHECK, INITIAL_CORRUPT_CHECK
from rusd.maintenance.auto_compaction import (
    AutoCompactor,
    CompactionPolicy,
    PeriodicPolicy,
    RevisionPolicy,
)
from rusd.maintenance.compactor import Compactor
from rusd.maintenance.corruption_check import CorruptionChecker
from rusd.maintenance.defrag import Defragmenter
from rusd.maintenance.disk_full import DiskFullHandler
from rusd.maintenance.disk_stall import DiskStallMonitor
from rusd.maintenance.periodic_flush import PeriodicFlusher
from rusd.maintenance.quota import QuotaMonitor, exempt_staged_snapshots
from rusd.maintenance.quota_counter import create_quota_counter
from rusd.maintenance.quota_recovery import QuotaRecovery
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.maintenance.scrub import Scrubber
from rusd.membership.local import (
    IdentityFile,
    RestartRequest,
)
from rusd.membership.monitor import DataHealth, HistoryMonitor
from rusd.membership.promotion import LearnerPromoter
from rusd.membership.rejoin import RejoinServer
from rusd.membership.removal import RemovalHandler
from rusd.membership.repair import CorruptionRepair
from rusd.membership.resolution import ResolutionStore
from rusd.membership.upgrade_finalizer import UpgradeFinalizer
from rusd.node.after_entry import AfterEntryPhase
from rusd.node.environment import Environment
from rusd.node.log_truncation import LogTruncator
from rusd.node.remediation_log import RemediationLog
from rusd.raft.message import RaftConfig as RaftConfig
from rusd.runtime.log import Logger
from rusd.runtime.tasks import BackgroundJob
from rusd.server.consensus import Consensus
from rusd.server.storage import Storage

if TYPE_CHECKING:
    from rusd.archive.codec import Keyring


_ARCHIVE_THREADS: Final = 8
"""Number of threads for continuous backup. Uploads, checks, retention and a base backup may all be
blocked on the object store at once, and compression must still run.
"""


class ShutdownCallbacks(NamedTuple):
    """The callbacks through which a member asks its owner to shut it down."""

    failed: Callable[[Exception], None]
    """Called when writing to disk or applying an entry has failed."""
    removed: Callable[[], None]
    """Called when the cluster has removed the member."""
    restart: Callable[[RestartRequest], None] = lambda _: None
    """Called when the member must be closed and reopened within the same process, for example to
    replace its data. The `RestartRequest` says why.
    """


class BackgroundJobs:
    """A member's background jobs. They use its storage and consensus, which do not know them."""

    def __init__(
        self,
        config: Config,
        storage: Storage,
        consensus: Consensus,
        keyring: "Keyring | None",
        shutdown_callbacks: ShutdownCallbacks,
        environment: Environment,
        log: Logger,
    ) -> None:
        """`keyring` has the keys that encrypt the archive."""
        self._config, self._role = config, storage.role
        self._had_complete_copy = storage.role.has_complete_copy
        loop = asyncio.get_running_loop()
        keyspace, membership = storage.keyspace, storage.membership
        proposer, replica, peers = consensus.proposer, consensus.replica, consensus.peers
        membership_changer = consensus.membership_changer
        self.remediation_log = consensus.remediation_log

        # Maintenance of the log, the database and the disk.
        self.scrubber = Scrubber(
            storage.engine,
            lambda: keyspace.consistent_index.position,
            storage.corruption_reporter,
            config.scrub_interval,
            log,
            environment,
        )
        self.log_truncator = LogTruncator(
            replica,
            keyspace,
            membership,
            storage.engine,
            storage.wal,
            consensus.raft_transport.is_reachable,
            storage.executor,
            log,
            config.snapshot_count,
        )
        self.flusher = PeriodicFlusher(storage.engine, keyspace, storage.executor, environment, log)
        self.compactor = Compactor(
            keyspace,
            config.compaction_sleep_interval,
            log,
            shutdown_callbacks.failed,
            config.compaction_batch_limit,
            environment,
        )
        storage.applier.on_compact.append(self.compactor.start)
        self.defragmenter = Defragmenter(
            storage.engine, storage.corruption_reporter, storage.executor, log
        )
        policy = _compaction_policy(config, loop.time())
        auto_compactor = (
            None
            if policy is None
            else AutoCompactor(policy, proposer, replica, keyspace, storage.role, log)
        )
        self.quota_monitor = QuotaMonitor(
            proposer,
            replica,
            keyspace,
            storage.alarms,
            storage.engine.live_size,
            config.quota_backend_bytes,
            log,
        )
        exempt_staged_snapshots(storage.engine, storage.role, storage.executor)
        self._quota_recovery: QuotaRecovery | None = None
        if config.reclaim_space:
            self._quota_recovery = QuotaRecovery(
                self.quota_monitor,
                proposer,
                replica,
                storage.alarms,
                consensus.raft_transport,
                self.defragmenter,
                auto_compactor,
                self.remediation_log,
                log,
            )
            self.compactor.on_finished.append(self._quota_recovery.defragment_if_needed)
        checks_compactions = COMPACT_HASH_CHECK in config.feature_gates
        self.corruption_checker = CorruptionChecker(
            proposer,
            replica,
            keyspace,
            membership,
            storage.role,
            consensus.read_index,
            peers,
            self.compactor,
            config.corrupt_check_time,
            config.compact_hash_check_time if checks_compactions else 0,
            log,
        )
        self.revision_times = RevisionTimeIndex(
            Path(config.data_dir, "member", "times"),
            keyspace,
            storage.executor,
            environment.time,
        )
        self.disk_stall_monitor = DiskStallMonitor(
            replica, consensus.leadership, config.election_timeout, self.remediation_log, log
        )
        DiskFullHandler(proposer, replica, consensus.leadership, log)

        # Upgrades, history conflicts, and the replacement of members.
        self.upgrade_finalizer = UpgradeFinalizer(
            Path(config.data_dir),
            environment.max_feature_level,
            config.upgrade_finalize,
            proposer,
            replica,
            membership,
            storage.feature_level,
            peers,
            partial(loop.run_in_executor, storage.executor),
            log,
        )
        health = DataHealth(storage.corruption_reporter, self.scrubber, self.revision_times)
        flush = partial(loop.run_in_executor, storage.executor, storage.engine.flush)
        resolutions = ResolutionStore(
            Path(config.data_dir), membership, proposer, flush, environment
        )
        self.history_monitor = monitor = HistoryMonitor(
            config,
            replica,
            keyspace,
            membership,
            peers,
            health,
            resolutions,
            shutdown_callbacks.restart,
            environment,
            log,
        )
        RejoinServer(
            membership_changer,
            membership,
            replica,
            consensus.read_index,
            peers,
            environment.call_peer,
            self.remediation_log,
            config.auto_rejoin,
            resolutions,
        )
        promoter = LearnerPromoter(
            membership_changer,
            proposer,
            membership,
            storage.alarms,
            replica,
            resolutions,
            self.remediation_log,
        )
        repair = CorruptionRepair(
            config,
            replica,
            membership,
            peers,
            membership_changer,
            consensus.leadership,
            health,
            self.remediation_log,
            environment,
            log,
        )
        self._identity_file = IdentityFile(
            config, monitor.data_summary, environment.create_executor(1, "identity"), log
        )
        consensus.entry_applier.on_epoch.append(self._identity_file.update)
        replica.on_conf_change.append(self._identity_file.update)
        removal = RemovalHandler(
            replica,
            membership,
            consensus.raft_transport,
            monitor,
            config.election_timeout,
            shutdown_callbacks.removed,
            log,
        )
        consensus.on_rejected_as_removed.append(removal.on_rejected_as_removed)

        self.archiver = _create_archiver(
            config, storage, consensus, keyring, self.remediation_log, environment, log
        )
        self._jobs: list[BackgroundJob] = [
            self.revision_times,
            consensus.leadership,
            self.disk_stall_monitor,
            self.scrubber,
            # Without fsync, a power loss would leave the backend ahead of the WAL.
            *(() if config.unsafe_no_fsync else (self.flusher,)),
            *(() if auto_compactor is None else (auto_compactor,)),
            create_quota_counter(proposer, replica, keyspace),
            self.upgrade_finalizer,
            resolutions,
            monitor,
            promoter,
            repair,
        ]
        """The jobs that `stop` stops, in start order."""

        storage.role.on_change.append(self._forget_seeding_times)
        consensus.snapshot_sender.on_corrupt.append(self.scrubber.request_urgent_pass)
        consensus.snapshot_receiver.on_swap += [
            lambda _: self.compactor.restart(),
            lambda _: self.revision_times.reset(),
        ]
        after_entry = consensus.entry_applier.after_entry
        after_entry.subscribe(AfterEntryPhase.MAINTAIN, self.log_truncator.truncate_if_due)
        after_entry.subscribe(AfterEntryPhase.MAINTAIN, self.quota_monitor.check)

    def start(self) -> None:
        """Starts the jobs that need no leader."""
        self.compactor.start()
        for job in self._jobs:
            job.start()
        self.archiver.start()

    async def start_after_catch_up(self) -> None:
        """Starts the jobs that need current data, once the committed log is applied.

        Raises HashMismatchWithPeersError if the initial corruption check fails.
        """
        if self._quota_recovery is not None:
            self._start_and_register_job(self._quota_recovery)
        if INITIAL_CORRUPT_CHECK in self._config.feature_gates:
            await self.corruption_checker.check_before_serving()
        self._start_and_register_job(self.corruption_checker)

    def _start_and_register_job(self, job: BackgroundJob) -> None:
        self._jobs.append(job)
        job.start()

    def stop(self) -> None:
        """Stops the jobs at shutdown. The archiver and the compactor keep running, because
        in-flight requests depend on them.
        """
        for job in reversed(self._jobs):
            job.stop()

    async def close(self) -> None:
        """Stops the compactor, and waits for the threads that the jobs own."""
        self.compactor.stop()  # not earlier: draining requests may wait for a physical compaction
        await self.scrubber.close()
        await self._identity_file.close()

    def _forget_seeding_times(self) -> None:
        """Keeps the time of a standby's seeding from being shown as that of the seeded writes."""
        if self._role.has_complete_copy and not self._had_complete_copy:
            self.revision_times.reset()
        self._had_complete_copy = self._role.has_complete_copy


def _create_archiver(
    config: Config,
    storage: Storage,
    consensus: Consensus,
    keyring: "Keyring | None",
    remediation_log: RemediationLog,
    environment: Environment,
    log: Logger,
) -> Archiver:
    context = ArchiveContext(
        storage.keyspace,
        storage.lessor,
        storage.membership,
        storage.auth_applier.store,
        storage.role,
        storage.applier.archive,
        storage.engine,
        consensus.proposer,
        consensus.replica,
        consensus.read_index,
        CommitTimes(storage.keyspace, environment.now),
        environment,
        environment.create_executor(_ARCHIVE_THREADS, "archive"),
        Path(config.data_dir, "member", "archive"),
        config.archive_spool,
        config.archive_key_file,
        ArchiveCounters(),
        remediation_log,
        log,
    )
    return Archiver(config, keyring, context, consensus.peers, consensus.leadership)


def _compaction_policy(config: Config, now: float) -> CompactionPolicy | None:
    """Returns the auto-compaction policy that the flags select; None if it is off."""
    if config.auto_compaction_period:
        return PeriodicPolicy(config.auto_compaction_period, now)
    if config.auto_compaction_revisions:
        return RevisionPolicy(config.auto_compaction_revisions)
    return None
