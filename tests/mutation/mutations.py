"""One-line bugs, each of which disables a safety check, and the tests that must catch them.

Add a mutation with every new condition that prevents a destructive or irreversible action.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Mutation:
    """A replacement of the source text `old` with `new`, and the tests that must catch it."""

    file: str
    """The path of the source file, relative to the package `rusd`."""
    old: str
    new: str
    tests: tuple[str, ...]
    """Node IDs for pytest. At least one of them must fail."""

    def apply(self, source: str) -> str:
        """Returns the mutated source. Raises ValueError unless `old` occurs exactly once."""
        if (count := source.count(self.old)) != 1:
            raise ValueError(
                f"rusd/{self.file} has {self.old!r} {count} times: update the mutation"
            )
        return source.replace(self.old, self.new)


_STARTUP: Final = "tests/unit/node/test_startup_guards.py"
_STARTUP_SLOW: Final = "tests/cluster/test_startup_guards.py"
_DECISION: Final = "tests/unit/membership/test_decision.py"
_CONFLICTS: Final = "tests/unit/membership/test_conflicts.py"
_HISTORY: Final = "tests/unit/raft/test_history.py"
_RETENTION: Final = "tests/unit/backup/archive/test_retention.py"
_TAKEOVER: Final = "tests/unit/backup/archive/test_takeover.py"
_CATALOG: Final = "tests/unit/backup/archive/test_catalog.py"
_LEADER: Final = "tests/unit/backup/archive/test_leader.py"
_RESTORE: Final = "tests/unit/backup/archive/test_restore.py"
_FINALIZATION: Final = "tests/unit/membership/test_finalization_guards.py"
_ALARMS: Final = "tests/unit/maintenance/test_alarm_guards.py"
_STORE: Final = "tests/cluster/test_object_store.py"
_DIRECTORY: Final = "tests/unit/storage/objectstore/test_directory.py"

MUTATIONS: Final = {
    # Object stores.
    "store-overwrite": Mutation(
        "storage/objectstore/s3.py",
        'headers={"If-None-Match": "*"}, ',
        "",
        (f"{_STORE}::test_condition_catches_what_the_existence_check_misses",),
    ),
    "store-unchecked-create": Mutation(
        "storage/objectstore/s3.py",
        "            raise exists\n",
        "",
        (f"{_STORE}::test_store_that_rejects_or_ignores_conditions",),
    ),
    "store-recent-upload": Mutation(
        "storage/objectstore/s3.py",
        "age_s > _ABANDONED_AFTER_S and ",
        "",
        (f"{_STORE}::test_only_old_uploads_in_the_same_directory_are_aborted",),
    ),
    "store-foreign-upload": Mutation(
        "storage/objectstore/s3.py",
        " + 1] == directory:",
        " + 1]:",
        (f"{_STORE}::test_only_old_uploads_in_the_same_directory_are_aborted",),
    ),
    "store-other-completion": Mutation(
        "storage/objectstore/s3.py",
        "headers.get(_UPLOAD_MARKER) == upload.marker",
        "headers",
        (f"{_STORE}::test_upload_survives_a_lost_completion",),
    ),
    "store-mixed-versions": Mutation(
        "storage/objectstore/streams.py",
        " or download.version != self._first.version",
        "",
        (f"{_STORE}::test_download_does_not_mix_versions",),
    ),
    "store-live-temporary": Mutation(
        "storage/objectstore/directory.py",
        "path.lstat().st_mtime < now - _STALE_AFTER_S",
        "path.lstat().st_mtime < now + 1",
        (f"{_DIRECTORY}::test_only_stale_temporary_files_are_removed",),
    ),
    "store-follows-links": Mutation(
        "storage/objectstore/directory.py",
        "os.O_DIRECTORY | os.O_NOFOLLOW",
        "os.O_DIRECTORY",
        (f"{_DIRECTORY}::test_special_files_and_links_are_not_objects",),
    ),
    "store-rename-overwrites": Mutation(
        "storage/objectstore/directory.py",
        "if os.access(leaf, os.F_OK, dir_fd=directory):",
        "if False:",
        (f"{_DIRECTORY}::test_create_without_hard_links",),
    ),
    # Bootstrap.
    "wiped-bootstrap": Mutation(
        "membership/decision.py",
        "if local.disk is DataDirState.QUARANTINED:",
        "if False:",
        (_DECISION,),
    ),
    "half-bootstraps": Mutation(
        "membership/decision.py",
        "2 * len(missing) < 1 + len(initial)",
        "2 * len(missing) <= 1 + len(initial)",
        (_DECISION,),
    ),
    "quorum-bootstraps": Mutation(
        "membership/decision.py", "    if missing:\n", "    if False:\n", (_DECISION,)
    ),
    "silence-counts-as-empty": Mutation(
        "membership/decision.py",
        "empty = [reply for reply in replies if reply.phase == pb.EMPTY]",
        "empty = list(replies)",
        (f"{_STARTUP}::test_half_of_the_members_do_not_bootstrap",),
    ),
    "quarantined-counts-as-empty": Mutation(
        "membership/startup.py",
        "_PHASE_BY_DISK_STATE.get(disk, pb.RETIRED)",
        "_PHASE_BY_DISK_STATE.get(disk, pb.EMPTY)",
        (f"{_STARTUP}::test_corrupt_member_and_an_empty_one_do_not_bootstrap",),
    ),
    "bootstraps-beside-data": Mutation(
        "membership/decision.py",
        "if reply.phase in (pb.RESTORED, pb.RETIRED)]",
        "if False]",
        (_DECISION,),
    ),
    "quarantine-forgotten": Mutation(
        "membership/local.py",
        "DataDirState.QUARANTINED if quarantine.has_quarantined_data(data_dir) else DataDirState.EMPTY",
        "DataDirState.EMPTY",
        ("tests/unit/membership/test_startup.py",),
    ),
    "wal-without-data-bootstraps": Mutation(
        "membership/local.py",
        "        if _has_voted_or_logged(log):\n            return DataDirState.CORRUPT",
        "        if False:\n            return DataDirState.CORRUPT",
        (
            f"{_STARTUP_SLOW}::test_members_with_a_wal_do_not_bootstrap_while_their_data_disk_is_missing",
        ),
    ),
    "existing-bootstraps": Mutation(
        "membership/decision.py",
        "    if not is_new:\n        timed_out",
        "    if False:\n        timed_out",
        (_DECISION,),
    ),
    "no-contact-window": Mutation(
        "membership/decision.py", "is_reachable and elapsed_s < window", "False", (_DECISION,)
    ),
    "contact-is-forgotten": Mutation(
        "membership/decision.py", "    if silent:\n", "    if False:\n", (_DECISION,)
    ),
    "removed-starts-as-founder": Mutation(
        "membership/decision.py",
        "    if not slots:\n        return Refuse(",
        "    if not slots:\n        return Bootstrap(bootstrap_identity(config)) or Refuse(",
        (f"{_STARTUP_SLOW}::test_removed_member_neither_rejoins_nor_bootstraps",),
    ),
    "bootstraps-beside-restored": Mutation(
        "membership/decision.py",
        "        reply.comparison is HistoryComparison.COVERS\n        and reply.slot is not None\n",
        "        reply.slot is not None\n",
        (_DECISION,),
    ),
    "restored-starts-beside-other-data": Mutation(
        "membership/decision.py",
        "holders = [reply for reply in others if reply.phase != pb.EMPTY]",
        "holders = others[:0]",
        (_DECISION,),
    ),
    "join-ignores-foreign-data": Mutation(
        "membership/decision.py",
        "if is_other and all(is_other)",
        "if False and all(is_other)",
        (_DECISION,),
    ),
    "forces-new-cluster-again": Mutation(
        "server/member.py",
        "config.force_new_cluster and not forced_marker.exists()",
        "config.force_new_cluster",
        (
            f"{_STARTUP_SLOW}::test_force_new_cluster_left_in_the_flags_does_not_remove_members_again",
        ),
    ),
    # Rejoin and promotion.
    "rejoin-token": Mutation(
        "membership/rejoin.py",
        "if found != token:",
        "if not found:",
        (f"{_STARTUP}::test_rejoin_is_rejected_unless_the_requester_listens_at_the_peer_url",),
    ),
    "rejoin-token-not-fetched": Mutation(
        "membership/rejoin.py",
        "await self._check_token(request.token, urls)",
        "None",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "rejoin-no-quorum": Mutation(
        "membership/rejoin.py",
        "if not await self._confirm_quorum():",
        "if False:",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "rejoin-other-history": Mutation(
        "membership/rejoin.py",
        "if request.incarnation not in (",
        "if False and request.incarnation not in (",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "rejoin-while-connected": Mutation(
        "membership/rejoin.py",
        " or self._peers.active_since(id_) is not None",
        "",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "rejoin-replaces-unstarted": Mutation(
        "membership/rejoin.py",
        "if id_ in self._membership.members and not lost.clientURLs:",
        "if False:",
        (f"{_STARTUP_SLOW}::test_learner_added_by_an_operator_keeps_its_id_and_is_not_promoted",),
    ),
    "rejoin-uninvited": Mutation(
        "membership/rejoin.py",
        "if lost is None and not self._is_invited(urls):",
        "if False:",
        (f"{_STARTUP_SLOW}::test_removed_member_neither_rejoins_nor_bootstraps",),
    ),
    "rejoin-served-when-disabled": Mutation(
        "membership/rejoin.py",
        "if not self._is_enabled and not self._is_invited(urls):",
        "if False:",
        (f"{_STARTUP_SLOW}::test_cluster_with_auto_rejoin_disabled_replaces_no_member",),
    ),
    "rejoin-asked-when-disabled": Mutation(
        "membership/decision.py", "    if config.auto_rejoin:\n", "    if True:\n", (_DECISION,)
    ),
    "join-rejoins-when-disabled": Mutation(
        "membership/decision.py",
        "    if not config.auto_rejoin:\n        return _take_slot",
        "    if False:\n        return _take_slot",
        (_DECISION,),
    ),
    "wiped-keeps-its-id": Mutation(
        "membership/decision.py", "    if slot.clientURLs:\n", "    if False:\n", (_DECISION,)
    ),
    "lagging-peer-is-trusted": Mutation(
        "membership/decision.py",
        "if {reply.urls for reply in ready}.issuperset(initial):",
        "if True:",
        (_DECISION,),
    ),
    "removed-rejoins": Mutation(
        "membership/monitor.py",
        "if is_successor and summary.member_id != member.ID:",
        "if True:",
        (f"{_STARTUP_SLOW}::test_removed_member_neither_rejoins_nor_bootstraps",),
    ),
    "even-voters": Mutation(
        "membership/promotion.py",
        "needed = 2 if (",
        "needed = 2 if not (",
        ("tests/unit/membership/test_promotion.py",),
    ),
    "promotes-beside-replacement": Mutation(
        "membership/promotion.py",
        " + len(replacing) + vacant",
        "",
        ("tests/unit/membership/test_promotion.py",),
    ),
    "promotes-operators-learner": Mutation(
        "membership/promotion.py",
        "origin is LearnerOrigin.JOINS and is_ready(each)",
        "is_ready(each)",
        ("tests/unit/membership/test_promotion.py",),
    ),
    "evicts-learner-at-once": Mutation(
        "membership/reconfiguration.py",
        "if now - since >= _DEAD_LEARNER_TIMEOUT_S:",
        "if True:",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "one-peer-removes": Mutation(
        "server/member.py",
        "len(self._rejected_by) >= min(2, len(self.membership.members) - 1)",
        "True",
        (f"{_STARTUP_SLOW}::test_member_forced_into_its_own_cluster_does_not_stop_the_others",),
    ),
    # History conflicts.
    "append-ignores-epoch": Mutation(
        "raft/log.py",
        "        if not self.has_epoch(index, epoch):\n",
        "        if False:\n",
        (_HISTORY,),
    ),
    "reused-term-matches": Mutation(
        "raft/core.py", "elif not log.has_epoch(previous, epoch):", "elif False:", (_HISTORY,)
    ),
    "heartbeat-ignores-epoch": Mutation(
        "raft/core.py", " and log.has_epoch(commit, message.epoch)", "", (_HISTORY,)
    ),
    "snapshot-ignores-history": Mutation(
        "raft/core.py",
        "elif not log.has_epoch(log.commit, History(snapshot.epochs).epoch_at(log.commit)):",
        "elif False:",
        (_HISTORY,),
    ),
    "foreign-vote-counts": Mutation(
        "raft/core.py",
        "is_unidentified or log.has_epoch(message.commit, message.epoch)",
        "True",
        (_HISTORY,),
    ),
    "handshake-ignores-history": Mutation(
        "peers/protocol.py",
        "if history is not None and history.compare(other) is Relation.CONFLICTS:",
        "if False:",
        ("tests/sim/test_safety.py",),
    ),
    "stray-stops-quorum": Mutation(
        "membership/conflicts.py", "    if theirs == 1:", "    if False:", (_CONFLICTS,)
    ),
    "leaderless-rival-stops": Mutation(
        "membership/conflicts.py", "    if not other.has_leader:", "    if False:", (_CONFLICTS,)
    ),
    "restored-again-resumes": Mutation(
        "membership/decision.py",
        "reply.is_running and not _has_unused_slot(local, reply)",
        "False",
        ("tests/unit/membership/test_decision.py",),
    ),
    "foreign-wal-is-replayed": Mutation(
        "membership/local.py",
        " or is_foreign_wal(data_dir, wal):",
        ":",
        ("tests/unit/membership/test_startup.py",),
    ),
    "resumes-on-silence": Mutation(
        "membership/conflicts.py",
        "        and _has_live_quorum(view)\n        and assess_conflict",
        "        and assess_conflict",
        (_CONFLICTS,),
    ),
    "only-voter-resumes": Mutation(
        "membership/conflicts.py", "        and len(_voters(view.own)) > 1\n", "", (_CONFLICTS,)
    ),
    "resolves-with-corrupt-copy": Mutation(
        "membership/conflicts.py", "    if own.is_corrupt:\n", "    if False:\n", (_CONFLICTS,)
    ),
    "resolves-with-shorter-copy": Mutation(
        "membership/conflicts.py", "if force and ahead:", "if False:", (_CONFLICTS,)
    ),
    "choice-hits-other-data": Mutation(
        "membership/probe.py",
        "and compare(decode_position(entry.position)) is Relation.CONTAINS",
        "",
        (_CONFLICTS,),
    ),
    "old-request-resolves": Mutation(
        "membership/control.py",
        'if abs(now - stored["time"]) <= _MAX_REQUEST_AGE_S:',
        "if True:",
        (_CONFLICTS,),
    ),
    "resolves-unconfirmed": Mutation(
        "membership/monitor.py",
        " and request.confirmed_steps == plan.steps",
        "",
        (
            "tests/cluster/test_conflicts.py::test_operator_chooses_the_only_good_copy_over_a_serving_quorum",
        ),
    ),
    # Quarantine.
    "quarantine-on-any-error": Mutation(
        "membership/local.py",
        " if is_corruption(error) else None",
        "",
        ("tests/unit/membership/test_startup.py",),
    ),
    "quarantine-when-disabled": Mutation(
        "membership/decision.py",
        "    if not config.auto_rejoin:\n        return f",
        "    if False:\n        return f",
        (_DECISION,),
    ),
    "quarantine-only-member": Mutation(
        "membership/decision.py", "if not summary.peers:", "if False:", (_DECISION,)
    ),
    "quarantine-without-identity": Mutation(
        "membership/decision.py", "if not summary.is_identified:", "if False:", (_DECISION,)
    ),
    "quarantine-repeated": Mutation(
        "membership/decision.py",
        "if local.blocking_quarantine is not None:",
        "if False:",
        (_DECISION,),
    ),
    "quarantine-uncovered": Mutation(
        "membership/decision.py",
        "if reply.comparison is HistoryComparison.COVERS and reply.state.is_verified",
        "if reply.state.is_verified",
        (_DECISION,),
    ),
    "quarantine-unverified": Mutation(
        "membership/decision.py", " and reply.state.is_verified", "", (_DECISION,)
    ),
    "quarantine-on-any-response": Mutation(
        "membership/decision.py",
        "reply.rejoin is not None and reply.rejoin.code == pb.GRANTED",
        "reply.rejoin is not None",
        (_DECISION,),
    ),
    "quarantine-ignores-log": Mutation(
        "membership/local.py",
        "commit = max(commit, state.commit)",
        "pass",
        ("tests/unit/membership/test_startup.py",),
    ),
    "repair-costs-quorum": Mutation(
        "membership/repair.py",
        "if 2 * sum(map(self._membership_changer.is_healthy, others)) <= len(others):",
        "if False:",
        ("tests/unit/membership/test_repair.py",),
    ),
    "repair-from-unverified-leader": Mutation(
        "membership/repair.py",
        "if not scrubber.has_verified(0, MAX_VERIFICATION_AGE_S):",
        "if False:",
        ("tests/unit/membership/test_repair.py",),
    ),
    "repairs-two-at-once": Mutation(
        "membership/repair.py",
        "if any(membership.origin(each) is LearnerOrigin.REPLACES for each in membership.learners):",
        "if False:",
        ("tests/unit/membership/test_repair.py",),
    ),
    "quarantine-unbounded": Mutation(
        "storage/quarantine.py",
        "quarantine_dirs[0] if len(quarantine_dirs) >= _MAX_QUARANTINE_DIRS else None",
        "None",
        ("tests/unit/storage/test_quarantine.py",),
    ),
    "quarantine-deletes": Mutation(
        "storage/quarantine.py",
        '(data / "member").rename(quarantine_dir / "member")',
        'shutil.rmtree(data / "member")',
        (
            f"{_STARTUP_SLOW}::test_quarantine_keeps_the_corrupt_data_and_is_not_repeated_on_the_same_day",
        ),
    ),
    "divergence-forgotten": Mutation(
        "node/divergence.py",
        "            write_divergence(data, divergence)\n",
        "            pass\n",
        (
            "tests/unit/node/test_divergence.py::test_member_with_an_old_copy_of_its_disk_serves_no_clients",
        ),
    ),
    "diverged-streams": Mutation(
        "api/interceptors.py",
        "if self._replica.divergence is not None and method.path not in _DIVERGED_MEMBER_METHODS:",
        "if False:",
        (
            "tests/unit/node/test_divergence.py::test_member_with_an_old_copy_of_its_disk_serves_no_clients",
        ),
    ),
    # The archive.
    "retention": Mutation(
        "backup/archive/retention.py",
        "each.last < kept.first",
        "each.last <= kept.last",
        (f"{_RETENTION}::test_retention_keeps_everything_that_the_recovery_window_needs",),
    ),
    "retention-ignores-window": Mutation(
        "backup/archive/retention.py",
        "modified) <= cutoff",
        "modified)",
        (f"{_RETENTION}::test_retention_deletes_no_history",),
    ),
    "retention-when-disabled": Mutation(
        "backup/archive/leader.py",
        "if keep and time is not None",
        "if time is not None",
        (f"{_RETENTION}::test_retention_deletes_no_history",),
    ),
    "retention-trusts-one-clock": Mutation(
        "backup/archive/clock.py",
        "return now + offsets.earliest if",
        "return now + offsets.latest if",
        (f"{_RETENTION}::test_clock_that_is_ahead_does_not_delete_early",),
    ),
    "retention-trusts-stepped-clock": Mutation(
        "backup/archive/clock.py",
        "if now - self._stepped_at >= seconds",
        "if True",
        (f"{_RETENTION}::test_clock_that_is_ahead_does_not_delete_early",),
    ),
    "retention-trusts-label": Mutation(
        "backup/archive/retention.py",
        "/ 1000, base.listed.info.modified)",
        "/ 1000, 0)",
        (f"{_RETENTION}::test_base_backup_with_an_old_label_is_not_old_by_the_stores_clock",),
    ),
    "retention-during-gap": Mutation(
        "backup/archive/leader.py",
        "        while not self._is_intact:\n",
        "        while False:\n",
        (f"{_RETENTION}::test_retention_waits_while_the_newest_point_is_not_restorable",),
    ),
    "retention-of-other-timeline": Mutation(
        "backup/archive/leader.py",
        "catalog.timelines.get(name)",
        "min(catalog.timelines.values(), key=lambda each: each.name == name)",
        (f"{_RETENTION}::test_retention_never_deletes_another_timeline",),
    ),
    "retention-trusts-corrupt-base": Mutation(
        "backup/archive/retention.py",
        "if not expired or is_intact(base):",
        "if True:",
        (f"{_RETENTION}::test_corrupt_base_backup_does_not_replace_an_older_one",),
    ),
    "merge-deletes-unmerged": Mutation(
        "backup/archive/retention.py",
        "timeline, merged).error:",
        "timeline, merged) is None:",
        (f"{_RETENTION}::test_merge_deletes_nothing_without_a_valid_replacement",),
    ),
    "compaction-gap-ignored": Mutation(
        "backup/archive/writer.py",
        "if keyspace.compacted_revision > start.revision:",
        "if False:",
        (f"{_LEADER}::test_gap_is_followed_by_a_base_backup_and_is_never_restored",),
    ),
    "journal-gap-ignored": Mutation(
        "backup/archive/writer.py",
        "self._covered_index) is None:",
        "self._covered_index) == 0:",
        (f"{_LEADER}::test_gap_is_followed_by_a_base_backup_and_is_never_restored",),
    ),
    "lost-tail-unnoticed": Mutation(
        "backup/archive/leader.py",
        "if result.last_sequence < own and not result.failure:",
        "if False:",
        (f"{_LEADER}::test_lost_or_corrupt_object_is_reported_and_closed_by_a_base_backup",),
    ),
    "no-flush-at-stop": Mutation(
        "backup/archive/archiver.py",
        "await self._flush(errors)",
        "pass",
        (f"{_LEADER}::test_stop_archives_the_last_writes",),
    ),
    "old-disk-continues-timeline": Mutation(
        "backup/archive/takeover.py",
        "is not None and not is_own:",
        "is not None and False:",
        (f"{_TAKEOVER}::test_rolled_back_member_starts_a_new_timeline",),
    ),
    "forced-copy-supersedes": Mutation(
        "backup/archive/takeover.py",
        "if old.incarnation == incarnation:",
        "if True:",
        (f"{_TAKEOVER}::test_forced_copy_does_not_replace_production",),
    ),
    "grown-parent-stays-superseded": Mutation(
        "backup/archive/catalog.py",
        "return parent if is_whole else None",
        "return parent",
        (f"{_TAKEOVER}::test_superseded_timeline_that_grows_is_a_candidate_again",),
    ),
    "plaintext-beside-encrypted": Mutation(
        "backup/archive/takeover.py",
        "and not settings.key_id:",
        "and False:",
        (f"{_TAKEOVER}::test_member_without_the_key_writes_nothing",),
    ),
    "forged-header-accepted": Mutation(
        "backup/archive/envelope.py",
        "if not hmac.compare_digest(",
        "if False and max(",
        (f"{_CATALOG}::test_forged_segment_is_rejected",),
    ),
    "chain-hash-ignored": Mutation(
        "backup/archive/envelope.py",
        "self.first.previous == previous.hash and ",
        "",
        (f"{_CATALOG}::test_authentic_segment_of_another_writer_is_not_spliced",),
    ),
    "restore-ignores-gap": Mutation(
        "backup/archive/restore.py",
        "return None if self.gap else end_of",
        "return end_of",
        (f"{_CATALOG}::test_gap_needs_a_flag_that_accepts_the_loss",),
    ),
    "restore-later-rows": Mutation(
        "backup/archive/restore.py",
        "or row.next_revision <= self.revision",
        "or True",
        (f"{_RESTORE}::test_rows_after_the_revision_in_the_same_entry_are_left_out",),
    ),
    "restore-guesses-time": Mutation(
        "backup/archive/restore.py",
        "if time_ms - current_until > TIME_RESOLUTION_MS or",
        "if",
        (f"{_RESTORE}::test_restore_refuses_a_time_at_which_changes_were_not_dated",),
    ),
    "base-before-floor": Mutation(
        "backup/archive/writer.py",
        "max(offsets.upper_ms(now), floor + 1), digest",
        "offsets.upper_ms(now), digest",
        (f"{_RESTORE}::test_wrong_clock_changes_neither_the_order_nor_other_times",),
    ),
    # Finalization.
    "manual-finalize": Mutation(
        "membership/upgrade_finalizer.py",
        "elif self.remaining_s == 0 and",
        "elif not self.remaining_s and",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay",
        ),
    ),
    "finalize-when-disabled": Mutation(
        "membership/upgrade_finalizer.py",
        "if self._ready_since is None or not self._delay_s:",
        "if self._ready_since is None:",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay",
        ),
    ),
    "finalize-before-delay": Mutation(
        "membership/upgrade_finalizer.py",
        "self._ready_since + self._delay_s -",
        "self._ready_since -",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay",
        ),
    ),
    "finalize-by-follower": Mutation(
        "membership/upgrade_finalizer.py",
        "if not self._replica.is_ready_leader or ",
        "if ",
        (f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_is_down",),
    ),
    "finalize-countdown-continues": Mutation(
        "membership/upgrade_finalizer.py",
        " or self._common_level() <= self._level.number:",
        ":",
        (f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_is_down",),
    ),
    "finalize-with-member-down": Mutation(
        "membership/upgrade_finalizer.py",
        "self._peers.supported_level(member) or 0",
        "self._peers.supported_level(member) or self.supported_level",
        (f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_is_down",),
    ),
    "finalize-with-old-member": Mutation(
        "membership/upgrade_finalizer.py",
        "min([self.supported_level, *peer_levels])",
        "max([self.supported_level, *peer_levels])",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_runs_the_previous_version",
        ),
    ),
    "finalize-unknown-level": Mutation(
        "membership/upgrade_finalizer.py",
        "if level > self.supported_level:",
        "if False:",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_runs_the_previous_version",
        ),
    ),
    "finalize-unprepared": Mutation(
        "membership/upgrade_finalizer.py",
        'raise FinalizationError(f"not all members are prepared: {reason}") from None',
        "pass",
        (f"{_FINALIZATION}::test_level_is_not_raised_unless_every_data_directory_is_marked",),
    ),
    "finalize-race": Mutation(
        "membership/upgrade_finalizer.py",
        "if self._other_member_ids() != others:",
        "if False:",
        (f"{_FINALIZATION}::test_level_is_not_raised_if_a_member_is_added_meanwhile",),
    ),
    # Alarms and automatic compaction.
    "foreign-alarm": Mutation(
        "maintenance/quota_recovery.py",
        "if self._quota.has_raised_alarm and self._has_own_alarm():",
        "if self._has_own_alarm():",
        (f"{_ALARMS}::test_alarms_raised_by_an_operator_are_not_cleared",),
    ),
    "disarm-when-full": Mutation(
        "maintenance/quota_recovery.py",
        "if self._quota.excess_bytes():\n            if self._needs_defrag:",
        "if self._quota.excess_bytes() and self._needs_defrag:\n            if self._needs_defrag:",
        (
            f"{_ALARMS}::test_exceeded_quota_keeps_its_alarm_and_the_history_that_no_rule_releases",
            "tests/unit/maintenance/test_quota_recovery.py::test_the_log_says_how_much_must_go_for_the_alarm_to_end",
        ),
    ),
    "disarm-without-margin": Mutation(
        "maintenance/quota.py",
        "int(_CLEAR_ALARM_FRACTION * self.quota_bytes)",
        "self.quota_bytes",
        (
            "tests/unit/maintenance/test_quota_recovery.py::test_the_log_says_how_much_must_go_for_the_alarm_to_end",
        ),
    ),
    "disarm-when-disabled": Mutation(
        "server/member.py",
        "if config.reclaim_space:",
        "if True:",
        (f"{_ALARMS}::test_alarm_is_not_cleared_with_reclaim_space_disabled",),
    ),
    "disarm-connected-member": Mutation(
        "maintenance/quota_recovery.py",
        "alarm == NOSPACE and is_down and",
        "alarm == NOSPACE and",
        (
            f"{_ALARMS}::test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence",
        ),
    ),
    "disarm-restarting-member": Mutation(
        "maintenance/quota_recovery.py",
        "has_lost(member, _MEMBER_DOWN_TIMEOUT_S)",
        "has_lost(member, 0)",
        (
            f"{_ALARMS}::test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence",
        ),
    ),
    "disarm-by-follower": Mutation(
        "maintenance/quota_recovery.py",
        " and is_down and self._replica.is_ready_leader:",
        " and is_down:",
        (
            f"{_ALARMS}::test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence",
        ),
    ),
    "disarm-present-member": Mutation(
        "membership/promotion.py",
        "if member in self._membership.removed:",
        "if True:",
        (f"{_ALARMS}::test_alarms_raised_by_an_operator_are_not_cleared",),
    ),
    "full-disk-accepts-writes": Mutation(
        "maintenance/disk_full.py",
        "self._proposer.reject_requests(DiskFullError)",
        "pass",
        ("tests/unit/api/test_full_disk.py",),
    ),
    "quota-compacts-past-retention": Mutation(
        "maintenance/auto_compaction.py",
        "self._policy.max_compactable_revision(now, keyspace.revision)",
        "keyspace.revision",
        (f"{_ALARMS}::test_exceeded_quota_compacts_no_further_than_the_retention",),
    ),
    "quota-compacts-within-period": Mutation(
        "maintenance/auto_compaction.py",
        " in self._revision_samples if at <= now - self._period_s]",
        " in self._revision_samples]",
        (f"{_ALARMS}::test_exceeded_quota_keeps_its_alarm_and_the_history_that_no_rule_releases",),
    ),
    # Log truncation.
    "truncate-after-failed-flush": Mutation(
        "node/log_truncation.py",
        "error=error)\n            return\n",
        "error=error)\n",
        (
            "tests/unit/node/test_log_truncation.py::test_a_member_alone_keeps_next_to_nothing_but_all_that_is_not_flushed",
        ),
    ),
    "truncate-unflushed": Mutation(
        "node/log_truncation.py",
        "kept = flushed + 1",
        "kept = self._replica.raw.last_index + 1",
        (
            "tests/unit/node/test_log_truncation.py::test_truncation_keeps_the_entries_applied_during_a_flush",
        ),
    ),
    "truncate-followers-entries": Mutation(
        "node/log_truncation.py",
        "kept = min(kept, self._replica.raw.first_index)",
        "pass",
        (
            "tests/unit/node/test_log_truncation.py::test_what_is_in_memory_for_followers_stays_on_disk_too",
        ),
    ),
    "truncate-during-snapshot": Mutation(
        "node/log_truncation.py",
        "if needed is not None:",
        "if False:",
        (
            "tests/unit/node/test_log_truncation.py::test_more_is_kept_for_who_is_being_sent_a_snapshot_but_not_all",
        ),
    ),
    # Requests.
    "held-unbounded": Mutation(
        "api/interceptors.py",
        "self._remaining_buffer_bytes -= 5 + len(data)",
        "self._remaining_buffer_bytes -= 0",
        ("tests/unit/api/test_interceptors.py",),
    ),
    "stale-read": Mutation(
        "node/linearizable_read.py",
        "self._unapplied, self._replica.applied_index",
        "self._unapplied, self._replica.raw.applied",
        ("tests/unit/node/test_linearizable_read.py",),
    ),
    "applied-twice": Mutation(
        "node/proposer.py",
        "batches[number] = batch._replace(term=UNCERTAIN_TERM)",
        "pass",
        ("tests/unit/node/test_forwarding.py",),
    ),
    "old-expiries": Mutation(
        "node/proposer.py",
        "kept = [not _is_leader_only(request) for",
        "kept = [True for",
        ("tests/unit/node/test_lease_renewal.py",),
    ),
    "early-renewal": Mutation(
        "node/lease_renewal.py",
        "if found.is_full_ttl_logged:",
        "if True:",
        ("tests/unit/node/test_lease_renewal.py",),
    ),
    "stale-permissions": Mutation(
        "auth/store.py",
        "for role in roles}\n        self._mark_changed()",
        "for role in roles}",
        ("tests/unit/auth/test_store.py",),
    ),
    # The Python client.
    "client-write-repeated": Mutation(
        "client/transport.py",
        "if is_write and not _was_not_applied(status, method.requires_leader):",
        "if False:",
        (
            "tests/client/test_failover.py::test_write_whose_response_is_lost_is_unknown_and_not_repeated",
        ),
    ),
    "client-write-unprobed": Mutation(
        "client/transport.py",
        "(_MAX_SILENCE_BEFORE_WRITE_S if is_write else _MAX_TIMEOUT_S)",
        "_MAX_TIMEOUT_S",
        (
            "tests/client/test_failover.py::test_write_is_not_sent_to_a_member_that_froze_while_the_client_was_idle",
        ),
    ),
    "client-frozen-member-kept": Mutation(
        "client/transport.py",
        "await self._replace_if_unhealthy(connection)",
        "pass",
        ("tests/client/test_failover.py::test_read_leaves_a_frozen_member",),
    ),
    "client-slow-write-abandoned": Mutation(
        "client/transport.py",
        "        first = endpoints.index(suspect.endpoint) + 1",
        "        suspect.channel.close()\n        first = endpoints.index(suspect.endpoint) + 1",
        (
            "tests/client/test_failover.py::test_slow_write_is_not_abandoned_unless_another_member_is_healthy",
        ),
    ),
    "client-leader-not-required": Mutation(
        "client/transport.py",
        "_REQUIRE_LEADER if requires_leader else ()",
        "()",
        ("tests/client/test_failover.py::test_write_and_watch_leave_a_member_without_a_leader",),
    ),
    "client-token-kept": Mutation(
        "client/transport.py",
        "if self._token == token:",
        "if False:",
        ("tests/client/test_auth.py::test_calls_and_watches_authenticate_again",),
    ),
    "client-large-response-rejected": Mutation(
        "client/errors.py",
        "code in _REJECTING_CODES",
        'code in {*_REJECTING_CODES, "RESOURCE_EXHAUSTED"}',
        ("tests/client/test_store.py::test_size_limits_distinguish_request_from_response",),
    ),
    "client-scan-unpinned": Mutation(
        "client/store.py",
        "max(request.revision, 0) or response.header.revision",
        "0",
        ("tests/client/test_store.py::test_scan_reads_all_pages_at_one_revision",),
    ),
    "client-update-unconditional": Mutation(
        "client/store.py",
        "[unchanged], [write]",
        "[], [write]",
        ("tests/client/test_store.py::test_update_repeats_after_a_conflict_and_keeps_the_lease",),
    ),
    "client-namespace-open-ended": Mutation(
        "client/codec.py",
        "prefix_end(self.namespace)",
        "NO_END",
        ("tests/client/test_store.py::test_namespace_confines_every_range",),
    ),
    "client-watch-resumes-now": Mutation(
        "client/watch_stream.py",
        "if not subscription.request.start_revision:",
        "if False:",
        ("tests/client/test_watch.py::test_watch_without_events_resumes_where_it_started",),
    ),
    "client-watch-repeats": Mutation(
        "client/watch_stream.py",
        "subscription.request.start_revision = events[-1].kv.mod_revision + 1",
        "pass",
        ("tests/client/test_watch.py::test_watches_leave_a_frozen_member",),
    ),
    "client-watch-old-events": Mutation(
        "client/watch_stream.py",
        "if events[0].kv.mod_revision < start:",
        "if False:",
        ("tests/client/test_watch_protocol.py::test_lagging_member_does_not_move_a_watch_back",),
    ),
    "client-watch-moves-back": Mutation(
        "client/watch_stream.py",
        "if progress.header.revision < subscription.request.start_revision:",
        "if False:",
        ("tests/client/test_watch_protocol.py::test_lagging_member_does_not_move_a_watch_back",),
    ),
    "client-watch-overtaken-progress": Mutation(
        "client/watch_stream.py",
        "if watcher.follows_progress_request and",
        "if False and",
        (
            "tests/client/test_watch_protocol.py::test_progress_from_before_a_watch_does_not_skip_its_events",
        ),
    ),
    "client-watch-unsafe-progress": Mutation(
        "client/watch_stream.py",
        ">= _MIN_VERSION_WITH_SAFE_PROGRESS",
        ">= ()",
        (
            "tests/client/test_watch_protocol.py::test_progress_is_not_requested_from_a_release_that_reports_it_early",
        ),
    ),
    "client-watch-unbounded": Mutation(
        "client/watch_stream.py",
        "if subscription.buffered_bytes > MAX_BUFFER_BYTES:",
        "if False:",
        (
            "tests/client/test_watch.py::test_slow_consumer_has_a_bounded_buffer_and_delays_no_other",
        ),
    ),
    "client-session-no-margin": Mutation(
        "client/session.py",
        "self._ttl * (1 - SAFETY_MARGIN_TTL_FRACTION)",
        "self._ttl",
        ("tests/client/test_recipes.py::test_session_is_lost_before_its_lease_can_expire",),
    ),
    "client-session-from-response": Mutation(
        "client/session.py",
        "                self._renewed_at = sent_at",
        "                self._renewed_at = now()",
        ("tests/client/test_recipes.py::test_validity_counts_from_when_the_renewal_was_sent",),
    ),
    "client-session-revived": Mutation(
        "client/session.py",
        "if self._remaining():",
        "if True:",
        ("tests/client/test_recipes.py::test_late_renewal_does_not_revive_a_lost_session",),
    ),
    "client-lock-own-key-unchecked": Mutation(
        "client/lock.py",
        "if [each.create_revision for each in own] != [item.create_revision]:",
        "if False:",
        ("tests/client/test_recipes.py::test_waiter_whose_lease_is_gone_does_not_acquire",),
    ),
    "client-lock-always-first": Mutation(
        "client/lock.py",
        "is_first = not ahead",
        "is_first = True",
        ("tests/client/test_recipes.py::test_lock_is_granted_in_order_with_increasing_tokens",),
    ),
    "client-lock-fence-by-existence": Mutation(
        "client/lock.py",
        '"==", self.token, absolute',
        '">", 0, absolute',
        ("tests/client/test_recipes.py::test_lost_lock_is_reported_and_its_writes_are_fenced",),
    ),
    "client-lock-loss-unreported": Mutation(
        "client/lock.py",
        "if error is not None and kind is None:",
        "if False:",
        ("tests/client/test_recipes.py::test_lost_lock_is_reported_and_its_writes_are_fenced",),
    ),
    "client-proclaim-unfenced": Mutation(
        "client/lock.py",
        "txn([self.is_owner], [put]",
        "txn([], [put]",
        ("tests/client/test_recipes.py::test_deposed_leader_cannot_proclaim",),
    ),
    "client-cache-keeps-deleted": Mutation(
        "client/cache.py",
        "self.items, self.changed_at = items,",
        "self.items, self.changed_at = self.items | items,",
        ("tests/client/test_recipes.py::test_cache_lists_again_after_compaction",),
    ),
}
