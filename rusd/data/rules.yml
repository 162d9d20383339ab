# Prometheus alert rules for rusd. Those that use only etcd's metrics also work for etcd.
# Any job name works. Members with equal `job`, `namespace` and `cluster` labels (each may be absent) count as one cluster.
# The `runbook` annotation names a page in rusd's repository.
groups:
  - name: cluster
    rules:
      # A target counts as a member if it has served a member's metrics within a week.
      - alert: MembersDown
        expr: >-
          sum by (job, namespace, cluster) (up == bool 0 and on (job, instance)
          last_over_time(etcd_server_has_leader[1w])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }}: {{ $value }} member(s) cannot be scraped'
          runbook: docs/operations/runbooks.md#membersdown

      # Read replicas are no part of the quorum.
      - alert: InsufficientMembers
        expr: >-
          sum by (job, namespace, cluster)
          (up and on (job, instance) last_over_time(etcd_server_has_leader[1w])
          unless on (job, instance) last_over_time(rusd_is_read_replica[1w]) == 1)
          < (count by (job, namespace, cluster)
          (up and on (job, instance) last_over_time(etcd_server_has_leader[1w])
          unless on (job, instance) last_over_time(rusd_is_read_replica[1w]) == 1) + 1) / 2
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: only {{ $value }} member(s) are up, too few for a quorum'
          runbook: docs/operations/runbooks.md#insufficientmembers

      - alert: NoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has no leader'
          runbook: docs/operations/runbooks.md#noleader

      # A standby's fence is a CORRUPT alarm too, but must not be repaired: see ClusterFenced.
      - alert: AlarmRaised
        expr: >-
          max by (job, namespace, cluster, server_id, alarm_type)
          (etcd_debugging_server_alarms{server_id!~"fe4ce[0-9a-f]{11}"}) > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }} rejects writes: member {{ $labels.server_id }} has raised the {{ $labels.alarm_type }} alarm'
          runbook: docs/operations/runbooks.md#alarmraised

      - alert: FrequentLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} saw {{ $value | humanize }} leader changes in 15 minutes'
          runbook: docs/operations/runbooks.md#frequentleaderchanges

      - alert: PeerUnreachable
        expr: etcd_network_active_peers == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has no connection to member {{ $labels.Remote }}'
          runbook: docs/operations/runbooks.md#peerunreachable

      - alert: HighPeerLatency
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, To, le)
          (rate(etcd_network_peer_round_trip_time_seconds_bucket[5m]))) > 0.15
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: p99 round-trip time to member {{ $labels.To }} is {{ $value | humanizeDuration }}'
          runbook: docs/operations/runbooks.md#highpeerlatency

      - alert: LeaderHeartbeatsDelayed
        expr: increase(etcd_server_heartbeat_send_failures_total[10m]) > 3
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is the leader and sends heartbeats late; the machine is overloaded'
          runbook: docs/operations/runbooks.md#leaderheartbeatsdelayed

  - name: requests
    rules:
      - alert: InternalErrors
        expr: increase(rusd_defective_requests_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: a request failed because of a bug in rusd; please report it with the log'
          runbook: docs/operations/runbooks.md#internalerrors

      # Other programs have metrics of these names too: only etcd's services count.
      - alert: HighRequestErrorRate
        expr: >-
          sum by (job, instance, grpc_service, grpc_method)
          (rate(grpc_server_handled_total{grpc_service=~"(etcdserver|v3lock|v3election)pb[.].+",
          grpc_code=~"Unknown|DeadlineExceeded|Internal|Unavailable|DataLoss"}[5m]))
          / sum by (job, instance, grpc_service, grpc_method)
          (rate(grpc_server_started_total{grpc_type="unary"}[5m])) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanizePercentage }} of {{ $labels.grpc_method }} requests fail'
          runbook: docs/operations/runbooks.md#highrequesterrorrate

      - alert: FailedProposals
        expr: increase(etcd_server_proposals_failed_total[15m]) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanize }} proposals failed in 15 minutes'
          runbook: docs/operations/runbooks.md#failedproposals

      - alert: HighPendingProposals
        expr: etcd_server_proposals_pending > 10000
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanize }} proposals are pending'
          runbook: docs/operations/runbooks.md#highpendingproposals

      - alert: SlowWatchers
        expr: etcd_debugging_mvcc_slow_watcher_total > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value }} watcher(s) are falling behind'
          runbook: docs/operations/runbooks.md#slowwatchers

      - alert: FileDescriptorsExhausted
        expr: rate(rusd_listener_full_seconds_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has too few file descriptors for its {{ $labels.listener }} connections'
          runbook: docs/operations/runbooks.md#filedescriptorsexhausted

      - alert: HighEventLoopLag
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(rusd_event_loop_lag_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: p99 event loop lag is {{ $value | humanizeDuration }}; the member is short of CPU'
          runbook: docs/operations/runbooks.md#higheventlooplag

  - name: disk
    rules:
      - alert: HighFsyncLatency
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: WAL fsync p99 is {{ $value | humanizeDuration }}'
          runbook: docs/operations/runbooks.md#highfsynclatency

      - alert: HighCommitLatency
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_backend_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: backend commit p99 is {{ $value | humanizeDuration }}'
          runbook: docs/operations/runbooks.md#highcommitlatency

      - alert: DiskFull
        expr: rusd_log_waits_for_disk_space == 1
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has no disk space for its WAL and rejects writes'
          runbook: docs/operations/runbooks.md#diskfull

      # With less than 256 MiB, the WAL has no space for its next segment.
      - alert: DiskFullSoon
        expr: predict_linear(rusd_disk_free_bytes[4h], 4 * 3600) < 256 * 1024 * 1024
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: the disk of the {{ $labels.folder }} directory is predicted to be full within four hours'
          runbook: docs/operations/runbooks.md#diskfullsoon

      - alert: CertificateExpiresSoon
        # A member of 0.4.0 or earlier does not export its warning period.
        expr: |
          rusd_certificate_expiry_timestamp_seconds - time()
          < (rusd_certificate_warning_seconds or 0 * rusd_certificate_expiry_timestamp_seconds + 30 * 24 * 3600)
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: the certificate {{ $labels.file }} expires in {{ $value | humanizeDuration }}'
          runbook: docs/operations/runbooks.md#certificateexpiressoon

      - alert: AuditLogLinesDropped
        expr: increase(rusd_audit_log_dropped_lines_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has dropped lines of its audit log'
          runbook: docs/operations/runbooks.md#auditloglinesdropped

      # A standby archives nothing until its copy is complete.
      - alert: ArchiveBehind
        expr: rusd_archive_behind_seconds > 300 unless on (job, instance) rusd_standby_copy_incomplete == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }}: the newest restorable point of the continuous backup is {{ $value | humanizeDuration }} old'
          runbook: docs/operations/runbooks.md#archivebehind

      - alert: ArchiveFailing
        expr: rusd_archive_failing == 1 unless on (job, instance) rusd_standby_copy_incomplete == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: continuous backup is failing; run `rusd archive status`'
          runbook: docs/operations/runbooks.md#archivefailing

      - alert: ArchiveMemberMisconfigured
        expr: rusd_archive_member_unable == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} could not write the continuous backup if it became the leader'
          runbook: docs/operations/runbooks.md#archivemembermisconfigured

      - alert: ArchiveUnrestorable
        expr: rusd_archive_unrestorable == 1
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }}: the test restore of the continuous backup failed'
          runbook: docs/operations/runbooks.md#archiveunrestorable

      - alert: LocalBackupOverdue
        expr: rusd_local_backup_overdue_seconds > 3600
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has been unable to take a local backup for {{ $value | humanizeDuration }}'
          runbook: docs/operations/runbooks.md#localbackupoverdue

      # The archive's alerts cover a cluster that has one.
      - alert: NoBackupOffMachines
        expr: |
          time() - max by (job, namespace, cluster) (rusd_snapshot_saved_timestamp_seconds) > 86400
          unless on (job, namespace, cluster) max_over_time(rusd_archive_behind_seconds[1h]) > 0
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }}: no backup has left the machines for a day'
          runbook: docs/operations/runbooks.md#nobackupoffmachines

      - alert: QuotaNearlyExceeded
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.9
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its space quota'
          runbook: docs/operations/runbooks.md#quotanearlyexceeded

      - alert: PrefixQuotaNearlyExceeded
        expr: max by (job, prefix, resource) (rusd_prefix_quota_used / rusd_prefix_quota_limit) > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.prefix }} has used {{ $value | humanizePercentage }} of its quota of {{ $labels.resource }}'
          runbook: docs/operations/runbooks.md#prefixquotanearlyexceeded

      - alert: QuotaExceededSoon
        expr: >-
          predict_linear(etcd_mvcc_db_total_size_in_bytes[4h], 4 * 3600)
          > etcd_server_quota_backend_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is predicted to exceed its space quota within four hours'
          runbook: docs/operations/runbooks.md#quotaexceededsoon

      - alert: HighFragmentation
        expr: >-
          etcd_mvcc_db_total_size_in_use_in_bytes / etcd_mvcc_db_total_size_in_bytes < 0.5
          and etcd_mvcc_db_total_size_in_bytes > 500 * 1024 * 1024
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: only {{ $value | humanizePercentage }} of the database is in use; defragment it'
          runbook: docs/operations/runbooks.md#highfragmentation

      - alert: DatabaseWriteStall
        expr: rusd_rocksdb_write_stopped == 1 or rusd_rocksdb_delayed_write_rate_bytes > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: RocksDB is stalling writes; the disk is too slow for the write load'
          runbook: docs/operations/runbooks.md#databasewritestall

      - alert: HistoryConflict
        expr: rusd_history_conflict == 1
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has a history conflict with another member; run `rusd conflict show`'
          runbook: docs/operations/runbooks.md#historyconflict

      - alert: MemberBlocked
        expr: rusd_blocked == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has stopped serving to protect its data; /health gives the reason'
          runbook: docs/operations/runbooks.md#memberblocked

      - alert: DataCorruption
        expr: rusd_checksum_failures_total > 0 or rusd_mismatched_members > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} found corrupt data'
          runbook: docs/operations/runbooks.md#datacorruption

      - alert: DatabaseBackgroundErrors
        expr: rusd_rocksdb_background_errors > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }}: a RocksDB flush or compaction failed'
          runbook: docs/operations/runbooks.md#databasebackgrounderrors

  - name: standby
    rules:
      - alert: StandbyStopped
        expr: >-
          max by (job, namespace, cluster) (rusd_standby_phase{phase="stopped"}) == 1
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: the standby has stopped following, because its data or history differs from the source'
          runbook: docs/operations/runbooks.md#standbystopped

      # A stopped standby may also fail its polls, but has an alert of its own.
      - alert: StandbySourceUnreachable
        expr: >-
          rusd_standby_source_reachable == 0 and on (job, instance) rusd_is_standby == 1
          unless on (job, instance) rusd_standby_phase{phase="stopped"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot reach the source of its standby cluster'
          runbook: docs/operations/runbooks.md#standbysourceunreachable

      - alert: StandbyFailing
        expr: >-
          rusd_standby_failing == 1 unless on (job, instance)
          (rusd_standby_phase{phase="stopped"} == 1 or (rusd_standby_source_reachable == 0 and rusd_is_standby == 1))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: a standby job keeps failing; run `rusd standby status`'
          runbook: docs/operations/runbooks.md#standbyfailing

      # The first seeding takes as long as the database needs, and is not lag.
      - alert: StandbyLagging
        expr: >-
          rusd_standby_lag_seconds > 30 and on (job, instance) rusd_standby_source_reachable == 1
          unless on (job, instance) (rusd_standby_copy_incomplete == 1 or rusd_standby_phase{phase="stopped"} == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is {{ $value | humanizeDuration }} behind the source of its standby cluster'
          runbook: docs/operations/runbooks.md#standbylagging

      # The timestamp is 0 until the first verification. A large source is verified about once an hour.
      - alert: StandbyNotVerified
        expr: >-
          max by (job, namespace, cluster) (time() - rusd_standby_verified_timestamp_seconds
          and on (job, instance) rusd_standby_source_reachable == 1
          unless on (job, instance) rusd_standby_phase{phase=~"primary|stopped"} == 1) > 3 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }}: the standby has no recent verification against its source'
          runbook: docs/operations/runbooks.md#standbynotverified

      # A switchover is aborted after a minute at most, unless the cluster cannot commit that.
      - alert: StandbySwitchoverStuck
        expr: >-
          max by (job, namespace, cluster) (rusd_standby_phase{phase="promoting"}) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: a switchover has neither finished nor been aborted, and writes may be blocked'
          runbook: docs/operations/runbooks.md#standbyswitchoverstuck

      # This uses etcd's metric, because the fenced cluster may be etcd. Every switchover has a fence for a moment.
      - alert: ClusterFenced
        expr: >-
          max by (job, namespace, cluster) (etcd_debugging_server_alarms{server_id=~"fe4ce[0-9a-f]{11}"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }} is fenced and rejects writes; do not disarm its CORRUPT alarm'
          runbook: docs/operations/runbooks.md#clusterfenced
