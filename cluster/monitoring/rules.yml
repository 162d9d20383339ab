# Prometheus alert rules for rusd; those that name etcd's metrics hold for etcd as well.
# They work with any name of the job. Members with the same job, namespace and cluster (labels that may be
# missing) are one cluster to them.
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
          summary: '{{ $labels.job }}: {{ $value }} members cannot be scraped'

      - alert: QuorumAtRisk
        expr: >-
          sum by (job, namespace, cluster)
          (up and on (job, instance) last_over_time(etcd_server_has_leader[1w]))
          < (count by (job, namespace, cluster)
          (up and on (job, instance) last_over_time(etcd_server_has_leader[1w])) + 1) / 2
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }}: {{ $value }} members are left, too few for writes'

      - alert: NoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} knows no leader'

      - alert: AlarmRaised
        expr: max by (job, namespace, cluster, server_id, alarm_type) (etcd_debugging_server_alarms) > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }} refuses writes: the alarm {{ $labels.alarm_type }} of member {{ $labels.server_id }}'

      - alert: LeaderChangesOften
        expr: increase(etcd_server_leader_changes_seen_total[15m]) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} saw {{ $value | humanize }} changes of leader in 15 minutes'

      - alert: PeerUnreachable
        expr: etcd_network_active_peers == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} and member {{ $labels.Remote }} do not reach each other'

      - alert: PeersSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, To, le)
          (rate(etcd_network_peer_round_trip_time_seconds_bucket[5m]))) > 0.15
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} waits {{ $value | humanizeDuration }} for member {{ $labels.To }}'

      - alert: ClockOfLeasesLate
        expr: increase(etcd_server_heartbeat_send_failures_total[10m]) > 3
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} leads and sends heartbeats late: the machine is overloaded'

  - name: requests
    rules:
      - alert: DefectMet
        expr: increase(rusd_defective_requests_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refused a request for a defect of rusd: please report what its log says'

      # Other programs have metrics of these names too: only etcd's services count.
      - alert: CallsFail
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
          summary: '{{ $labels.instance }}: {{ $value | humanizePercentage }} of {{ $labels.grpc_method }} fail'

      - alert: ProposalsFail
        expr: increase(etcd_server_proposals_failed_total[15m]) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanize }} writes failed in 15 minutes'

      - alert: WritesWait
        expr: etcd_server_proposals_pending > 10000
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanize }} writes wait'

      - alert: WatchersLag
        expr: etcd_debugging_mvcc_slow_watcher_total > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: {{ $value }} watchers do not keep up'

      - alert: ConnectionsWait
        expr: rate(rusd_listener_full_seconds_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has too few file descriptors for its {{ $labels.listener }} connections'

      - alert: EventLoopLate
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(rusd_event_loop_lag_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is late by {{ $value | humanizeDuration }}: it needs a faster core'

  - name: disk
    rules:
      - alert: LogSyncsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: syncs of the log take {{ $value | humanizeDuration }}'

      - alert: CommitsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_backend_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: writing to the database takes {{ $value | humanizeDuration }}'

      - alert: DiskFull
        expr: rusd_log_waits_for_disk_space == 1
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has no disk space for its log and takes no writes: free some, or add some'

      # With less than 256 MiB, the log has no room for its next segment.
      - alert: DiskFullSoon
        expr: predict_linear(rusd_disk_free_bytes[4h], 4 * 3600) < 256 * 1024 * 1024
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: the disk of the {{ $labels.folder }} folder will be full in four hours'

      - alert: CertificateEndsSoon
        expr: rusd_certificate_expiry_timestamp_seconds - time() < 30 * 24 * 3600
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: the certificate in {{ $labels.file }} ends in {{ $value | humanizeDuration }}'

      - alert: ArchiveBehind
        expr: rusd_archive_behind_seconds > 300
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: the archive's newest restorable point is {{ $value | humanizeDuration }} old"

      - alert: ArchiveFailing
        expr: rusd_archive_failing == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: archiving is failing; run `rusd archive status`'

      - alert: ArchiveMemberUnable
        expr: rusd_archive_member_unable == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} could not write the cluster's archive if it were the leader"

      - alert: ArchiveUnrestorable
        expr: rusd_archive_unrestorable == 1
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }}: the archive could not be restored'

      - alert: QuotaNearlyUsed
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.9
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota'

      - alert: QuotaUsedSoon
        expr: >-
          predict_linear(etcd_mvcc_db_total_size_in_bytes[4h], 4 * 3600)
          > etcd_server_quota_backend_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} will have used its quota in four hours'

      - alert: MuchToDefragment
        expr: >-
          etcd_mvcc_db_total_size_in_use_in_bytes / etcd_mvcc_db_total_size_in_bytes < 0.5
          and etcd_mvcc_db_total_size_in_bytes > 500 * 1024 * 1024
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: a defragmentation would leave {{ $value | humanizePercentage }}'

      - alert: DatabaseHoldsUpWrites
        expr: rusd_rocksdb_write_stopped == 1 or rusd_rocksdb_delayed_write_rate_bytes > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }}: the disk is too slow for what is written'

      - alert: HistoryConflict
        expr: rusd_history_conflict == 1
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} conflicts with another member: run rusd conflict show'

      - alert: MemberBlocked
        expr: rusd_blocked == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} does not serve, to protect data: /health says why'

      - alert: DataCorruption
        expr: rusd_checksum_failures_total > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} found corrupt data on its disk'

      - alert: DatabaseErrors
        expr: rusd_rocksdb_background_errors > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }}: the database could not be written'
