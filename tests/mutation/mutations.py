# ruff: noqa: E501  # source lines and test IDs are kept whole, so that a search finds them
"""One-line bugs, each of which disables a safety check, and the tests that must catch them.

Add a mutation with every new condition that prevents a destructive or irreversible action.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Mutation:
    """A replacement of source text."""

    file: str
    """Relative to the package `rusd`."""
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
_RETENTION: Final = "tests/unit/archive/test_retention.py"
_FINALIZATION: Final = "tests/unit/upkeep/test_finalization_guards.py"
_ALARMS: Final = "tests/unit/upkeep/test_alarm_guards.py"

MUTATIONS: Final = {
    # Bootstrap.
    "wiped-bootstrap": Mutation(
        "node/newcomer.py",
        "if not self.was_member and 2 *",
        "if 2 *",
        (f"{_STARTUP}::test_corrupt_member_and_an_empty_one_do_not_bootstrap",),
    ),
    "half-bootstraps": Mutation(
        "node/newcomer.py",
        "answers.count(_NO_DATA)) > 1",
        "answers.count(_NO_DATA)) >= 1",
        (f"{_STARTUP}::test_half_of_the_members_do_not_bootstrap",),
    ),
    "silence-counts-as-empty": Mutation(
        "node/newcomer.py",
        "1 + answers.count(_NO_DATA)",
        "1 + len(answers)",
        (f"{_STARTUP}::test_half_of_the_members_do_not_bootstrap",),
    ),
    "quarantined-counts-as-empty": Mutation(
        "node/newcomer.py",
        "_PUT_ASIDE if self.was_member else _NO_DATA",
        "_NO_DATA",
        (f"{_STARTUP}::test_corrupt_member_and_an_empty_one_do_not_bootstrap",),
    ),
    "quarantined-bootstraps-alone": Mutation(
        "node/bootstrap.py",
        "newcomer.was_member and not others",
        "False",
        (f"{_STARTUP}::test_members_with_corrupt_data_do_not_bootstrap_an_empty_cluster",),
    ),
    "quarantine-forgotten": Mutation(
        "member.py",
        "identified(divergence.was_put_aside(data))",
        "identified(False)",
        (f"{_STARTUP}::test_members_with_corrupt_data_do_not_bootstrap_an_empty_cluster",),
    ),
    "wal-without-data-bootstraps": Mutation(
        "member.py",
        "identified(was_member=True)",
        "identified(was_member=False)",
        (
            f"{_STARTUP_SLOW}::test_members_with_a_wal_do_not_bootstrap_while_their_data_disk_is_missing",
        ),
    ),
    "existing-bootstraps": Mutation(
        "node/bootstrap.py",
        '    if config.initial_cluster_state == "existing":\n',
        '    if config.initial_cluster_state == "existing" and running:\n',
        (f"{_STARTUP_SLOW}::test_member_does_not_bootstrap_if_the_cluster_to_join_is_unreachable",),
    ),
    "removed-bootstraps": Mutation(
        "node/bootstrap.py",
        "local is None and not _is_of(running, founder(config))",
        "local is None",
        (f"{_STARTUP_SLOW}::test_removed_member_neither_rejoins_nor_bootstraps",),
    ),
    "removed-starts-as-founder": Mutation(
        "node/bootstrap.py",
        "if identity.cluster_id != running.header.cluster_id or local is None:",
        "if False:",
        (f"{_STARTUP_SLOW}::test_removed_member_neither_rejoins_nor_bootstraps",),
    ),
    "bootstraps-beside-restored": Mutation(
        "node/bootstrap.py",
        "if identity.cluster_id == running.header.cluster_id and (",
        "if (",
        (
            "tests/unit/node/test_bootstrap.py::test_only_a_majority_knows_that_a_founder_was_never_started",
        ),
    ),
    "forces-new-cluster-again": Mutation(
        "member.py",
        "identity is None and not forced.exists()",
        "identity is None",
        (
            f"{_STARTUP_SLOW}::test_force_new_cluster_left_in_the_flags_does_not_remove_members_again",
        ),
    ),
    # Rejoin and promotion.
    "rejoin-token": Mutation(
        "upkeep/replacement.py",
        "if found != token:",
        "if not found:",
        (f"{_STARTUP}::test_rejoin_is_rejected_unless_the_requester_listens_at_the_peer_url",),
    ),
    "rejoin-token-not-fetched": Mutation(
        "upkeep/replacement.py",
        "            await self._check_token(token, lost)\n",
        "",
        (f"{_STARTUP}::test_rejoin_is_rejected_unless_the_requester_listens_at_the_peer_url",),
    ),
    "rejoin-no-quorum": Mutation(
        "upkeep/replacement.py",
        "            await self._confirm_majority()\n",
        "",
        (
            f"{_STARTUP}::test_member_without_its_wal_keeps_its_data_unless_the_others_have_a_quorum",
        ),
    ),
    "rejoin-while-connected": Mutation(
        "upkeep/replacement.py",
        " or self._peers.active_since(id_) is not None",
        "",
        (f"{_STARTUP_SLOW}::test_connected_member_is_not_replaced_by_a_process_at_its_peer_url",),
    ),
    "rejoin-replaces-unstarted": Mutation(
        "upkeep/replacement.py",
        "if id_ in self._membership.members and not lost.clientURLs:",
        "if False:",
        (f"{_STARTUP_SLOW}::test_learner_added_by_an_operator_keeps_its_id_and_is_not_promoted",),
    ),
    "rejoin-served-when-disabled": Mutation(
        "member.py",
        "if config.auto_rejoin:\n            self._replacement",
        "if True:\n            self._replacement",
        (f"{_STARTUP_SLOW}::test_cluster_with_auto_rejoin_disabled_replaces_no_member",),
    ),
    "rejoin-asked-when-disabled": Mutation(
        "member.py",
        "newcomer if config.auto_rejoin else None",
        "newcomer",
        (f"{_STARTUP_SLOW}::test_wiped_member_with_auto_rejoin_disabled_exits",),
    ),
    "join-rejoins-when-disabled": Mutation(
        "node/joining.py",
        "if not self._config.auto_rejoin:",
        "if False:",
        (f"{_STARTUP_SLOW}::test_wiped_member_with_auto_rejoin_disabled_exits",),
    ),
    "wiped-keeps-its-id": Mutation(
        "node/bootstrap.py",
        "    if member.clientURLs:\n",
        "    if False:\n",
        (f"{_STARTUP_SLOW}::test_wiped_member_with_auto_rejoin_disabled_exits",),
    ),
    "lagging-peer-is-trusted": Mutation(
        "node/bootstrap.py",
        "is_founding or len(running.members) == 2",
        "True",
        (
            "tests/unit/node/test_bootstrap.py::test_only_a_majority_knows_that_a_founder_was_never_started",
        ),
    ),
    "removed-rejoins": Mutation(
        "member.py",
        "if begin_anew and await has_successor(own, self.peers.urls, self._environment.ask):",
        "if begin_anew:",
        (f"{_STARTUP_SLOW}::test_removed_member_neither_rejoins_nor_bootstraps",),
    ),
    "one-peer-removes": Mutation(
        "member.py",
        "len(self._refused_by) >= min(2, len(self.membership.members) - 1)",
        "True",
        (f"{_STARTUP_SLOW}::test_member_forced_into_its_own_cluster_does_not_stop_the_others",),
    ),
    "even-voters": Mutation(
        "upkeep/replacement.py",
        "% 2 == 0 or len(joining) > 1",
        "% 2 == 1 or len(joining) > 1",
        (f"{_STARTUP}::test_joining_member_is_not_promoted_to_an_even_number_of_voters",),
    ),
    "promotes-at-any-count": Mutation(
        "upkeep/replacement.py",
        "if joining and (len(membership.voters) % 2 == 0 or len(joining) > 1):",
        "if joining:",
        (f"{_STARTUP}::test_joining_member_is_not_promoted_to_an_even_number_of_voters",),
    ),
    "promotes-operators-learner": Mutation(
        "upkeep/replacement.py",
        "membership.origin(learner), []",
        "membership.origin(learner) or Origin.JOINS, []",
        (f"{_STARTUP_SLOW}::test_learner_added_by_an_operator_keeps_its_id_and_is_not_promoted",),
    ),
    # Quarantine.
    "quarantine-on-any-error": Mutation(
        "server.py",
        "        and is_damage(damage_in(error) or error)\n",
        "",
        (f"{_STARTUP_SLOW}::test_startup_failure_other_than_corruption_does_not_quarantine",),
    ),
    "quarantine-without-rejoin": Mutation(
        "server.py",
        "        and can_rejoin(config)\n",
        "",
        (f"{_STARTUP_SLOW}::test_corrupt_member_that_cannot_rejoin_leaves_its_data_in_place",),
    ),
    "quarantine-when-disabled": Mutation(
        "node/newcomer.py",
        "return config.auto_rejoin and (",
        "return (",
        (f"{_STARTUP_SLOW}::test_corrupt_member_that_cannot_rejoin_leaves_its_data_in_place",),
    ),
    "quarantine-only-member": Mutation(
        "node/newcomer.py",
        "len(config.initial_cluster) > 1 or",
        "len(config.initial_cluster) > 0 or",
        (f"{_STARTUP_SLOW}::test_corrupt_member_that_cannot_rejoin_leaves_its_data_in_place",),
    ),
    "quarantine-repeated": Mutation(
        "server.py",
        "        and blocking_aside(Path(config.data_dir)) is None\n",
        "",
        (
            f"{_STARTUP_SLOW}::test_quarantine_keeps_the_corrupt_data_and_is_not_repeated_on_the_same_day",
        ),
    ),
    "quarantine-unbounded": Mutation(
        "storage/divergence.py",
        "asides[0] if len(asides) >= _MOST else None",
        "None",
        ("tests/unit/storage/test_divergence.py",),
    ),
    "quarantine-deletes": Mutation(
        "storage/divergence.py",
        '(data / "member").rename(aside / "member")',
        'shutil.rmtree(data / "member")',
        (
            f"{_STARTUP_SLOW}::test_quarantine_keeps_the_corrupt_data_and_is_not_repeated_on_the_same_day",
        ),
    ),
    "quarantine-without-quorum": Mutation(
        "member.py",
        "await check_replaceable(damage, membership, own.ask)",
        "pass",
        (
            f"{_STARTUP}::test_member_without_its_wal_keeps_its_data_unless_the_others_have_a_quorum",
        ),
    ),
    "quarantine-on-any-response": Mutation(
        "node/newcomer.py",
        "if str(error) == UNKNOWN:",
        "if True:",
        (
            f"{_STARTUP}::test_member_without_its_wal_keeps_its_data_unless_the_others_have_a_quorum",
        ),
    ),
    "quarantine-diverged-when-disabled": Mutation(
        "member.py",
        "ends.diverged if config.auto_rejoin else None",
        "ends.diverged",
        (
            f"{_STARTUP_SLOW}::test_member_on_an_old_disk_copy_is_not_quarantined_with_auto_rejoin_disabled",
        ),
    ),
    "divergence-forgotten": Mutation(
        "upkeep/divergence.py",
        "            keep_divergence(data, divergence)\n",
        "            pass\n",
        (
            "tests/unit/upkeep/test_divergence.py::test_member_with_an_old_copy_of_its_disk_serves_no_clients",
        ),
    ),
    "diverged-streams": Mutation(
        "api/gate.py",
        "if self._replica.divergence is not None and method.path not in _OF_DIVERGED:",
        "if False:",
        (
            "tests/unit/upkeep/test_divergence.py::test_member_with_an_old_copy_of_its_disk_serves_no_clients",
        ),
    ),
    # The archive.
    "retention": Mutation(
        "archive/tidying.py",
        "part.last < first.after",
        "part.last <= first.last",
        (f"{_RETENTION}::test_retention_keeps_everything_that_the_recovery_window_needs",),
    ),
    "retention-deletes-needed-base": Mutation(
        "archive/tidying.py",
        "*older[:-1]",
        "*older",
        (f"{_RETENTION}::test_retention_keeps_everything_that_the_recovery_window_needs",),
    ),
    "retention-ignores-window": Mutation(
        "archive/tidying.py",
        "if base.time <= since]",
        "if base.time]",
        (f"{_RETENTION}::test_retention_deletes_no_history",),
    ),
    "retention-when-disabled": Mutation(
        "archive/tidying.py",
        "now - keep if keep else 0.0",
        "now - keep",
        (f"{_RETENTION}::test_retention_deletes_no_history",),
    ),
    "retention-trusts-clock": Mutation(
        "archive/tidying.py",
        "    now = min(now, max((each.written_at for each in found), default=now))\n",
        "",
        (f"{_RETENTION}::test_retention_deletes_no_history",),
    ),
    "retention-of-other-cluster": Mutation(
        "archive/tidying.py",
        "in line_of(everything, name):",
        "in everything:",
        (f"{_RETENTION}::test_retention_leaves_the_backups_of_another_cluster_alone",),
    ),
    "retention-of-live-source": Mutation(
        "archive/tidying.py",
        "if timeline.name != name and timeline in ends:",
        "if False:",
        (f"{_RETENTION}::test_restored_cluster_leaves_the_backups_of_its_source_alone",),
    ),
    "retention-of-recent-source": Mutation(
        "archive/tidying.py",
        " and timeline.written_at < since",
        "",
        (f"{_RETENTION}::test_restored_cluster_leaves_the_backups_of_its_source_alone",),
    ),
    "retention-of-own-timeline": Mutation(
        "archive/tidying.py",
        "bool(keep) and timeline.name != name and",
        "bool(keep) and",
        (
            "tests/unit/archive/test_names.py::test_retention_keeps_the_last_base_of_a_cluster_that_was_down_too_long",
        ),
    ),
    "merge-across-gap": Mutation(
        "archive/tidying.py",
        "part.after > max(each.last for each in group)",
        "False",
        (
            f"{_RETENTION}::test_gap_in_the_archive_is_followed_by_a_base_backup_and_is_never_restored",
        ),
    ),
    "merge-deletes-unmerged": Mutation(
        "archive/names.py",
        "return joined.after <= self.after and self.last <= joined.last and self.time <= joined.time",
        "return True",
        (f"{_RETENTION}::test_change_that_arrives_after_its_hour_was_merged_is_kept",),
    ),
    "base-after-gap": Mutation(
        "archive/archiver.py",
        "and self._keyspace.compacted <= end",
        "and True",
        (
            f"{_RETENTION}::test_gap_in_the_archive_is_followed_by_a_base_backup_and_is_never_restored",
        ),
    ),
    "plaintext-base-kept": Mutation(
        "archive/archiver.py",
        "and found.bases[-1].is_encrypted >= encrypts",
        "and True",
        (f"{_RETENTION}::test_no_plaintext_is_uploaded_or_needed_once_encryption_is_enabled",),
    ),
    "old-disk-continues-timeline": Mutation(
        "archive/archiver.py",
        " or (end is not None and end > self._keyspace.revision)",
        "",
        (
            f"{_RETENTION}::test_member_on_an_old_disk_copy_does_not_mix_its_history_into_the_archive",
        ),
    ),
    "spool-plaintext": Mutation(
        "archive/uploads.py",
        "if part is None or part.is_encrypted < codec.encrypts:",
        "if part is None:",
        (f"{_RETENTION}::test_no_plaintext_is_uploaded_or_needed_once_encryption_is_enabled",),
    ),
    "restore-one-more": Mutation(
        "archive/contents.py",
        "REVISION.pack(self._until.revision + 1, 0)",
        "REVISION.pack(self._until.revision + 2, 0)",
        ("tests/unit/archive/test_archiver.py::test_each_moment_comes_back",),
    ),
    # Finalization.
    "manual-finalize": Mutation(
        "upkeep/finalization.py",
        "elif self.left == 0 and",
        "elif not self.left and",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay",
        ),
    ),
    "finalize-when-disabled": Mutation(
        "upkeep/finalization.py",
        "if self._able_since is None or not self._wait:",
        "if self._able_since is None:",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay",
        ),
    ),
    "finalize-before-delay": Mutation(
        "upkeep/finalization.py",
        "self._able_since + self._wait -",
        "self._able_since -",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay",
        ),
    ),
    "finalize-by-follower": Mutation(
        "upkeep/finalization.py",
        "if not self._replica.in_charge or ",
        "if ",
        (f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_is_down",),
    ),
    "finalize-countdown-continues": Mutation(
        "upkeep/finalization.py",
        " or self._attainable() <= self._level.number:",
        ":",
        (f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_is_down",),
    ),
    "finalize-with-member-down": Mutation(
        "upkeep/finalization.py",
        "self._peers.level_of(member) or 0",
        "self._peers.level_of(member) or self.known",
        (f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_is_down",),
    ),
    "finalize-with-old-member": Mutation(
        "upkeep/finalization.py",
        "min([self.known, *known])",
        "max([self.known, *known])",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_runs_the_previous_version",
        ),
    ),
    "finalize-unknown-level": Mutation(
        "upkeep/finalization.py",
        "if number > self.known:",
        "if False:",
        (
            f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_runs_the_previous_version",
        ),
    ),
    "finalize-unprepared": Mutation(
        "upkeep/finalization.py",
        'raise FinalizationError(f"not all members are prepared: {reason}") from None',
        "pass",
        (f"{_FINALIZATION}::test_level_is_not_raised_unless_every_data_directory_is_marked",),
    ),
    "finalize-race": Mutation(
        "upkeep/finalization.py",
        "if self._others() != others:",
        "if False:",
        (f"{_FINALIZATION}::test_level_is_not_raised_if_a_member_is_added_meanwhile",),
    ),
    # Alarms and automatic compaction.
    "foreign-alarm": Mutation(
        "upkeep/reclaiming.py",
        "if self._quota.raised and self._has_alarm():",
        "if self._has_alarm():",
        (f"{_ALARMS}::test_alarms_raised_by_an_operator_are_not_cleared",),
    ),
    "disarm-when-full": Mutation(
        "upkeep/reclaiming.py",
        "if self._quota.excess():\n            if self._owes:",
        "if self._quota.excess() and self._owes:\n            if self._owes:",
        (
            f"{_ALARMS}::test_exceeded_quota_keeps_its_alarm_and_the_history_that_no_rule_releases",
            "tests/unit/upkeep/test_reclaiming.py::test_the_log_says_how_much_must_go_for_the_alarm_to_end",
        ),
    ),
    "disarm-without-margin": Mutation(
        "upkeep/quota.py",
        "int(_ROOM * self.most)",
        "self.most",
        (
            "tests/unit/upkeep/test_reclaiming.py::test_the_log_says_how_much_must_go_for_the_alarm_to_end",
        ),
    ),
    "disarm-when-disabled": Mutation(
        "member.py",
        "if config.reclaim_space:",
        "if True:",
        (f"{_ALARMS}::test_alarm_is_not_cleared_with_reclaim_space_disabled",),
    ),
    "disarm-connected-member": Mutation(
        "upkeep/reclaiming.py",
        "alarm == NOSPACE and is_lost and",
        "alarm == NOSPACE and",
        (
            f"{_ALARMS}::test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence",
        ),
    ),
    "disarm-restarting-member": Mutation(
        "upkeep/reclaiming.py",
        "has_lost(member, _PATIENCE)",
        "has_lost(member, 0)",
        (
            f"{_ALARMS}::test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence",
        ),
    ),
    "disarm-by-follower": Mutation(
        "upkeep/reclaiming.py",
        " and is_lost and self._replica.in_charge:",
        " and is_lost:",
        (
            f"{_ALARMS}::test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence",
        ),
    ),
    "disarm-present-member": Mutation(
        "upkeep/replacement.py",
        "if member in self._membership.removed:",
        "if True:",
        (f"{_ALARMS}::test_alarms_raised_by_an_operator_are_not_cleared",),
    ),
    "full-disk-accepts-writes": Mutation(
        "upkeep/disk_space.py",
        "self._pipeline.refuse(DiskFullError)",
        "pass",
        ("tests/unit/api/test_full_disk.py",),
    ),
    "quota-compacts-past-retention": Mutation(
        "upkeep/auto_compaction.py",
        "self._policy.allowed(now, keyspace.revision)",
        "keyspace.revision",
        (f"{_ALARMS}::test_exceeded_quota_compacts_no_further_than_the_retention",),
    ),
    "quota-compacts-within-period": Mutation(
        "upkeep/auto_compaction.py",
        " in self._samples if at <= now - self._period]",
        " in self._samples]",
        (f"{_ALARMS}::test_exceeded_quota_keeps_its_alarm_and_the_history_that_no_rule_releases",),
    ),
    # Log truncation.
    "truncate-after-failed-flush": Mutation(
        "upkeep/truncation.py",
        "error=error)\n            return\n",
        "error=error)\n",
        (
            "tests/unit/upkeep/test_truncation.py::test_a_member_alone_keeps_next_to_nothing_but_all_that_is_not_flushed",
        ),
    ),
    "truncate-unflushed": Mutation(
        "upkeep/truncation.py",
        "kept = flushed + 1",
        "kept = self._replica.raw.last_index + 1",
        (
            "tests/unit/upkeep/test_truncation.py::test_truncation_keeps_the_entries_applied_during_a_flush",
        ),
    ),
    "truncate-followers-entries": Mutation(
        "upkeep/truncation.py",
        "kept = min(kept, self._replica.raw.first_index)",
        "pass",
        (
            "tests/unit/upkeep/test_truncation.py::test_what_is_in_memory_for_followers_stays_on_disk_too",
        ),
    ),
    "truncate-during-snapshot": Mutation(
        "upkeep/truncation.py",
        "if needed is not None:",
        "if False:",
        (
            "tests/unit/upkeep/test_truncation.py::test_more_is_kept_for_who_is_being_sent_a_snapshot_but_not_all",
        ),
    ),
    # Requests.
    "held-unbounded": Mutation(
        "api/gate.py",
        "self._room -= 5 + len(data)",
        "self._room -= 0",
        ("tests/unit/api/test_gate.py",),
    ),
    "stale-read": Mutation(
        "node/reads.py",
        "self._unapplied, self._replica.applied_index",
        "self._unapplied, self._replica.raw.applied",
        ("tests/unit/node/test_reads.py",),
    ),
    "applied-twice": Mutation(
        "node/pipeline.py",
        "self._pending[number] = batch._replace(term=_UNCERTAIN)",
        "pass",
        ("tests/unit/node/test_forwarding.py",),
    ),
    "old-expiries": Mutation(
        "node/pipeline.py",
        "kept = [not _leaders_alone(request) for",
        "kept = [True for",
        ("tests/unit/upkeep/test_renewals.py",),
    ),
    "early-renewal": Mutation(
        "upkeep/renewals.py",
        "if found.logged_in_full:",
        "if True:",
        ("tests/unit/upkeep/test_renewals.py",),
    ),
    "stale-permissions": Mutation(
        "auth/store.py",
        "for role in roles}\n        self._changed()",
        "for role in roles}",
        ("tests/unit/auth/test_store.py",),
    ),
}
