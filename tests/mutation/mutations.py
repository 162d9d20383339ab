"""One-line bugs, each of which disables a safety check, and the tests that must catch them.

Add a mutation with every new condition that prevents a destructive or irreversible action.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class SourceMutation:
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
_STARTUP_SLOW: Final = "tests/integration/cluster/test_startup_guards.py"
_FAULTS: Final = "tests/faults/test_faults.py::test_member_survives_the_faults_of_past_bugs"
_SUMMARY: Final = "tests/unit/maintenance/test_summary_check.py"
_DECISION: Final = "tests/unit/membership/test_decision.py"
_CONFLICTS: Final = "tests/unit/membership/test_conflicts.py"
_HISTORY: Final = "tests/unit/raft/test_history.py"
_RETENTION: Final = "tests/unit/extensions/archive/test_retention.py"
_TAKEOVER: Final = "tests/unit/extensions/archive/test_takeover.py"
_CATALOG: Final = "tests/unit/extensions/archive/test_catalog.py"
_LEADER: Final = "tests/unit/extensions/archive/test_leader.py"
_RESTORE: Final = "tests/unit/extensions/archive/test_restore.py"
_FINALIZATION: Final = "tests/unit/membership/test_finalization_guards.py"
_ALARMS: Final = "tests/unit/maintenance/test_alarm_guards.py"
_RESERVE: Final = "tests/unit/statemachine/test_space_reserve.py"
_PREFIX_QUOTAS: Final = "tests/unit/mvcc/store/test_prefix_quotas.py"
_STORE: Final = "tests/integration/cluster/test_object_store.py"
_DIRECTORY: Final = "tests/unit/extensions/archive/objectstore/test_directory.py"
_ROOT_PASSWORD: Final = "tests/unit/server/test_root_password.py"
_SCALING: Final = "tests/unit/membership/test_scaling.py"
_STATEFULSET: Final = "tests/sim/test_statefulset.py"
_HOOK: Final = "tests/integration/helm/test_commands.py"
_APPLY_STEPS: Final = "tests/unit/statemachine/test_apply_steps.py"
_APPLY_MEMORY: Final = "tests/unit/statemachine/test_apply_memory.py"
_ROLE: Final = "tests/unit/statemachine/test_standby.py"
_FOLLOW: Final = "tests/integration/standby/test_follow.py"
_SERVE: Final = "tests/integration/standby/test_serve.py"
_SWITCHOVER: Final = "tests/integration/standby/test_switchover.py"
_PREFLIGHT: Final = "tests/integration/standby/test_preflight.py"
_SOURCE_LEASES: Final = "tests/integration/standby/test_source_leases.py"
_STANDBY_OFF: Final = "tests/integration/standby/test_extension_off.py"
_EXTENSION_AUTH: Final = "tests/unit/extensions/test_authentication.py"
_STANDBY_AUTH: Final = "tests/integration/standby/test_permissions.py"

MUTATIONS: Final = {
    "sole-voter-ignores-read-replicas": SourceMutation(
        "node/replica.py",
        "return self.applied_index >= shared",
        "return True",
        (
            "tests/sim/test_read_replicas.py::test_sole_voter_reads_what_a_read_replica_acknowledged_first",
        ),
    ),
    # The root password, and volumes of etcd.
    "root-password-with-member-permissions": SourceMutation(
        "server/root_password.py",
        "ProposalWaiter(identity=None)",
        "ProposalWaiter()",
        (f"{_ROOT_PASSWORD}::test_late_request_cannot_change_the_password_once_auth_is_enabled",),
    ),
    "root-password-serves-early": SourceMutation(
        "server/services.py",
        "bool(self._config.root_password)",
        "False",
        (f"{_ROOT_PASSWORD}::test_calls_are_rejected_until_auth_is_enabled",),
    ),
    "starts-empty-above-etcd-data": SourceMutation(
        "server/run.py",
        "reject_overlooked_etcd_data(data_dir, data_dir)",
        "pass",
        (
            "tests/unit/backup/test_etcd_import.py::test_member_does_not_start_empty_above_etcd_data",
        ),
    ),
    "converts-over-rusd-data": SourceMutation(
        "backup/etcd_import.py",
        "has_rusd_data(data) and not is_interrupted",
        "False",
        ("tests/unit/backup/test_etcd_import.py",),
    ),
    "converts-over-used-log": SourceMutation(
        "backup/etcd_import.py",
        " and not any(entries for entries, _ in frames)",
        "",
        ("tests/unit/backup/test_etcd_import.py",),
    ),
    "converts-over-old-wal": SourceMutation(
        "backup/etcd_import.py",
        "if is_foreign_wal(data, wal):",
        "if False:",
        ("tests/unit/backup/test_etcd_import.py",),
    ),
    "restore-deletes-used-wal": SourceMutation(
        "storage/restore_staging.py",
        " and _is_new_wal(wal_dir)",
        "",
        ("tests/unit/storage/test_restore_staging.py",),
    ),
    "restore-deletes-other-wal": SourceMutation(
        "storage/restore_staging.py",
        "exists(staging) and _is_new",
        "_is_new",
        ("tests/unit/storage/test_restore_staging.py",),
    ),
    "starts-on-killed-restore": SourceMutation(
        "storage/restore_staging.py",
        'exists(staging) and not exists(data_dir / "member")',
        "False",
        ("tests/unit/storage/test_restore_staging.py",),
    ),
    # The Helm chart's hook and init container.
    "scales-to-zero": SourceMutation(
        "membership/scaling.py",
        "if voters.count < 1:",
        "if False:",
        (f"{_SCALING}::test_unsafe_scaling_is_refused",),
    ),
    "scales-another-cluster": SourceMutation(
        "membership/scaling.py",
        "if not staying:",
        "if False:",
        (f"{_SCALING}::test_unsafe_scaling_is_refused",),
    ),
    "scales-down-to-a-missing-member": SourceMutation(
        "membership/scaling.py",
        "    if missing:\n",
        "    if False:\n",
        (f"{_SCALING}::test_unsafe_scaling_is_refused",),
    ),
    "scales-down-to-unfit-members": SourceMutation(
        "membership/scaling.py",
        "    _check_remaining_voters(state, staying)\n",
        "",
        (f"{_SCALING}::test_no_voter_is_removed_while_a_remaining_member_is_unfit",),
    ),
    "scaling-removes-a-working-voter-first": SourceMutation(
        "membership/scaling.py",
        "each.ID in state.serving_ids)",
        "0)",
        (f"{_STATEFULSET}::test_scale_down_removes_a_failed_member_first",),
    ),
    "scaling-removes-other-members": SourceMutation(
        "membership/scaling.py",
        "pattern.fullmatch(",
        "pattern.match(",
        (f"{_SCALING}::test_members_outside_the_statefulset_are_never_removed",),
    ),
    "scaling-trusts-a-client-url": SourceMutation(
        "membership/scaling.py",
        "if (header.cluster_id, header.member_id) == (cluster_id, member.ID):",
        "if True:",
        (
            f"{_STATEFULSET}::test_scale_down_is_refused_if_another_member_responds_for_a_remaining_one",
        ),
    ),
    "scaling-overlooks-corruption": SourceMutation(
        "membership/scaling.py",
        "if each.alarm == rpc.CORRUPT",
        "if False",
        (
            f"{_STATEFULSET}::test_scale_down_is_refused_while_a_remaining_member_has_a_corrupt_alarm",
        ),
    ),
    "scales-without-a-quorum": SourceMutation(
        "cli/ctl/statefulset.py",
        "if is_resized and is_unreachable:",
        "if False:",
        (f"{_HOOK}::test_scale_needs_the_cluster_only_to_change_its_size",),
    ),
    "changes-the-members-of-etcd": SourceMutation(
        "membership/login.py",
        "    _require_rusd(connection, token)\n",
        "",
        (f"{_HOOK}::test_scale_fails_on_etcd_and_changes_no_member",),
    ),
    "upgrades-an-unidentified-server": SourceMutation(
        "cli/ctl/statefulset.py",
        "if is_listening and not current_replicas:",
        "if False:",
        (f"{_HOOK}::test_scale_fails_on_an_unidentified_server_that_the_chart_did_not_install",),
    ),
    "hook-hides-a-failure": SourceMutation(
        "cli/ctl/statefulset.py",
        "if current_replicas != replicas and not is_unreachable:",
        "if False:",
        (f"{_HOOK}::test_scale_fails_if_the_membership_was_not_changed",),
    ),
    "restores-over-data": SourceMutation(
        "cli/ctl/statefulset.py",
        "not is_unused_volume(Path(data_dir))",
        "False",
        (f"{_HOOK}::test_init_restores_only_an_empty_pod_of_a_cluster_that_is_not_running",),
    ),
    "restores-into-a-running-cluster": SourceMutation(
        "cli/ctl/statefulset.py",
        "status == 200",
        "status == 0",
        (f"{_HOOK}::test_init_restores_only_an_empty_pod_of_a_cluster_that_is_not_running",),
    ),
    # Applying entries.
    "apply-unawaited-response": SourceMutation(
        "statemachine/apply.py",
        "is_awaited=False",
        "is_awaited=True",
        (f"{_APPLY_MEMORY}::test_large_response_is_dropped_and_its_write_is_applied",),
    ),
    "apply-txn-depends-on-batch": SourceMutation(
        "mvcc/execution/txn_executor.py",
        "in_next_batch(partial(apply_small_txn, keyspace, plan))",
        "_execute(keyspace, plan, is_large=True)",
        (f"{_APPLY_STEPS}::test_replay_from_any_step_writes_the_same_rows",),
    ),
    "apply-lease-depends-on-batch": SourceMutation(
        "statemachine/apply.py",
        "if len(lease.keys) > self.keyspace.limits.rules.max_small_request_keys:",
        "if not self.keyspace.has_room_for(len(lease.keys)):",
        (f"{_APPLY_STEPS}::test_replay_from_any_step_writes_the_same_rows",),
    ),
    "apply-changed-rule": SourceMutation(
        "runtime/replicated_rules.py",
        "MAX_COPIED_BYTES = 16 << 20",
        "MAX_COPIED_BYTES = 17 << 20",
        (
            "tests/unit/runtime/test_feature_levels.py::test_released_identifiers_keep_their_numbers",
        ),
    ),
    "apply-entry-budget": SourceMutation(
        "mvcc/store/response_budget.py",
        "self._entry_remaining_bytes -= len(part)",
        "pass",
        (f"{_APPLY_MEMORY}::test_large_response_is_dropped_and_its_write_is_applied",),
    ),
    "apply-unchecked-range": SourceMutation(
        "mvcc/execution/txn.py",
        "    _check_ranges(keyspace, branch)\n",
        "",
        (f"{_APPLY_MEMORY}::test_unreadable_revision_rejects_its_transaction_on_every_member",),
    ),
    "apply-cache-growth": SourceMutation(
        "mvcc/store/state.py",
        "if self.pending.changed_keys and self._is_young_cache_full():",
        "if False:",
        (f"{_APPLY_MEMORY}::test_compare_of_values_does_not_keep_them",),
    ),
    "prefetch-stale-value": SourceMutation(
        "mvcc/store/state.py",
        "if meta is not None and meta.startswith(row):",
        "if True:",
        ("tests/unit/api/test_prefetch.py::test_prefetch_discards_values_that_changed",),
    ),
    "apply-discarded-changes": SourceMutation(
        "mvcc/watch/hub.py",
        "delivery = self._mark_all_unsynced(oldest_revision(transactions))",
        "return",
        (f"{_APPLY_MEMORY}::test_puts_that_keep_values_take_bounded_memory_and_reach_watchers",),
    ),
    # Standby clusters.
    "standby-stale-version": SourceMutation(
        "statemachine/standby.py",
        "is_current = update.version == state.version",
        "is_current = True",
        (f"{_ROLE}::test_only_the_first_of_abort_and_promotion_has_an_effect",),
    ),
    "standby-seeds-over-data": SourceMutation(
        "statemachine/standby.py",
        "return self.is_pristine",
        "return True",
        (f"{_ROLE}::test_cluster_with_data_cannot_be_seeded",),
    ),
    "standby-promoted-undrained": SourceMutation(
        "statemachine/standby.py",
        "if transition.revision not in (0, self._keyspace.revision):",
        "if False:",
        (f"{_ROLE}::test_promotion_needs_its_phase_and_the_drained_revision",),
    ),
    "standby-promoted-without-copy": SourceMutation(
        "statemachine/standby.py",
        "return old.has_copy and (",
        "return (",
        (f"{_ROLE}::test_incomplete_copy_can_be_neither_followed_nor_promoted",),
    ),
    "standby-demoted-without-fence": SourceMutation(
        "statemachine/standby.py",
        " and new.fence in self.fences()",
        "",
        (f"{_ROLE}::test_primary_becomes_a_standby_only_under_its_fence",),
    ),
    "standby-copy-is-fenced": SourceMutation(
        "statemachine/standby.py",
        "            raise FenceRejectedError",
        "            pass",
        (f"{_ROLE}::test_standby_cannot_be_fenced",),
    ),
    "standby-outdated-fence": SourceMutation(
        "statemachine/standby.py",
        " or is_outdated:",
        ":",
        (f"{_ROLE}::test_fence_is_rejected_only_if_it_predates_the_promotion",),
    ),
    "standby-conflicting-events": SourceMutation(
        "statemachine/standby.py",
        "if conflict := find_conflict(keyspace, events):",
        'if conflict := "":',
        (f"{_ROLE}::test_conflicting_revision_is_not_applied",),
    ),
    "standby-lease-with-keys-removed": SourceMutation(
        "statemachine/standby.py",
        " and not self._lessor.get(lease).keys",
        "",
        (f"{_ROLE}::test_standby_never_deletes_a_leases_keys_by_itself",),
    ),
    "standby-reseed-over-other-history": SourceMutation(
        "extensions/standby/seed.py",
        "    if differing:",
        "    if False:",
        (f"{_FOLLOW}::test_standby_stops_when_etcd_was_restored",),
    ),
    "standby-last-revision-unchecked": SourceMutation(
        "extensions/standby/follower.py",
        "if own != theirs:",
        "if False:",
        (f"{_FOLLOW}::test_standby_stops_when_etcd_was_restored",),
    ),
    "standby-incarnation-unchecked": SourceMutation(
        "extensions/standby/monitor.py",
        "remote.incarnation != source.incarnation",
        "False",
        (f"{_FOLLOW}::test_standby_stops_when_rusd_was_restored_to_the_same_data",),
    ),
    "standby-mismatch-ignored": SourceMutation(
        "extensions/standby/verify.py",
        "if mine != found:",
        "if False:",
        (f"{_FOLLOW}::test_mismatch_stops_the_standby_and_blocks_promotion",),
    ),
    "standby-forwarded-unauthorized": SourceMutation(
        "extensions/standby/forwarding.py",
        "context.applied.check_permission(request.kind, identity, request.parsed)",
        "pass",
        (f"{_SERVE}::test_forwarding_enforces_the_callers_current_permissions",),
    ),
    "standby-administered-without-users": SourceMutation(
        "extensions/standby/availability.py",
        "None if self._role.state.has_copy else rejection_status",
        "None",
        (f"{_STANDBY_AUTH}::test_standby_without_users_yet_rejects_every_change",),
    ),
    "standby-copies-auth-under-fence": SourceMutation(
        "extensions/standby/users.py",
        "if source.has_fragile_fence and",
        "if False and",
        (f"{_STANDBY_AUTH}::test_change_of_users_under_the_fence_of_etcd35_is_not_copied",),
    ),
    "standby-ignores-rejected-credentials": SourceMutation(
        "extensions/standby/monitor.py",
        " or (self._is_rejected and not own[1])",
        "",
        (f"{_STANDBY_AUTH}::test_standby_without_credentials_closes_when_auth_is_enabled",),
    ),
    "standby-unlimited-previous-copies": SourceMutation(
        "extensions/standby/snapshots.py",
        ">= _MAX_PREVIOUS_COPIES:",
        "> 99:",
        (f"{_FOLLOW}::test_reseeding_never_deletes_a_previous_copy",),
    ),
    "standby-last-deletes-unchecked": SourceMutation(
        "extensions/standby/follower.py",
        "if not (is_own_complete and",
        "if not (False and",
        (f"{_FOLLOW}::test_standby_compares_a_last_revision_that_only_deletes",),
    ),
    "standby-leaves-a-primary": SourceMutation(
        "extensions/standby/commands.py",
        "if not why_not_primary(state, current):",
        "if False:",
        (f"{_FOLLOW}::test_standby_does_not_leave_a_primary_for_a_copy_of_it",),
    ),
    "standby-fence-near-space-quota": SourceMutation(
        "extensions/standby/fence.py",
        "headroom < _MIN_QUOTA_HEADROOM_BYTES",
        "False",
        (f"{_SWITCHOVER}::test_promotion_is_refused_if_a_put_could_lift_the_fence",),
    ),
    "standby-lifted-fence": SourceMutation(
        "extensions/standby/promotion.py",
        "if final.has_fragile_fence and",
        "if False and",
        (f"{_SWITCHOVER}::test_promotion_is_aborted_if_an_alarm_lifts_the_fence",),
    ),
    "standby-regranted-lease": SourceMutation(
        "extensions/standby/promotion.py",
        " or meta.mod_revision > since",
        "",
        (f"{_SWITCHOVER}::test_lease_that_is_granted_again_before_the_fence_has_its_new_ttl",),
    ),
    "standby-last-large-revision-unchecked": SourceMutation(
        "extensions/standby/follower.py",
        "if not (list(found) == [kv] if kv.version else is_deleted):",
        "if False:",
        (f"{_FOLLOW}::test_standby_compares_a_last_revision_that_is_large",),
    ),
    "standby-promoted-under-alarm": SourceMutation(
        "statemachine/standby.py",
        "if is_planned and self._alarms.active():",
        "if False:",
        (f"{_ROLE}::test_planned_promotion_is_refused_under_an_alarm",),
    ),
    "standby-switchover-near-space-quota": SourceMutation(
        "extensions/standby/limits.py",
        "limits.quota < limits.size:",
        "limits.quota < 0:",
        (f"{_PREFLIGHT}::test_promotion_is_refused_if_any_member_is_near_its_space_quota",),
    ),
    "standby-switchover-with-oversized-key": SourceMutation(
        "extensions/standby/limits.py",
        "if largest > size:",
        "if False:",
        (f"{_PREFLIGHT}::test_promotion_compares_the_request_limits",),
    ),
    "standby-source-of-two-clusters": SourceMutation(
        "extensions/standby/fence.py",
        "each.cluster_id != source.cluster_id",
        "False",
        (f"{_PREFLIGHT}::test_promotion_is_refused_if_the_urls_name_two_clusters",),
    ),
    "standby-login-with-outdated-password": SourceMutation(
        "api/auth.py",
        "if availability.are_passwords_outdated:",
        "if False:",
        (f"{_STANDBY_AUTH}::test_calls_do_not_wait_for_the_snapshot_after_a_change_of_users",),
    ),
    "standby-token-from-before-a-change": SourceMutation(
        "extensions/standby/users.py",
        "if login.revision >= _newest_revision(context, monitor):",
        "if True:",
        (f"{_STANDBY_AUTH}::test_token_from_before_a_password_change_forwards_nothing",),
    ),
    "standby-unconfirmed-root-token": SourceMutation(
        "extensions/standby/users.py",
        "return is_cut_off and ",
        "return ",
        (f"{_STANDBY_AUTH}::test_root_login_without_the_source_is_not_trusted_once_it_returns",),
    ),
    "extension-off-ignores-new-role": SourceMutation(
        "server/extension_guards.py",
        "role.on_change.append(check)",
        "pass",
        (f"{_STANDBY_OFF}::test_member_stops_when_its_cluster_becomes_a_standby",),
    ),
    "extension-off-expires-inherited-leases": SourceMutation(
        "statemachine/standby.py",
        " or bool(has_leases_there)",
        "",
        (f"{_STANDBY_OFF}::test_extension_is_required_while_etcd_can_renew_a_lease",),
    ),
    "extension-off-taken-for-etcd": SourceMutation(
        "extensions/standby/remote.py",
        "await self._require_etcd()",
        "pass",
        (f"{_STANDBY_OFF}::test_source_without_the_extension_is_not_taken_for_etcd",),
    ),
    "extension-sees-anonymous-request": SourceMutation(
        "api/authenticator.py",
        "if is_large and not self",
        "if False and not self",
        (f"{_EXTENSION_AUTH}::test_large_request_is_sampled_and_audited_only_with_a_user",),
    ),
    "extension-misses-anonymous-write": SourceMutation(
        "api/authenticator.py",
        "if identity is not None or _admit",
        "if True or _admit",
        (f"{_EXTENSION_AUTH}::test_request_that_the_audit_log_cannot_see_takes_no_effect",),
    ),
    "extension-read-outlives-user": SourceMutation(
        "api/pipeline.py",
        "permission.\n            self._reauthorize(call)",
        "permission.",
        (f"{_EXTENSION_AUTH}::test_search_is_authorized_again_before_it_responds",),
    ),
    "standby-unconfirmed-login": SourceMutation(
        "extensions/standby/users.py",
        "if store.is_root(store.identity(name)):",
        "if True:",
        (f"{_STANDBY_AUTH}::test_only_root_logs_in_with_outdated_passwords_and_no_source",),
    ),
    "standby-promoted-without-passwords": SourceMutation(
        "statemachine/standby.py",
        "if is_planned and old.outdated_passwords_revision:",
        "if False:",
        (f"{_ROLE}::test_passwords_and_permissions_are_merged_by_revision",),
    ),
    "standby-auth-without-passwords": SourceMutation(
        "extensions/standby/users.py",
        "return is_enabled and not was_enabled",
        "return False and not was_enabled",
        (f"{_STANDBY_AUTH}::test_standby_does_not_enable_auth_without_roots_password",),
    ),
    "standby-deferred-check-shortens-lease": SourceMutation(
        "statemachine/standby.py",
        " and own.ttl < ttl",
        "",
        (f"{_ROLE}::test_deferred_check_only_extends_leases_from_before_the_promotion",),
    ),
    "standby-restored-beside-a-primary": SourceMutation(
        "server/extension_guards.py",
        "if config.standby_of and not (role.state.version or role.is_pristine):",
        "if False:",
        (f"{_FOLLOW}::test_restored_cluster_starts_only_without_the_flag",),
    ),
    "standby-client-left-on-etcd": SourceMutation(
        "extensions/standby/source_leases.py",
        "renewed.add(lease)",
        "pass",
        (f"{_SOURCE_LEASES}::test_promotion_is_refused_only_for_leases_that_are_renewed_on_etcd",),
    ),
    "standby-expires-lease-renewed-on-etcd": SourceMutation(
        "extensions/standby/source_leases.py",
        "found[lease.id].TTL >= 0",
        "False",
        (f"{_SOURCE_LEASES}::test_lease_expires_only_once_it_has_on_the_fenced_etcd",),
    ),
    "standby-expires-lease-when-etcd-stops": SourceMutation(
        "extensions/standby/source_leases.py",
        "x.ttl < silent_s",
        "0 < silent_s",
        (f"{_SOURCE_LEASES}::test_lease_expires_only_once_it_has_on_the_fenced_etcd",),
    ),
    # Object stores.
    "store-overwrite": SourceMutation(
        "extensions/archive/objectstore/s3.py",
        'headers={"If-None-Match": "*"}, ',
        "",
        (f"{_STORE}::test_condition_catches_what_the_existence_check_misses",),
    ),
    "store-unchecked-create": SourceMutation(
        "extensions/archive/objectstore/s3.py",
        "            raise exists\n",
        "",
        (f"{_STORE}::test_store_that_rejects_or_ignores_conditions",),
    ),
    "store-recent-upload": SourceMutation(
        "extensions/archive/objectstore/s3.py",
        "age_s > _ABANDONED_UPLOAD_AGE_S",
        "True",
        (f"{_STORE}::test_only_old_uploads_in_the_same_directory_are_aborted",),
    ),
    "store-foreign-upload": SourceMutation(
        "extensions/archive/objectstore/s3.py",
        " + 1] == directory",
        " + 1]",
        (f"{_STORE}::test_only_old_uploads_in_the_same_directory_are_aborted",),
    ),
    "store-other-completion": SourceMutation(
        "extensions/archive/objectstore/s3.py",
        "headers.get(_UPLOAD_MARKER) == upload.marker",
        "headers",
        (f"{_STORE}::test_upload_survives_a_lost_completion",),
    ),
    "store-mixed-versions": SourceMutation(
        "extensions/archive/objectstore/streams.py",
        " or download.version != self._first.version",
        "",
        (f"{_STORE}::test_download_does_not_mix_versions",),
    ),
    "store-live-temporary": SourceMutation(
        "extensions/archive/objectstore/directory.py",
        "path.lstat().st_mtime < now - _STALE_TEMPORARY_FILE_AGE_S",
        "path.lstat().st_mtime < now + 1",
        (f"{_DIRECTORY}::test_only_stale_temporary_files_are_removed",),
    ),
    "store-follows-links": SourceMutation(
        "extensions/archive/objectstore/directory.py",
        "os.O_DIRECTORY | os.O_NOFOLLOW",
        "os.O_DIRECTORY",
        (f"{_DIRECTORY}::test_special_files_and_links_are_not_objects",),
    ),
    "store-rename-overwrites": SourceMutation(
        "extensions/archive/objectstore/directory.py",
        "raise FileExistsError",
        "_rename(temporary, directory, leaf)",
        (f"{_DIRECTORY}::test_create_without_hard_links",),
    ),
    # Names and certificates.
    "dials-any-name": SourceMutation(
        "tls/verify.py",
        "if not matches_host(certificate, host):",
        "if False:",
        ("tests/unit/tls/test_host_names.py",),
    ),
    "tools-accept-any-name": SourceMutation(
        "tls/trust.py",
        "context.sslsocket_class = NameCheckingSocket",
        "pass",
        ("tests/unit/tls/test_host_names.py",),
    ),
    "forgets-a-renewed-ca": SourceMutation(
        "tls/trust_store.py",
        "return [*current, *self._renewals]",
        "return current",
        ("tests/unit/tls/test_trust_store.py",),
    ),
    "keeps-a-removed-ca": SourceMutation(
        "tls/trust_store.py",
        "new.public_key() == old.public_key()",
        "True",
        ("tests/unit/tls/test_trust_store.py",),
    ),
    "keeps-a-restricted-ca": SourceMutation(
        "tls/trust_store.py",
        "_constraints(new) == _constraints(old)",
        "True",
        ("tests/unit/tls/test_trust_store.py",),
    ),
    # Failed reads and diverged state machines.
    "scan-ends-at-an-error": SourceMutation(
        "mvcc/store/backend.py",
        "        advance()\n    _raise_if_cursor_failed(cursor)",
        "        advance()",
        (f"{_FAULTS}[scan]",),
    ),
    "wal-ends-where-a-seek-fails": SourceMutation(
        "storage/wal.py",
        "        size = os.fstat(file.fileno()).st_size\n",
        "        size = 0\n        with suppress(OSError): size = file.seek(0, os.SEEK_HOLE)\n",
        (f"{_FAULTS}[optional-calls]",),
    ),
    "commit-index-before-the-snapshot": SourceMutation(
        "node/replica.py",
        "hard_state._replace(commit=wal.hard_state.commit)",
        "hard_state",
        (f"{_FAULTS}[commit-before-snapshot]",),
    ),
    "starts-with-missing-keys": SourceMutation(
        "node/recovery.py",
        "keyspace.verify_totals()",
        "pass",
        ("tests/unit/node/test_recovery.py",),
    ),
    "keeps-staged-tombstones": SourceMutation(
        "node/recovery.py",
        "keyspace.discard_staged_deletes()",
        "pass",
        ("tests/unit/node/test_recovery.py",),
    ),
    "stops-without-an-agreeing-quorum": SourceMutation(
        "maintenance/summary_check.py",
        "if local_id in find_corrupt",
        "if find_corrupt",
        (_SUMMARY,),
    ),
    "compares-other-histories": SourceMutation(
        "maintenance/summary_check.py", " if has_same_history else None", "", (_SUMMARY,)
    ),
    "forgets-a-contradiction": SourceMutation(
        "maintenance/summary_check.py", "mark_corrupt(self._data_dir, reason)", "pass", (_SUMMARY,)
    ),
    "starts-without-a-state-row": SourceMutation(
        "node/recovery.py",
        "    _check_state_rows(keyspace, membership)",
        "    pass",
        ("tests/unit/node/test_recovery.py::test_recovery_reports_a_lost_state_row_as_corruption",),
    ),
    "lost-lease-is-no-corruption": SourceMutation(
        "mvcc/store/keyspace.py",
        "if lease not in leases:",
        "if False:",
        ("tests/unit/node/test_recovery.py::test_recovery_reports_a_lost_state_row_as_corruption",),
    ),
    "backs-up-despite-the-totals": SourceMutation(
        "mvcc/store/consistency.py",
        "if mismatch := ",
        "if mismatch := False and ",
        ("tests/unit/backup/test_export_worker.py",),
    ),
    "backs-up-despite-lost-events": SourceMutation(
        "mvcc/store/consistency.py",
        "return not balance",
        "return True",
        ("tests/unit/backup/test_export_worker.py",),
    ),
    "salvage-ignores-the-totals": SourceMutation(
        "backup/salvage.py",
        "self._check_totals()",
        "pass",
        (
            "tests/unit/backup/test_salvage.py::test_salvage_reports_rows_that_were_lost_with_valid_checksums",
        ),
    ),
    "salvage-replays-on-lost-keys": SourceMutation(
        "backup/salvage.py",
        " or self._differs_from_totals",
        "",
        (
            "tests/unit/backup/test_salvage.py::test_salvage_reports_rows_that_were_lost_with_valid_checksums",
        ),
    ),
    "archive-restore-ignores-the-counts": SourceMutation(
        "cli/archive.py",
        "if mismatch and not",
        "if False and not",
        ("tests/unit/extensions/archive/test_verify.py",),
    ),
    "copy-is-a-witness": SourceMutation(
        "maintenance/summary_check.py", " if each not in copies", "", (_SUMMARY,)
    ),
    "restart-makes-a-copy-a-witness": SourceMutation(
        "maintenance/summary_check.py",
        "exists(engine.path / UNCONFIRMED_FILE)",
        "False",
        (_SUMMARY,),
    ),
    "copies-a-disputed-member": SourceMutation(
        "server/consensus.py", "not is_vetoed and ", "", (_SUMMARY,)
    ),
    "copies-a-removed-member": SourceMutation(
        "maintenance/summary_check.py", "if voters and", "if False and", (_SUMMARY,)
    ),
    "copy-breaks-a-tie-of-hashes": SourceMutation(
        "maintenance/corruption_check.py",
        "in self._alarms.active():",
        "in ():",
        ("tests/unit/maintenance/test_corruption_check.py",),
    ),
    "restored-member-serves-alone": SourceMutation(
        "membership/decision.py", "if not local.summary.peers and", "if False and", (_DECISION,)
    ),
    "quorum-bootstraps-beside-its-data": SourceMutation(
        "membership/decision.py", "if missing and holders:", "if False:", (_DECISION,)
    ),
    "transient-error-is-corruption": SourceMutation(
        "maintenance/scrub.py",
        " and now - since >= _MIN_INTERVAL_S",
        "",
        ("tests/unit/maintenance/test_scrub.py",),
    ),
    "quarantines-a-foreign-wal": SourceMutation(
        "storage/quarantine.py", " == wal_id", "", ("tests/unit/storage/test_quarantine.py",)
    ),
    "quarantines-a-wal-in-use": SourceMutation(
        "storage/quarantine.py",
        ' and not has_database_directory(data_dir / "member")',
        "",
        ("tests/unit/storage/test_quarantine.py",),
    ),
    "guesses-the-revision-at-a-time": SourceMutation(
        "maintenance/revision_times.py",
        "if seconds > earliest and",
        "if False and",
        ("tests/unit/maintenance/test_revision_times.py",),
    ),
    "trusts-times-from-before-a-clock-step": SourceMutation(
        "maintenance/revision_times.py",
        "self._steady_since = int(unix_time) + 1",
        "pass",
        ("tests/unit/maintenance/test_revision_times.py",),
    ),
    "trusts-a-member-with-another-time": SourceMutation(
        "cli/ctl/historical_get.py",
        "skew_s > _MAX_CLOCK_SKEW_S",
        "False",
        ("tests/unit/extensions/insight/test_commands.py",),
    ),
    "snapshot-skips-undelivered-events": SourceMutation(
        "mvcc/watch/hub.py", "self.notify()  #", "#", ("tests/unit/mvcc/watch/test_hub.py",)
    ),
    # Bootstrap.
    "wiped-bootstrap": SourceMutation(
        "membership/decision.py",
        "if local.data_state is DataDirState.QUARANTINED:",
        "if False:",
        (_DECISION,),
    ),
    "half-bootstraps": SourceMutation(
        "membership/decision.py",
        "2 * len(missing) < 1 + len(initial)",
        "2 * len(missing) <= 1 + len(initial)",
        (_DECISION,),
    ),
    "quorum-bootstraps": SourceMutation(
        "membership/decision.py", "    if missing:\n", "    if False:\n", (_DECISION,)
    ),
    "silence-counts-as-empty": SourceMutation(
        "membership/decision.py",
        "empty = [reply for reply in replies if reply.phase == pb.EMPTY]",
        "empty = list(replies)",
        (f"{_STARTUP}::test_half_of_the_members_do_not_bootstrap",),
    ),
    "quarantined-counts-as-empty": SourceMutation(
        "membership/startup.py",
        "_PHASE_BY_DISK_STATE.get(disk, pb.RETIRED)",
        "_PHASE_BY_DISK_STATE.get(disk, pb.EMPTY)",
        (f"{_STARTUP}::test_corrupt_member_and_an_empty_one_do_not_bootstrap",),
    ),
    "bootstraps-beside-data": SourceMutation(
        "membership/decision.py",
        "if reply.phase in (pb.RESTORED, pb.RETIRED)]",
        "if False]",
        (_DECISION,),
    ),
    "quarantine-forgotten": SourceMutation(
        "membership/local.py",
        "DataDirState.QUARANTINED if was_quarantined else DataDirState.EMPTY",
        "DataDirState.EMPTY",
        ("tests/unit/membership/test_startup.py",),
    ),
    "wal-without-data-bootstraps": SourceMutation(
        "membership/local.py",
        "        if _has_voted_or_logged(log):\n            problem =",
        "        if False:\n            problem =",
        (
            f"{_STARTUP_SLOW}"
            "::test_members_with_a_wal_do_not_bootstrap_while_their_data_disk_is_missing",
        ),
    ),
    "existing-bootstraps": SourceMutation(
        "membership/decision.py",
        "    if not is_new:\n        timed_out",
        "    if False:\n        timed_out",
        (_DECISION,),
    ),
    "no-contact-window": SourceMutation(
        "membership/decision.py", "is_reachable and elapsed_s < window", "False", (_DECISION,)
    ),
    "contact-is-forgotten": SourceMutation(
        "membership/decision.py", "    if silent:\n", "    if False:\n", (_DECISION,)
    ),
    "removed-starts-as-founder": SourceMutation(
        "membership/decision.py",
        "    if not slots:\n        return Refuse(",
        "    if not slots:\n        return Bootstrap(bootstrap_identity(config)) or Refuse(",
        (f"{_STARTUP_SLOW}::test_removed_member_neither_rejoins_nor_bootstraps",),
    ),
    "bootstraps-beside-restored": SourceMutation(
        "membership/decision.py",
        "        reply.comparison is HistoryComparison.COVERS\n        and "
        "reply.listed_local_member is not None\n",
        "        reply.listed_local_member is not None\n",
        (_DECISION,),
    ),
    "restored-starts-beside-other-data": SourceMutation(
        "membership/decision.py",
        "holders = [reply for reply in others if reply.phase != pb.EMPTY]",
        "holders = others[:0]",
        (_DECISION,),
    ),
    "join-ignores-foreign-data": SourceMutation(
        "membership/decision.py",
        "and all(is_other)",
        "and False",
        (_DECISION,),
    ),
    "forces-new-cluster-again": SourceMutation(
        "server/member.py",
        "config.force_new_cluster and not exists(data_dir / _FORCED_MARKER_FILE)",
        "config.force_new_cluster",
        (
            f"{_STARTUP_SLOW}"
            "::test_force_new_cluster_left_in_the_flags_does_not_remove_members_again",
        ),
    ),
    # Rejoin and promotion.
    "rejoin-token": SourceMutation(
        "membership/rejoin.py",
        "if found != token:",
        "if not found:",
        (f"{_STARTUP}::test_rejoin_is_rejected_unless_the_requester_listens_at_the_peer_url",),
    ),
    "rejoin-token-not-fetched": SourceMutation(
        "membership/rejoin.py",
        "await self._check_token(request.token, urls)",
        "None",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "rejoin-no-quorum": SourceMutation(
        "membership/rejoin.py",
        "if not await self._confirm_quorum():",
        "if False:",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "rejoin-other-history": SourceMutation(
        "membership/rejoin.py",
        "if request.incarnation not in (",
        "if False and request.incarnation not in (",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "rejoin-while-connected": SourceMutation(
        "membership/rejoin.py",
        " or self._peers.active_since(id_) is not None",
        "",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "rejoin-replaces-unstarted": SourceMutation(
        "membership/rejoin.py",
        "if id_ in self._membership.members and not lost.clientURLs:",
        "if False:",
        (f"{_STARTUP_SLOW}::test_learner_added_by_an_operator_keeps_its_id_and_is_not_promoted",),
    ),
    "rejoin-uninvited": SourceMutation(
        "membership/rejoin.py",
        "if lost is None and invitation is None:",
        "if False:",
        (f"{_STARTUP_SLOW}::test_removed_member_neither_rejoins_nor_bootstraps",),
    ),
    "rejoin-served-when-disabled": SourceMutation(
        "membership/rejoin.py",
        "if not self._is_enabled and self._resolutions.invitation(urls) is None:",
        "if False:",
        (f"{_STARTUP_SLOW}::test_cluster_with_auto_rejoin_disabled_replaces_no_member",),
    ),
    "rejoin-asked-when-disabled": SourceMutation(
        "membership/decision.py", "    if config.auto_rejoin:\n", "    if True:\n", (_DECISION,)
    ),
    "join-rejoins-when-disabled": SourceMutation(
        "membership/decision.py",
        "    if not config.auto_rejoin:\n        return _join_as_listed_member",
        "    if False:\n        return _join_as_listed_member",
        (_DECISION,),
    ),
    "wiped-keeps-its-id": SourceMutation(
        "membership/decision.py", "    if slot.clientURLs:\n", "    if False:\n", (_DECISION,)
    ),
    "lagging-peer-is-trusted": SourceMutation(
        "membership/decision.py",
        "if {reply.urls for reply in ready}.issuperset(initial):",
        "if True:",
        (_DECISION,),
    ),
    "removed-rejoins": SourceMutation(
        "membership/monitor.py",
        "has_successor = any(",
        "has_successor = True or any(",
        (f"{_STARTUP_SLOW}::test_removed_member_neither_rejoins_nor_bootstraps",),
    ),
    "even-voters": SourceMutation(
        "membership/promotion.py",
        "needed = 2 if (",
        "needed = 2 if not (",
        ("tests/unit/membership/test_promotion.py",),
    ),
    "promotes-beside-replacement": SourceMutation(
        "membership/promotion.py",
        " + len(replacing) + vacant",
        "",
        ("tests/unit/membership/test_promotion.py",),
    ),
    "promotes-operators-learner": SourceMutation(
        "membership/promotion.py",
        "origin is LearnerOrigin.JOINS and is_ready(each)",
        "is_ready(each)",
        ("tests/unit/membership/test_promotion.py",),
    ),
    "evicts-learner-at-once": SourceMutation(
        "membership/reconfiguration.py",
        "if now - since >= _DEAD_LEARNER_TIMEOUT_S:",
        "if True:",
        ("tests/unit/membership/test_rejoin.py",),
    ),
    "one-peer-removes": SourceMutation(
        "membership/removal.py",
        "len(self._peers_reporting_removal) >= min(2, len(others))",
        "True",
        ("tests/sim/test_removed_members.py",),
    ),
    "joins-despite-a-learner": SourceMutation(
        "membership/decision.py",
        "each.code == pb.NO_QUORUM and not each.is_unstarted",
        "False",
        (_DECISION,),
    ),
    "trusts-a-corrupt-witness": SourceMutation(
        "membership/decision.py",
        "if reply.state.is_corrupt:",
        "if False:",
        (_DECISION,),
    ),
    "bootstraps-beside-renamed-cluster": SourceMutation(
        "membership/decision.py",
        "has_same_id or ",
        "",
        (_DECISION,),
    ),
    "joins-despite-a-witness": SourceMutation(
        "membership/decision.py",
        "all(witnesses) and ",
        "",
        (_DECISION,),
    ),
    "joins-without-witnesses": SourceMutation(
        "membership/decision.py",
        " and len(witnesses) >= needed",
        "",
        (_DECISION,),
    ),
    "initial-member-joins-beside-silence": SourceMutation(
        "membership/decision.py",
        "len(others) if slot.name else ",
        "",
        (_DECISION,),
    ),
    "quarantined-completes-quorum": SourceMutation(
        "membership/decision.py",
        "if local.data_state is not DataDirState.EMPTY:",
        "if False:",
        (_DECISION,),
    ),
    "joins-despite-another-listing": SourceMutation(
        "membership/decision.py",
        "each.listed_local_member not in (None, slot)",
        "False",
        (_DECISION,),
    ),
    "witness-ignores-its-log": SourceMutation(
        "membership/rejoin.py",
        "read_batch_header(entry.data)[0] == slot.ID",
        "False",
        ("tests/sim/test_added_members.py",),
    ),
    "address-outweighs-name": SourceMutation(
        "membership/decision.py",
        'slot.name not in ("", config.name)',
        "False",
        (_DECISION,),
    ),
    "address-outweighs-token": SourceMutation(
        "membership/decision.py",
        "member_id(each.peerURLs, config.initial_cluster_token) == each.ID",
        "True",
        (_DECISION,),
    ),
    "contact-outweighs-flags": SourceMutation(
        "membership/decision.py",
        "not is_serving and ",
        "",
        (_DECISION,),
    ),
    "clone-displaces-member": SourceMutation(
        "peers/transport.py",
        "if peer.outranks(hello.peer_urls):",
        "if False:",
        ("tests/unit/peers/test_transport.py::test_clone_does_not_displace_a_connected_member",),
    ),
    # Read replicas.
    "applies-promotion-of-read-replica": SourceMutation(
        "statemachine/membership.py",
        "action == MemberAction.PROMOTE and existing.isReadReplica",
        "False",
        ("tests/unit/membership/test_reconfiguration.py::test_read_replica_is_never_promoted",),
    ),
    "read-replica-rejoins-as-learner": SourceMutation(
        "membership/reconfiguration.py",
        "if lost.isReadReplica:",
        "if False:",
        ("tests/integration/cluster/test_read_replica.py",),
    ),
    "read-replica-replaces-voter": SourceMutation(
        "membership/decision.py",
        "slot is not None and not slot.isReadReplica",
        "False",
        (_DECISION,),
    ),
    "resolution-promotes-read-replica": SourceMutation(
        "membership/monitor.py",
        "plan.force_new_cluster and self._config.read_replica",
        "False",
        ("tests/sim/test_read_replicas.py",),
    ),
    "resolution-invites-read-replica-as-voter": SourceMutation(
        "membership/rejoin.py",
        "await self._membership_changer.add_read_replica(urls)",
        "await self._membership_changer.add_joining_learner(urls)",
        ("tests/sim/test_read_replicas.py",),
    ),
    # History conflicts.
    "append-ignores-epoch": SourceMutation(
        "raft/log.py",
        "        if not self.has_epoch(index, epoch):\n",
        "        if False:\n",
        (_HISTORY,),
    ),
    "reused-term-matches": SourceMutation(
        "raft/core.py", "elif not log.has_epoch(previous, epoch):", "elif False:", (_HISTORY,)
    ),
    "heartbeat-ignores-epoch": SourceMutation(
        "raft/core.py", " and log.has_epoch(commit, message.epoch)", "", (_HISTORY,)
    ),
    "snapshot-ignores-history": SourceMutation(
        "raft/core.py",
        "elif not log.has_epoch(log.commit, History(snapshot.epochs).epoch_at(log.commit)):",
        "elif False:",
        (_HISTORY,),
    ),
    "foreign-vote-counts": SourceMutation(
        "raft/core.py",
        " and self.log.has_epoch(message.commit, message.epoch)",
        "",
        (_HISTORY,),
    ),
    "handshake-ignores-history": SourceMutation(
        "peers/protocol.py",
        "if history is not None and history.compare_position(other) is Relation.CONFLICTS:",
        "if False:",
        ("tests/sim/test_safety.py",),
    ),
    "stray-stops-quorum": SourceMutation(
        "membership/conflicts.py", "    if theirs == 1:", "    if False:", (_CONFLICTS,)
    ),
    "leaderless-rival-stops": SourceMutation(
        "membership/conflicts.py", "    if not other.has_leader:", "    if False:", (_CONFLICTS,)
    ),
    "restored-again-resumes": SourceMutation(
        "membership/decision.py",
        "reply.is_running and not _lists_local_member_as_unstarted(local, reply)",
        "False",
        ("tests/unit/membership/test_decision.py",),
    ),
    "foreign-wal-is-replayed": SourceMutation(
        "membership/local.py",
        " or is_foreign_wal(data_dir, wal):",
        ":",
        ("tests/unit/membership/test_startup.py",),
    ),
    "resumes-on-silence": SourceMutation(
        "membership/conflicts.py",
        "        and _has_live_quorum(view)\n        and assess_conflict",
        "        and assess_conflict",
        (_CONFLICTS,),
    ),
    "only-voter-resumes": SourceMutation(
        "membership/conflicts.py",
        "        and (len(_voters(view.own_state)) > 1 or is_led)\n",
        "",
        (_CONFLICTS,),
    ),
    "resolves-with-corrupt-copy": SourceMutation(
        "membership/conflicts.py", "    if own.is_corrupt:\n", "    if False:\n", (_CONFLICTS,)
    ),
    "resolves-with-shorter-copy": SourceMutation(
        "membership/conflicts.py", "if force and ahead:", "if False:", (_CONFLICTS,)
    ),
    "choice-hits-other-data": SourceMutation(
        "membership/probe.py",
        "and compare(decode_position(entry.position)) is Relation.CONTAINS",
        "",
        (_CONFLICTS,),
    ),
    "old-request-resolves": SourceMutation(
        "membership/control.py",
        'if abs(now - stored["time"]) <= _MAX_REQUEST_AGE_S:',
        "if True:",
        (_CONFLICTS,),
    ),
    "resolves-unconfirmed": SourceMutation(
        "membership/monitor.py",
        " and request.confirmed_steps == plan.steps",
        "",
        (
            "tests/integration/cluster/test_conflicts.py::test_operator_chooses_the_only_good_copy_over_a_serving_quorum",
        ),
    ),
    "decision-never-expires": SourceMutation(
        "membership/resolution.py",
        " if abs(now - entry.time) < _RESOLUTION_TTL_S",
        "",
        (
            "tests/sim/test_resolutions.py::test_expired_decision_discards_nothing_and_can_be_repeated",
        ),
    ),
    "decision-never-ends": SourceMutation(
        "statemachine/membership.py",
        ", *self._forget_superseded(member.peerURLs)",
        "",
        ("tests/sim/test_resolutions.py",),
    ),
    "decision-is-not-durable": SourceMutation(
        "membership/resolution.py",
        "pb.Resolution(id=pending.id, superseded=pending.superseded)",
        "pb.Resolution()",
        ("tests/sim/test_resolutions.py",),
    ),
    "lagging-member-follows-opposite-decision": SourceMutation(
        "membership/probe.py",
        "and overrides(entry, against_peer)",
        "",
        ("tests/sim/test_resolutions.py",),
    ),
    "decision-on-clone-stops-member": SourceMutation(
        "membership/probe.py",
        "if is_elsewhere and",
        "if False and",
        (_CONFLICTS,),
    ),
    "old-password-gains-permissions": SourceMutation(
        "statemachine/standby.py",
        "if may_be_revoked and",
        "if False and",
        ("tests/unit/statemachine/test_standby.py",),
    ),
    "opposite-decisions-both-apply": SourceMutation(
        "membership/probe.py",
        "and overrides(entry, own_decisions)",
        "",
        (_CONFLICTS,),
    ),
    "superseded-rejoins-any-peer": SourceMutation(
        "membership/decision.py",
        " if reply.supersedes(local.summary.member_id)",
        "",
        (_DECISION,),
    ),
    # Quarantine.
    "quarantine-on-any-error": SourceMutation(
        "membership/local.py",
        " if is_corruption(error) else None",
        "",
        ("tests/unit/membership/test_startup.py",),
    ),
    "quarantine-when-disabled": SourceMutation(
        "membership/decision.py",
        "    if not config.auto_rejoin:\n        return f",
        "    if False:\n        return f",
        (_DECISION,),
    ),
    "quarantine-only-member": SourceMutation(
        "membership/decision.py", "if not summary.peers:", "if False:", (_DECISION,)
    ),
    "quarantine-without-identity": SourceMutation(
        "membership/decision.py", "if not summary.has_comparable_log:", "if False:", (_DECISION,)
    ),
    "quarantine-repeated": SourceMutation(
        "membership/decision.py",
        "if local.previous_quarantine_dir is not None:",
        "if False:",
        (_DECISION,),
    ),
    "quarantine-uncovered": SourceMutation(
        "membership/decision.py",
        "if reply.comparison is HistoryComparison.COVERS and reply.state.is_verified",
        "if reply.state.is_verified",
        (_DECISION,),
    ),
    "quarantine-unverified": SourceMutation(
        "membership/decision.py", " and reply.state.is_verified", "", (_DECISION,)
    ),
    "quarantine-on-any-response": SourceMutation(
        "membership/decision.py",
        "reply.rejoin_response is not None and reply.rejoin_response.code == pb.GRANTED",
        "reply.rejoin_response is not None",
        (_DECISION,),
    ),
    "quarantine-ignores-log": SourceMutation(
        "membership/local.py",
        "commit = max(commit, state.commit)",
        "pass",
        ("tests/unit/membership/test_startup.py",),
    ),
    "leader-yields-without-trial": SourceMutation(
        "node/leadership/policy.py",
        "if _RULES[reason].needs_trial:",
        "if False:",
        ("tests/sim/test_leadership.py::test_leader_stays_if_all_links_are_alike",),
    ),
    "leader-trial-ignores-load": SourceMutation(
        "node/leadership/policy.py",
        "return int(max(rates))",
        "return 0",
        ("tests/sim/test_leadership.py::test_leader_stays_if_all_links_are_alike",),
    ),
    "leader-blames-links-for-own-delay": SourceMutation(
        "node/leadership/policy.py",
        "seconds - delay_s",
        "seconds",
        ("tests/sim/test_leadership.py::test_busy_event_loops_move_no_leader",),
    ),
    "leader-ignores-cooldown": SourceMutation(
        "node/leadership/policy.py",
        "report.is_in_cooldown or ",
        "",
        (
            "tests/sim/test_leadership.py::test_move_leader_is_undone_only_by_priority_after_cooldown",
        ),
    ),
    "leader-yields-to-diverged-voter": SourceMutation(
        "node/leadership/policy.py",
        " or member in raw.divergences_by_member",
        "",
        ("tests/sim/test_leadership.py::test_leader_with_urgent_problem_avoids_diverged_voter",),
    ),
    "leader-yields-to-lagging-voter": SourceMutation(
        "node/leadership/policy.py",
        " or report.is_lagging",
        "",
        ("tests/sim/test_leadership.py::test_priority_waits_for_lagging_voter",),
    ),
    "leader-yields-during-snapshot": SourceMutation(
        "node/leadership/policy.py",
        " or receivers",
        "",
        ("tests/sim/test_leadership.py::test_priority_waits_for_snapshot_in_progress",),
    ),
    "leader-yields-to-a-slow-disk": SourceMutation(
        "node/leadership/policy.py",
        " or reason in report.latent_problems",
        "",
        ("tests/sim/test_leadership.py::test_leader_with_slow_disk_yields_only_to_a_fast_one",),
    ),
    "leader-yields-without-electors": SourceMutation(
        "node/leadership/policy.py",
        "if 2 * len(electors) <= len(voters):",
        "if False:",
        (
            "tests/sim/test_leadership.py::test_leader_with_stalled_disk_stays_if_election_needs_its_vote",
        ),
    ),
    "leadership-rotates": SourceMutation(
        "node/leadership/policy.py",
        "is_relapse or ",
        "",
        (
            "tests/sim/test_leadership.py::test_urgent_problem_of_every_leader_does_not_rotate_leadership",
        ),
    ),
    "leader-yields-to-unfit-voter": SourceMutation(
        "node/leadership/ranking.py",
        "if candidate.problems & _DISQUALIFYING:",
        "if False:",
        ("tests/unit/node/leadership/test_ranking.py",),
    ),
    "deposed-leader-campaigns": SourceMutation(
        "raft/core.py",
        "_ABSTENTION_ELECTION_TIMEOUTS * self",
        "0 * self",
        ("tests/unit/raft/test_transfer.py",),
    ),
    "repair-costs-quorum": SourceMutation(
        "membership/repair.py",
        "if 2 * sum(map(self._membership_changer.is_healthy, others)) <= len(others):",
        "if False:",
        ("tests/unit/membership/test_repair.py",),
    ),
    "repair-from-unverified-leader": SourceMutation(
        "membership/repair.py",
        "if not scrubber.has_verified(0, MAX_VERIFICATION_AGE_S):",
        "if False:",
        ("tests/unit/membership/test_repair.py",),
    ),
    "repairs-two-at-once": SourceMutation(
        "membership/repair.py",
        "membership.learner_origin(each) is LearnerOrigin.REPLACES",
        "False",
        ("tests/unit/membership/test_repair.py",),
    ),
    "quarantine-unbounded": SourceMutation(
        "storage/quarantine.py",
        "quarantine_dirs[0] if len(quarantine_dirs) >= _MAX_QUARANTINE_DIRS else None",
        "None",
        ("tests/unit/storage/test_quarantine.py",),
    ),
    "quarantine-deletes": SourceMutation(
        "storage/quarantine.py",
        '(data_dir / "member").rename(quarantine_dir / "member")',
        '__import__("shutil").rmtree(data_dir / "member")',
        (
            f"{_STARTUP_SLOW}"
            "::test_quarantine_keeps_the_corrupt_data_and_is_not_repeated_on_the_same_day",
        ),
    ),
    "divergence-forgotten": SourceMutation(
        "node/divergence.py",
        "            write_divergence(data_dir, divergence)\n",
        "            pass\n",
        (
            "tests/unit/node/test_divergence.py::test_member_with_an_old_copy_of_its_disk_serves_no_clients",
        ),
    ),
    "diverged-streams": SourceMutation(
        "api/interceptors.py",
        "if self._replica.divergence is not None and method.path not in _DIVERGED_MEMBER_METHODS:",
        "if False:",
        (
            "tests/unit/node/test_divergence.py::test_member_with_an_old_copy_of_its_disk_serves_no_clients",
        ),
    ),
    # The archive.
    "retention": SourceMutation(
        "extensions/archive/retention.py",
        "each.last < kept.first",
        "each.last <= kept.last",
        (f"{_RETENTION}::test_retention_keeps_everything_that_the_recovery_window_needs",),
    ),
    "retention-ignores-window": SourceMutation(
        "extensions/archive/retention.py",
        "modified) <= cutoff",
        "modified)",
        (f"{_RETENTION}::test_retention_deletes_no_history",),
    ),
    "retention-when-disabled": SourceMutation(
        "extensions/archive/leader.py",
        "if keep and time is not None",
        "if time is not None",
        (f"{_RETENTION}::test_retention_deletes_no_history",),
    ),
    "retention-trusts-one-clock": SourceMutation(
        "extensions/archive/clock.py",
        "return now + offsets.earliest if",
        "return now + offsets.latest if",
        (f"{_RETENTION}::test_clock_that_is_ahead_does_not_delete_early",),
    ),
    "retention-trusts-stepped-clock": SourceMutation(
        "extensions/archive/clock.py",
        "if now - self._stepped_at >= seconds",
        "if True",
        (f"{_RETENTION}::test_clock_that_is_ahead_does_not_delete_early",),
    ),
    "retention-trusts-label": SourceMutation(
        "extensions/archive/retention.py",
        "/ 1000, base.manifest_object.info.modified)",
        "/ 1000, 0)",
        (f"{_RETENTION}::test_base_backup_with_an_old_label_is_not_old_by_the_stores_clock",),
    ),
    "retention-during-gap": SourceMutation(
        "extensions/archive/leader.py",
        "        while not self._is_chain_intact:\n",
        "        while False:\n",
        (f"{_RETENTION}::test_retention_waits_while_the_newest_point_is_not_restorable",),
    ),
    "retention-of-other-timeline": SourceMutation(
        "extensions/archive/leader.py",
        "catalog.timelines.get(name)",
        "min(catalog.timelines.values(), key=lambda each: each.name == name)",
        (f"{_RETENTION}::test_retention_never_deletes_another_timeline",),
    ),
    "retention-trusts-corrupt-base": SourceMutation(
        "extensions/archive/retention.py",
        "if not expired or is_intact(base):",
        "if True:",
        (f"{_RETENTION}::test_corrupt_base_backup_does_not_replace_an_older_one",),
    ),
    "merge-deletes-unmerged": SourceMutation(
        "extensions/archive/retention.py",
        "timeline, merged).error:",
        "timeline, merged) is None:",
        (f"{_RETENTION}::test_merge_deletes_nothing_without_a_valid_replacement",),
    ),
    "compaction-gap-ignored": SourceMutation(
        "extensions/archive/writer.py",
        "if keyspace.compacted_revision > start.revision:",
        "if False:",
        (f"{_LEADER}::test_gap_is_followed_by_a_base_backup_and_is_never_restored",),
    ),
    "journal-gap-ignored": SourceMutation(
        "extensions/archive/writer.py",
        "self._covered_index) is None:",
        "self._covered_index) == 0:",
        (f"{_LEADER}::test_gap_is_followed_by_a_base_backup_and_is_never_restored",),
    ),
    "lost-tail-unnoticed": SourceMutation(
        "extensions/archive/leader.py",
        "if result.last_sequence < own and not result.failure:",
        "if False:",
        (f"{_LEADER}::test_lost_tail_is_reported_while_no_later_segment_shows_the_gap",),
    ),
    "no-flush-at-stop": SourceMutation(
        "extensions/archive/archiver.py",
        "await self._flush(errors)",
        "pass",
        (f"{_LEADER}::test_stop_archives_the_last_writes",),
    ),
    "old-disk-continues-timeline": SourceMutation(
        "extensions/archive/takeover.py",
        "is not None and not is_own:",
        "is not None and False:",
        (f"{_TAKEOVER}::test_rolled_back_member_starts_a_new_timeline",),
    ),
    "forced-copy-supersedes": SourceMutation(
        "extensions/archive/takeover.py",
        "if old.incarnation == incarnation:",
        "if True:",
        (f"{_TAKEOVER}::test_forced_copy_does_not_replace_production",),
    ),
    "grown-parent-stays-superseded": SourceMutation(
        "extensions/archive/catalog.py",
        "return parent if is_whole else None",
        "return parent",
        (f"{_TAKEOVER}::test_superseded_timeline_that_grows_is_a_candidate_again",),
    ),
    "plaintext-beside-encrypted": SourceMutation(
        "extensions/archive/takeover.py",
        "and not settings.key_id:",
        "and False:",
        (f"{_TAKEOVER}::test_member_without_the_key_writes_nothing",),
    ),
    "forged-header-accepted": SourceMutation(
        "extensions/archive/envelope.py",
        "if not hmac.compare_digest(",
        "if False and max(",
        (f"{_CATALOG}::test_forged_segment_is_rejected",),
    ),
    "chain-hash-ignored": SourceMutation(
        "extensions/archive/envelope.py",
        "self.first.previous == previous.header_hash",
        "True",
        (f"{_CATALOG}::test_authentic_segment_of_another_writer_is_not_spliced",),
    ),
    "restore-ignores-gap": SourceMutation(
        "extensions/archive/restore.py",
        "return None if self.gap_reason else recovery_point_at_end",
        "return recovery_point_at_end",
        (f"{_CATALOG}::test_gap_needs_a_flag_that_accepts_the_loss",),
    ),
    "restore-later-rows": SourceMutation(
        "extensions/archive/restore.py",
        "or row.next_revision <= self.revision",
        "or True",
        (f"{_RESTORE}::test_rows_after_the_revision_in_the_same_entry_are_left_out",),
    ),
    "restore-guesses-time": SourceMutation(
        "extensions/archive/restore.py",
        "if time_ms - current_until > TIME_RESOLUTION_MS or",
        "if",
        (f"{_RESTORE}::test_restore_rejects_a_time_among_changes_without_timestamps",),
    ),
    "base-before-floor": SourceMutation(
        "extensions/archive/writer.py",
        "max(offsets.upper_ms(now), floor + 1), digest",
        "offsets.upper_ms(now), digest",
        (f"{_RESTORE}::test_wrong_clock_changes_neither_the_order_nor_other_times",),
    ),
    "open-unsupported-format": SourceMutation(
        "storage/format_version.py",
        "found < _FORMAT_OF_LEVEL_1",
        "False",
        ("tests/unit/storage/test_format_version.py",),
    ),
    # Finalization.
    "manual-finalize": SourceMutation(
        "membership/upgrade_finalizer.py",
        "elif self.remaining_s == 0 and",
        "elif not self.remaining_s and",
        (
            f"{_FINALIZATION}"
            "::test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay",
        ),
    ),
    "finalize-when-disabled": SourceMutation(
        "membership/upgrade_finalizer.py",
        "if self._countdown_started_at is None or not self._delay_s:",
        "if self._countdown_started_at is None:",
        (
            f"{_FINALIZATION}"
            "::test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay",
        ),
    ),
    "finalize-before-delay": SourceMutation(
        "membership/upgrade_finalizer.py",
        "self._countdown_started_at + self._delay_s -",
        "self._countdown_started_at -",
        (
            f"{_FINALIZATION}"
            "::test_upgrade_is_not_finalized_automatically_when_disabled_or_before_the_delay",
        ),
    ),
    "finalize-by-follower": SourceMutation(
        "membership/upgrade_finalizer.py",
        "not self._replica.is_ready_leader\n            or self._common",
        "self._common",
        (f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_is_down",),
    ),
    "finalize-countdown-continues": SourceMutation(
        "membership/upgrade_finalizer.py",
        "or self._common_feature_level() <= self._feature_level.number",
        "",
        (f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_is_down",),
    ),
    "finalize-with-member-down": SourceMutation(
        "membership/upgrade_finalizer.py",
        "self._peers.supported_level(member) or 0",
        "self._peers.supported_level(member) or self.supported_level",
        (f"{_FINALIZATION}::test_upgrade_is_not_finalized_while_a_member_is_down",),
    ),
    "finalize-with-old-member": SourceMutation(
        "membership/upgrade_finalizer.py",
        "min([self.supported_level, *peer_levels])",
        "max([self.supported_level, *peer_levels])",
        (
            f"{_FINALIZATION}"
            "::test_upgrade_is_not_finalized_while_a_member_runs_the_previous_version",
        ),
    ),
    "finalize-unknown-level": SourceMutation(
        "membership/upgrade_finalizer.py",
        "if level > self.supported_level:",
        "if False:",
        (
            f"{_FINALIZATION}"
            "::test_upgrade_is_not_finalized_while_a_member_runs_the_previous_version",
        ),
    ),
    "finalize-unprepared": SourceMutation(
        "membership/upgrade_finalizer.py",
        'raise FinalizationError(f"not all members are prepared: {reason}") from None',
        "pass",
        (f"{_FINALIZATION}::test_level_is_not_raised_unless_every_data_directory_is_marked",),
    ),
    "finalize-race": SourceMutation(
        "membership/upgrade_finalizer.py",
        "if self._other_member_ids() != others:",
        "if False:",
        (f"{_FINALIZATION}::test_level_is_not_raised_if_a_member_is_added_meanwhile",),
    ),
    # Alarms and automatic compaction.
    "foreign-alarm": SourceMutation(
        "maintenance/space_quota_recovery.py",
        "if self._quota.has_raised_alarm and self._has_own_alarm():",
        "if self._has_own_alarm():",
        (f"{_ALARMS}::test_alarms_raised_by_an_operator_are_not_cleared",),
    ),
    "disarm-when-full": SourceMutation(
        "maintenance/space_quota_recovery.py",
        "if is_space_short:\n            if self._needs_defrag:",
        "if is_space_short and self._needs_defrag:\n            if self._needs_defrag:",
        (
            f"{_ALARMS}::test_exceeded_space_quota_keeps_its_alarm_and_the_retained_history",
            "tests/unit/maintenance/test_space_quota_recovery.py::test_quota_recovery_logs_how_much_space_must_be_freed",
        ),
    ),
    "disarm-without-margin": SourceMutation(
        "maintenance/space_quota.py",
        "int(_CLEAR_ALARM_FRACTION * self.quota_bytes)",
        "self.quota_bytes",
        (
            "tests/unit/maintenance/test_space_quota_recovery.py::test_quota_recovery_logs_how_much_space_must_be_freed",
        ),
    ),
    "disarm-when-disabled": SourceMutation(
        "server/jobs.py",
        "if config.reclaim_space:",
        "if True:",
        (f"{_ALARMS}::test_alarm_is_not_cleared_with_reclaim_space_disabled",),
    ),
    "reserve-without-bound": SourceMutation(
        "statemachine/space_reserve.py",
        "POOL_BYTES - self.used_bytes",
        "POOL_BYTES",
        (f"{_RESERVE}::test_busy_prefix_gets_half_of_the_reserve",),
    ),
    "reserve-creates-keys": SourceMutation(
        "statemachine/space_reserve.py",
        "not (old_size or key == rules.COMPACTION_MARKER_KEY)",
        "False",
        (f"{_RESERVE}::test_reserve_accepts_only_small_conditional_overwrites",),
    ),
    "reserve-refunds-uncompacted": SourceMutation(
        "statemachine/space_reserve.py",
        " or keyspace.compacted_revision < self._boundary",
        "",
        (f"{_RESERVE}::test_compaction_refunds_only_compacted_history",),
    ),
    "reserve-without-permission": SourceMutation(
        "statemachine/apply.py",
        "self.authorizer.check_txn(self.current_identity, request)",
        "pass",
        (f"{_RESERVE}::test_reserve_bypasses_no_other_rule",),
    ),
    "reserve-on-a-standby": SourceMutation(
        "statemachine/apply.py",
        "_refuse_as_not_primary))\n            return handlers\n",
        "_refuse_as_not_primary))\n",
        (f"{_RESERVE}::test_reserve_is_closed_unless_the_cluster_is_writable",),
    ),
    "prefix-quota-credits-a-delete-twice": SourceMutation(
        "mvcc/execution/txn.py",
        "key > last and ",
        "",
        (f"{_PREFIX_QUOTAS}::test_quota_rejects_every_form_of_write_atomically",),
    ),
    "disarm-connected-member": SourceMutation(
        "maintenance/space_quota_recovery.py",
        "alarm == NOSPACE and is_down and",
        "alarm == NOSPACE and",
        (
            f"{_ALARMS}"
            "::test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence",
        ),
    ),
    "disarm-restarting-member": SourceMutation(
        "maintenance/space_quota_recovery.py",
        "is_unreachable_for(member, _MEMBER_DOWN_TIMEOUT_S)",
        "is_unreachable_for(member, 0)",
        (
            f"{_ALARMS}"
            "::test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence",
        ),
    ),
    "disarm-by-follower": SourceMutation(
        "maintenance/space_quota_recovery.py",
        " and is_down and self._replica.is_ready_leader:",
        " and is_down:",
        (
            f"{_ALARMS}"
            "::test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence",
        ),
    ),
    "disarm-present-member": SourceMutation(
        "membership/promotion.py",
        "if member in self._membership.removed:",
        "if True:",
        (f"{_ALARMS}::test_alarms_raised_by_an_operator_are_not_cleared",),
    ),
    "full-disk-accepts-writes": SourceMutation(
        "maintenance/disk_full.py",
        "self._proposer.reject_requests(DiskFullError)",
        "pass",
        ("tests/unit/api/test_full_disk.py",),
    ),
    "space-quota-compacts-past-retention": SourceMutation(
        "maintenance/auto_compaction.py",
        "self._policy.max_compactable_revision(now, keyspace.revision)",
        "keyspace.revision",
        (f"{_ALARMS}::test_exceeded_space_quota_compacts_no_further_than_the_retention",),
    ),
    "space-quota-compacts-within-period": SourceMutation(
        "maintenance/auto_compaction.py",
        " in self._revision_samples if at <= now - self._period_s]",
        " in self._revision_samples]",
        (f"{_ALARMS}::test_exceeded_space_quota_keeps_its_alarm_and_the_retained_history",),
    ),
    "paused-stream-keeps-permission": SourceMutation(
        "api/pipeline.py",
        "call.wait_for_stream()\n        self._reauthorize(call)",
        "call.wait_for_stream()",
        (
            "tests/unit/api/test_pipeline.py::test_paused_range_stream_ends_only_if_its_own_user_is_deleted",
        ),
    ),
    # Log truncation.
    "truncate-after-failed-flush": SourceMutation(
        "node/log_truncation.py",
        "error=error)\n            return\n",
        "error=error)\n",
        (
            "tests/unit/node/test_log_truncation.py::test_single_member_keeps_few_entries_but_all_unflushed_ones",
        ),
    ),
    "truncate-unflushed": SourceMutation(
        "node/log_truncation.py",
        "min(self._flushed_index + 1,",
        "min(self._replica.raw.last_index + 1,",
        (
            "tests/unit/node/test_log_truncation.py::test_truncation_keeps_the_entries_applied_during_a_flush",
        ),
    ),
    "truncate-followers-entries": SourceMutation(
        "node/log_truncation.py",
        "self._replica.raw.first_retained_index)",
        "self._replica.raw.last_index)",
        ("tests/unit/node/test_log_truncation.py::test_wal_keeps_entries_retained_in_memory",),
    ),
    "truncate-during-catch-up": SourceMutation(
        "node/log_truncation.py",
        "min(needed, default=raw.applied)",
        "raw.applied",
        (
            "tests/unit/node/test_log_truncation.py::test_follower_catches_up_from_the_wal_which_is_then_truncated",
        ),
    ),
    "retain-beyond-disk-space": SourceMutation(
        "node/log_truncation.py",
        "lag_bytes > free_bytes - required_bytes",
        "False",
        ("tests/unit/node/test_log_truncation.py::test_retained_entries_do_not_fill_the_disk",),
    ),
    "send-replaced-entries": SourceMutation(
        "storage/wal.py",
        "last = min(last, span.first_index - 1)",
        "last = min(last, entries[-1].index)",
        (
            "tests/unit/storage/test_wal.py::test_read_committed_returns_current_entries_and_no_replaced_ones",
        ),
    ),
    # Requests.
    "held-unbounded": SourceMutation(
        "api/interceptors.py",
        "self._remaining_buffer_bytes -= 5 + len(data)",
        "self._remaining_buffer_bytes -= 0",
        ("tests/unit/api/test_interceptors.py",),
    ),
    "stale-read": SourceMutation(
        "node/linearizable_read.py",
        "index = self._replica.applied_index",
        "index = self._replica.raw.applied",
        ("tests/unit/node/test_linearizable_read.py",),
    ),
    "read-counts-a-requester-of-another-term": SourceMutation(
        "raft/leader.py",
        "term == self.term and self._is_quorum_with",
        "self._is_quorum_with",
        ("tests/unit/raft/test_read_index.py",),
    ),
    "restarts-below-the-applied-term": SourceMutation(
        "node/recovery.py",
        "if wal.hard_state.term < applied_term:",
        "if False:",
        ("tests/unit/node/test_recovery.py",),
    ),
    "commits-what-replaced-a-partly-applied-entry": SourceMutation(
        "node/recovery.py",
        " and following.kind != EntryKind.EPOCH",
        "",
        ("tests/unit/node/test_recovery.py",),
    ),
    "raft-runs-on-in-an-invalid-state": SourceMutation(
        "raft/invariants.py", "if violation:", "if False:", ("tests/unit/raft/test_invariants.py",)
    ),
    "read-counts-a-removed-leader": SourceMutation(
        "raft/leader.py",
        "{self.core.id, member}",
        "{self.core.id if self.core.is_voter else self.core.conf_state.voters[-1], member}",
        ("tests/unit/raft/test_read_index.py",),
    ),
    "read-takes-a-response-to-an-earlier-process": SourceMutation(
        "node/linearizable_read.py",
        "<= context <= rounds[-1].context",
        "<= context",
        ("tests/unit/node/test_linearizable_read.py",),
    ),
    "lease-renewed-by-a-leader-that-is-not-ready": SourceMutation(
        "node/lease_renewal.py",
        "if not self._replica.is_ready_leader:",
        "if not self._replica.is_leader:",
        ("tests/unit/node/test_lease_renewal.py",),
    ),
    "sole-voter-reads-without-being-the-primary": SourceMutation(
        "node/read_barrier.py",
        " and self._role.is_writable",
        "",
        ("tests/unit/node/test_read_barrier.py",),
    ),
    "applied-twice": SourceMutation(
        "node/proposer.py",
        "batches[number] = batch._replace(term=UNCERTAIN_TERM)",
        "pass",
        ("tests/unit/node/test_forwarding.py",),
    ),
    "old-expiries": SourceMutation(
        "node/proposer.py",
        "self._remove_queued(_is_leader_only)",
        "pass",
        ("tests/unit/node/test_lease_renewal.py",),
    ),
    "renewal-passes-revocation": SourceMutation(
        "node/replica.py",
        " or not writes_only_keys(entry.data)",
        "",
        ("tests/unit/node/test_write_backlog.py",),
    ),
    "reordered-checkpoints": SourceMutation(
        "node/write_backlog.py",
        "request.kind == RequestKind.LEASE_CHECKPOINT",
        "False",
        ("tests/unit/node/test_write_backlog.py",),
    ),
    "descriptor-closed-twice": SourceMutation(
        "wire/address.py",
        "sock=for_event_loop(connected)",
        "sock=connected",
        ("tests/unit/wire/test_address.py::test_descriptor_is_closed_exactly_once",),
    ),
    "prompt-client-closed": SourceMutation(
        "wire/memory_budget.py",
        " and drained < held * self.slow_checks",
        "",
        ("tests/unit/wire/test_memory_budget.py",),
    ),
    "overtakers-delay-the-first-waiter": SourceMutation(
        "wire/memory_budget.py",
        "self.used_bytes - self._overtaker_bytes >",
        "self.used_bytes >",
        ("tests/unit/wire/test_memory_budget.py",),
    ),
    "index-exceeds-the-memory": SourceMutation(
        "maintenance/space_quota.py",
        "elif has_grown and memory_bytes > self.max_memory_bytes:",
        "elif False:",
        ("tests/unit/statemachine/test_alarms.py",),
    ),
    "disarm-with-full-memory": SourceMutation(
        "maintenance/space_quota_recovery.py",
        "not self._quota.is_memory_short and ",
        "",
        ("tests/unit/statemachine/test_alarms.py",),
    ),
    "waiting-read-keeps-permission": SourceMutation(
        "api/pipeline.py",
        "is None:\n            self._authorize(call)",
        "is None:\n            pass",
        ("tests/unit/api/test_pipeline.py::test_every_rpc_that_waits_is_treated_alike[revoked]",),
    ),
    "semaphore-leaks-capacity": SourceMutation(
        "runtime/fair_semaphore.py",
        "self.free += weight",
        "pass",
        ("tests/unit/runtime/test_fair_semaphore.py",),
    ),
    "early-renewal": SourceMutation(
        "node/lease_renewal.py",
        "if found.is_full_ttl_logged:",
        "if True:",
        ("tests/unit/node/test_lease_renewal.py",),
    ),
    "stale-permissions": SourceMutation(
        "auth/store.py",
        "for role in roles}\n        self._mark_changed()",
        "for role in roles}",
        ("tests/unit/auth/test_store.py",),
    ),
    # The Python client.
    "client-write-repeated": SourceMutation(
        "client/attempts.py",
        "if is_write and not _was_not_applied(status, method.requires_leader):",
        "if False:",
        (
            "tests/integration/client/test_failover.py::test_write_whose_response_is_lost_is_unknown_and_not_repeated",
        ),
    ),
    "client-write-unprobed": SourceMutation(
        "client/attempts.py",
        "_MAX_SILENCE_BEFORE_WRITE_S if self._is_write else inf",
        "inf",
        (
            "tests/integration/client/test_failover.py::test_write_is_not_sent_to_a_member_that_froze_while_the_client_was_idle",
        ),
    ),
    "client-frozen-member-kept": SourceMutation(
        "client/pool.py",
        "if current is None or current.is_slow or not current.has_leader:",
        "if current is not None:\n            return inf\n        else:",
        ("tests/integration/client/test_failover.py::test_read_fails_over_from_a_frozen_member",),
    ),
    "client-slow-write-abandoned": SourceMutation(
        "client/pool.py",
        "self._close_if_unused(previous)",
        "previous.channel.close()",
        (
            "tests/integration/client/test_networks.py::test_slow_write_succeeds_after_the_client_has_moved_on",
        ),
    ),
    "client-leader-not-required": SourceMutation(
        "client/attempts.py",
        "REQUIRE_LEADER if requires_leader else ()",
        "()",
        (
            "tests/integration/client/test_failover.py::test_write_and_watch_fail_over_from_a_leaderless_member",
        ),
    ),
    "client-token-kept": SourceMutation(
        "client/transport.py",
        "if self._token == token:",
        "if False:",
        ("tests/integration/client/test_auth.py::test_calls_and_watches_authenticate_again",),
    ),
    "client-large-response-rejected": SourceMutation(
        "client/errors.py",
        "code in _REJECTING_CODES",
        'code in {*_REJECTING_CODES, "RESOURCE_EXHAUSTED"}',
        (
            "tests/integration/client/test_store.py::test_size_limits_distinguish_request_from_response",
        ),
    ),
    "client-scan-unpinned": SourceMutation(
        "client/store.py",
        "max(request.revision, 0) or response.header.revision",
        "0",
        ("tests/integration/client/test_store.py::test_scan_reads_all_pages_at_one_revision",),
    ),
    "client-update-unconditional": SourceMutation(
        "client/store.py",
        "txn(unchanged, writes",
        "txn([], writes",
        (
            "tests/integration/client/test_store.py::test_update_repeats_after_a_conflict_and_keeps_the_lease",
        ),
    ),
    "client-namespace-open-ended": SourceMutation(
        "client/codec.py",
        "prefix_end(self.namespace)",
        "OPEN_RANGE_END",
        ("tests/integration/client/test_store.py::test_namespace_confines_every_range",),
    ),
    "client-watch-resumes-now": SourceMutation(
        "client/watch_stream.py",
        "if not subscription.request.start_revision:",
        "if False:",
        (
            "tests/integration/client/test_watch.py::test_watch_without_events_resumes_where_it_started",
        ),
    ),
    "client-watch-repeats": SourceMutation(
        "client/watch_stream.py",
        "subscription.request.start_revision = events[-1].kv.mod_revision + 1",
        "pass",
        ("tests/integration/client/test_watch.py::test_watches_fail_over_from_a_frozen_member",),
    ),
    "client-watch-old-events": SourceMutation(
        "client/watch_stream.py",
        "if events[0].kv.mod_revision < start:",
        "if False:",
        (
            "tests/integration/client/test_watch_protocol.py::test_lagging_member_does_not_move_a_watch_back",
        ),
    ),
    "client-watch-moves-back": SourceMutation(
        "client/watch_stream.py",
        "if progress.header.revision < subscription.request.start_revision:",
        "if False:",
        (
            "tests/integration/client/test_watch_protocol.py::test_lagging_member_does_not_move_a_watch_back",
        ),
    ),
    "client-watch-overtaken-progress": SourceMutation(
        "client/watch_stream.py",
        "watcher.follows_progress_request\n                and",
        "False\n                and",
        (
            "tests/integration/client/test_watch_protocol.py::test_progress_from_before_a_watch_does_not_skip_its_events",
        ),
    ),
    "client-watch-unsafe-progress": SourceMutation(
        "client/watch_stream.py",
        ">= _MIN_VERSION_WITH_SAFE_PROGRESS",
        ">= ()",
        (
            "tests/integration/client/test_watch_protocol.py::test_progress_is_not_requested_from_a_release_that_reports_it_early",
        ),
    ),
    "client-watch-unbounded": SourceMutation(
        "client/watch_stream.py",
        "if subscription.buffered_bytes > MAX_BUFFER_BYTES:",
        "if False:",
        (
            "tests/integration/client/test_watch.py::test_slow_consumer_has_a_bounded_buffer_and_delays_no_other",
        ),
    ),
    "client-session-no-margin": SourceMutation(
        "client/session.py",
        "self._ttl * (1 - SAFETY_MARGIN_TTL_FRACTION)",
        "self._ttl",
        (
            "tests/integration/client/test_recipes.py::test_session_is_lost_before_its_lease_can_expire",
        ),
    ),
    "client-session-from-response": SourceMutation(
        "client/session.py",
        "                self._renewed_at = sent_at",
        "                self._renewed_at = now()",
        (
            "tests/integration/client/test_recipes.py::test_validity_counts_from_when_the_renewal_was_sent",
        ),
    ),
    "client-session-revived": SourceMutation(
        "client/session.py",
        "if self.is_valid and sent_at > self._renewed_at:",
        "if True:\n                self._has_expired = False",
        (
            "tests/integration/client/test_recipes.py::test_late_renewal_does_not_revive_a_lost_session",
        ),
    ),
    "client-lock-own-key-unchecked": SourceMutation(
        "client/lock.py",
        "if [each.create_revision for each in own] != [item.create_revision]:",
        "if False:",
        (
            "tests/integration/client/test_recipes.py::test_waiter_whose_lease_is_gone_does_not_acquire",
        ),
    ),
    "client-lock-always-first": SourceMutation(
        "client/lock.py",
        "is_holder = len(ahead) < self._permits",
        "is_holder = True",
        (
            "tests/integration/client/test_recipes.py::test_lock_is_granted_in_order_with_increasing_tokens",
        ),
    ),
    "client-lock-fence-by-existence": SourceMutation(
        "client/lock.py",
        '"==", self.token, absolute',
        '">", 0, absolute',
        (
            "tests/integration/client/test_recipes.py::test_lost_lock_is_reported_and_its_writes_are_fenced",
        ),
    ),
    "client-lock-loss-unreported": SourceMutation(
        "client/lock.py",
        "if error is not None and exc_type is None:",
        "if False:",
        (
            "tests/integration/client/test_recipes.py::test_lost_lock_is_reported_and_its_writes_are_fenced",
        ),
    ),
    "client-proclaim-unfenced": SourceMutation(
        "client/lock.py",
        "txn([self.is_owner], [put]",
        "txn([], [put]",
        ("tests/integration/client/test_recipes.py::test_deposed_leader_cannot_proclaim",),
    ),
    "client-write-hedged": SourceMutation(
        "client/attempts.py",
        "if attempts and self._is_write:",
        "if False:",
        (
            "tests/integration/client/test_networks.py::test_slow_write_succeeds_after_the_client_has_moved_on",
        ),
    ),
    "client-semaphore-permits-differ": SourceMutation(
        "client/lock.py",
        "if holder.value != self._value:",
        "if False:",
        ("tests/integration/client/test_locks.py::test_semaphore_admits_its_permits_in_order",),
    ),
    "client-ttl-lease-too-short": SourceMutation(
        "client/store.py",
        "if ttl <= granted <=",
        "if granted <=",
        (
            "tests/integration/client/test_ttl.py::test_varying_ttls_share_leases_that_are_never_too_short",
        ),
    ),
    "client-lock-owner-unchecked": SourceMutation(
        "client/lock.py",
        "if held.is_block or self._is_contested or caller in self._callers:",
        "if False:",
        (
            "tests/integration/client/test_locks.py::test_only_the_owner_releases_a_lock_that_was_not_handed_over",
        ),
    ),
    "client-lock-exit-releases-next": SourceMutation(
        "client/lock.py",
        "if self._released_early:",
        "if False:",
        ("tests/integration/client/test_locks.py::test_previous_holder_does_not_release_the_next",),
    ),
    "client-lock-finalizer-releases": SourceMutation(
        "client/sync_client.py",
        "if self._is_used_by_statement and held",
        "if held",
        (
            "tests/integration/client/test_locks.py::test_dropped_lock_is_released_only_if_a_with_statement_missed_its_exit",
        ),
    ),
    "client-shared-session-same-key": SourceMutation(
        "client/session.py",
        "next(parent._key_numbers)",
        "1",
        (
            "tests/integration/client/test_locks.py::test_locks_of_one_session_are_independent_and_need_no_threads",
        ),
    ),
    "client-shared-session-deletes-held": SourceMutation(
        "client/session.py",
        "if key in self._released_keys:",
        "if True:",
        (
            "tests/integration/client/test_locks.py::test_shared_session_deletes_a_key_that_a_delayed_request_recreates",
        ),
    ),
    "client-update-deletes": SourceMutation(
        "client/store.py",
        "if value is None:",
        "if False:",
        (
            "tests/integration/client/test_store.py::test_update_keeps_the_key_if_its_function_returns_nothing",
        ),
    ),
    "client-child-revokes-session": SourceMutation(
        "client/session.py",
        "if self._transport.pool.is_detached:",
        "if False:",
        (
            "tests/integration/client/test_processes.py::test_child_reconnects_and_leaves_the_objects_of_its_parent_alone",
        ),
    ),
    "client-rollback-overtaken": SourceMutation(
        "client/rollback.py",
        "return self.fingerprints in",
        "return True or self.fingerprints in",
        (
            "tests/integration/client/test_rollback.py::test_rollback_relists_caches_fails_watches_and_loses_locks",
        ),
    ),
    "client-rollback-confirmed": SourceMutation(
        "client/cache.py",
        "follower.is_verified and follower.revision",
        "follower.revision",
        (
            "tests/integration/client/test_rollback.py::test_rollback_relists_caches_fails_watches_and_loses_locks",
        ),
    ),
    "client-cache-keeps-deleted": SourceMutation(
        "client/cache.py",
        "_State(items, {}, len(items), revision)",
        "_State(self._state.items | items, {}, len(items), revision)",
        ("tests/integration/client/test_recipes.py::test_cache_lists_again_after_compaction",),
    ),
}
