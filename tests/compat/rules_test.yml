# Unit tests of the alert rules. Run them with `promtool test rules rules_test.yml`.
rule_files: [../../rusd/data/rules.yml]
evaluation_interval: 1m

tests:
  - name: healthy members raise no alert
    interval: 1m
    input_series:
      - {series: 'up{job="rusd",instance="a"}', values: '1x120'}
      - {series: 'up{job="rusd",instance="b"}', values: '1x120'}
      - {series: 'up{job="rusd",instance="c"}', values: '1x120'}
      - {series: 'up{job="other",instance="d"}', values: '0x120'}
      - {series: 'etcd_server_has_leader{job="rusd",instance="a"}', values: '1x120'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="rusd",instance="a"}', values: '1e9x120'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="rusd",instance="a"}', values: '9e8x120'}
      - {series: 'etcd_server_quota_backend_bytes{job="rusd",instance="a"}', values: '2e9x120'}
      - {series: 'rusd_disk_free_bytes{job="rusd",instance="a",folder="data"}', values: '4e9-1e6x120'}
    alert_rule_test:
      - {eval_time: 2h, alertname: DiskFullSoon}
      - {eval_time: 2h, alertname: MembersDown}
      - {eval_time: 2h, alertname: InsufficientMembers}
      - {eval_time: 2h, alertname: NoLeader}
      - {eval_time: 2h, alertname: QuotaNearlyExceeded}
      - {eval_time: 2h, alertname: QuotaExceededSoon}
      - {eval_time: 2h, alertname: HighFragmentation}

  - name: an alarm is raised, which all members show
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_server_alarms{job="rusd",instance="a",server_id="c3",alarm_type="NOSPACE"}', values: '1x9'}
      - {series: 'etcd_debugging_server_alarms{job="rusd",instance="b",server_id="c3",alarm_type="NOSPACE"}', values: '1x9'}
    alert_rule_test:
      - eval_time: 1m
        alertname: AlarmRaised
        exp_alerts:
          - exp_labels: {severity: critical, job: rusd, server_id: c3, alarm_type: NOSPACE}
            exp_annotations:
              summary: 'rusd rejects writes: member c3 has raised the NOSPACE alarm'
              runbook: docs/operations/runbooks.md#alarmraised

  - name: a prefix is near its limit of keys, but not of bytes
    interval: 1m
    input_series:
      - {series: 'rusd_prefix_quota_used{job="rusd",instance="a",prefix="/a/",resource="keys"}', values: '95x9'}
      - {series: 'rusd_prefix_quota_limit{job="rusd",instance="a",prefix="/a/",resource="keys"}', values: '100x9'}
      - {series: 'rusd_prefix_quota_used{job="rusd",instance="a",prefix="/a/",resource="bytes"}', values: '500x9'}
      - {series: 'rusd_prefix_quota_limit{job="rusd",instance="a",prefix="/a/",resource="bytes"}', values: '1000x9'}
    alert_rule_test:
      - eval_time: 6m
        alertname: PrefixQuotaNearlyExceeded
        exp_alerts:
          - exp_labels: {severity: warning, job: rusd, prefix: /a/, resource: keys}
            exp_annotations:
              summary: '/a/ has used 95% of its quota of keys'
              runbook: docs/operations/runbooks.md#prefixquotanearlyexceeded

  - name: the audit log drops lines
    interval: 1m
    input_series:
      - {series: 'rusd_audit_log_dropped_lines_total{job="rusd",instance="a"}', values: '0 0 1x30'}
      - {series: 'rusd_audit_log_dropped_lines_total{job="rusd",instance="b"}', values: '7x32'}
    alert_rule_test:
      - eval_time: 3m
        alertname: AuditLogLinesDropped
        exp_alerts:
          - exp_labels: {severity: warning, job: rusd, instance: a}
            exp_annotations:
              summary: 'a has dropped lines of its audit log'
              runbook: docs/operations/runbooks.md#auditloglinesdropped
      - eval_time: 20m
        alertname: AuditLogLinesDropped

  - name: one of three is down, then two
    interval: 1m
    input_series:
      - {series: 'up{job="infra",instance="a"}', values: '1x60'}
      - {series: 'up{job="infra",instance="b"}', values: '1 0x59'}
      - {series: 'up{job="infra",instance="c"}', values: '1x30 0x29'}
      - {series: 'up{job="infra",instance="web"}', values: '0x60'}
      - {series: 'etcd_server_has_leader{job="infra",instance="a"}', values: '1x60'}
      - {series: 'etcd_server_has_leader{job="infra",instance="b"}', values: '1 stale'}
      - {series: 'etcd_server_has_leader{job="infra",instance="c"}', values: '1x30 stale'}
    alert_rule_test:
      - {eval_time: 5m, alertname: MembersDown}
      - eval_time: 7m
        alertname: MembersDown
        exp_alerts:
          - exp_labels: {severity: warning, job: infra}
            exp_annotations:
              summary: 'infra: 1 member(s) cannot be scraped'
              runbook: docs/operations/runbooks.md#membersdown
      - {eval_time: 30m, alertname: InsufficientMembers}
      - eval_time: 35m
        alertname: InsufficientMembers
        exp_alerts:
          - exp_labels: {severity: critical, job: infra}
            exp_annotations:
              summary: 'infra: only 1 member(s) are up, too few for a quorum'
              runbook: docs/operations/runbooks.md#insufficientmembers

  - name: two clusters in one job, and one of them has lost two of three
    interval: 1m
    input_series:
      - {series: 'up{job="pods",namespace="red",instance="red/0"}', values: '1x20'}
      - {series: 'up{job="pods",namespace="red",instance="red/1"}', values: '1 0x19'}
      - {series: 'up{job="pods",namespace="red",instance="red/2"}', values: '1 0x19'}
      - {series: 'up{job="pods",namespace="blue",instance="blue/0"}', values: '1x20'}
      - {series: 'up{job="pods",namespace="blue",instance="blue/1"}', values: '1x20'}
      - {series: 'up{job="pods",namespace="blue",instance="blue/2"}', values: '1x20'}
      - {series: 'etcd_server_has_leader{job="pods",namespace="red",instance="red/0"}', values: '1x20'}
      - {series: 'etcd_server_has_leader{job="pods",namespace="red",instance="red/1"}', values: '1 stale'}
      - {series: 'etcd_server_has_leader{job="pods",namespace="red",instance="red/2"}', values: '1 stale'}
      - {series: 'etcd_server_has_leader{job="pods",namespace="blue",instance="blue/0"}', values: '1x20'}
      - {series: 'etcd_server_has_leader{job="pods",namespace="blue",instance="blue/1"}', values: '1x20'}
      - {series: 'etcd_server_has_leader{job="pods",namespace="blue",instance="blue/2"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: InsufficientMembers
        exp_alerts:
          - exp_labels: {severity: critical, job: pods, namespace: red}
            exp_annotations:
              summary: 'pods: only 1 member(s) are up, too few for a quorum'
              runbook: docs/operations/runbooks.md#insufficientmembers

  - name: read replicas neither lose a quorum nor make up for a lost one
    interval: 1m
    input_series:
      - {series: 'up{job="serving",instance="a"}', values: '1x20'}
      - {series: 'etcd_server_has_leader{job="serving",instance="a"}', values: '1x20'}
      - {series: 'up{job="serving",instance="b"}', values: '1 0x19'}
      - {series: 'etcd_server_has_leader{job="serving",instance="b"}', values: '1 stale'}
      - {series: 'rusd_is_read_replica{job="serving",instance="b"}', values: '1 stale'}
      - {series: 'up{job="serving",instance="c"}', values: '1 0x19'}
      - {series: 'etcd_server_has_leader{job="serving",instance="c"}', values: '1 stale'}
      - {series: 'rusd_is_read_replica{job="serving",instance="c"}', values: '1 stale'}
      - {series: 'up{job="lost",instance="a"}', values: '1x20'}
      - {series: 'etcd_server_has_leader{job="lost",instance="a"}', values: '1x20'}
      - {series: 'up{job="lost",instance="b"}', values: '1 0x19'}
      - {series: 'etcd_server_has_leader{job="lost",instance="b"}', values: '1 stale'}
      - {series: 'up{job="lost",instance="c"}', values: '1x20'}
      - {series: 'etcd_server_has_leader{job="lost",instance="c"}', values: '1x20'}
      - {series: 'rusd_is_read_replica{job="lost",instance="c"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: InsufficientMembers
        exp_alerts:
          - exp_labels: {severity: critical, job: lost}
            exp_annotations:
              summary: 'lost: only 1 member(s) are up, too few for a quorum'
              runbook: docs/operations/runbooks.md#insufficientmembers

  - name: a member without a leader, and frequent leader changes
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="rusd",instance="a"}', values: '1x10 0x10'}
      - {series: 'etcd_server_leader_changes_seen_total{job="rusd",instance="a"}', values: '1+1x30'}
    alert_rule_test:
      - {eval_time: 10m, alertname: NoLeader}
      - eval_time: 13m
        alertname: NoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: rusd, instance: a}
            exp_annotations:
              summary: 'a has no leader'
              runbook: docs/operations/runbooks.md#noleader
      - eval_time: 30m
        alertname: FrequentLeaderChanges
        exp_alerts:
          - exp_labels: {severity: warning, job: rusd, instance: a}
            exp_annotations:
              summary: 'a saw 15 leader changes in 15 minutes'
              runbook: docs/operations/runbooks.md#frequentleaderchanges

  - name: a tenth of the puts fail, no range does, and another program's requests do not count
    interval: 1m
    input_series:
      - {series: 'grpc_server_started_total{job="rusd",instance="a",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Put"}', values: '0+100x20'}
      - {series: 'grpc_server_handled_total{job="rusd",instance="a",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="OK"}', values: '0+90x20'}
      - {series: 'grpc_server_handled_total{job="rusd",instance="a",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="Unavailable"}', values: '0+10x20'}
      - {series: 'grpc_server_started_total{job="rusd",instance="a",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Range"}', values: '0+100x20'}
      - {series: 'grpc_server_handled_total{job="rusd",instance="a",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Range",grpc_code="Unavailable"}', values: '0x20'}
      - {series: 'grpc_server_started_total{job="shop",instance="b",grpc_type="unary",grpc_service="shop.Cart",grpc_method="Put"}', values: '0+100x20'}
      - {series: 'grpc_server_handled_total{job="shop",instance="b",grpc_type="unary",grpc_service="shop.Cart",grpc_method="Put",grpc_code="Unavailable"}', values: '0+100x20'}
    alert_rule_test:
      - eval_time: 15m
        alertname: HighRequestErrorRate
        exp_alerts:
          - exp_labels:
              severity: warning
              job: rusd
              instance: a
              grpc_service: etcdserverpb.KV
              grpc_method: Put
            exp_annotations:
              summary: 'a: 10% of Put requests fail'
              runbook: docs/operations/runbooks.md#highrequesterrorrate

  - name: a slow disk
    interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="rusd",instance="a",le="0.512"}', values: '0+10x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="rusd",instance="a",le="1.024"}', values: '0+100x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="rusd",instance="a",le="+Inf"}', values: '0+100x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: HighFsyncLatency
        exp_alerts:
          - exp_labels: {severity: warning, job: rusd, instance: a}
            exp_annotations:
              summary: 'a: WAL fsync p99 is 1.018s'
              runbook: docs/operations/runbooks.md#highfsynclatency

  - name: a certificate that expires in 30 days and an hour
    interval: 1m
    input_series:
      - {series: 'rusd_certificate_expiry_timestamp_seconds{job="rusd",instance="a",file="a.crt"}', values: '2595600x120'}
    alert_rule_test:
      - {eval_time: 1h, alertname: CertificateExpiresSoon}
      - eval_time: 2h
        alertname: CertificateExpiresSoon
        exp_alerts:
          - exp_labels: {severity: warning, job: rusd, instance: a, file: a.crt}
            exp_annotations:
              summary: 'a: the certificate a.crt expires in 29d 23h 0m 0s'
              runbook: docs/operations/runbooks.md#certificateexpiressoon

  - name: a certificate of four hours that its member fails to renew
    interval: 1m
    input_series:
      - {series: 'rusd_certificate_expiry_timestamp_seconds{job="rusd",instance="a",file="a.crt"}', values: '14400x240'}
      - {series: 'rusd_certificate_warning_seconds{job="rusd",instance="a",file="a.crt"}', values: '3600x240'}
    alert_rule_test:
      - {eval_time: 3h, alertname: CertificateExpiresSoon}
      - eval_time: 3h30m
        alertname: CertificateExpiresSoon
        exp_alerts:
          - exp_labels: {severity: warning, job: rusd, instance: a, file: a.crt}
            exp_annotations:
              summary: 'a: the certificate a.crt expires in 30m 0s'
              runbook: docs/operations/runbooks.md#certificateexpiressoon

  - name: a full disk, and its recovery
    interval: 1m
    input_series:
      - {series: 'rusd_log_waits_for_disk_space{job="rusd",instance="a"}', values: '0x5 1x5 0x5'}
    alert_rule_test:
      - {eval_time: 5m, alertname: DiskFull}
      - eval_time: 7m
        alertname: DiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: rusd, instance: a}
            exp_annotations:
              summary: 'a has no disk space for its WAL and rejects writes'
              runbook: docs/operations/runbooks.md#diskfull
      - {eval_time: 13m, alertname: DiskFull}

  - name: a disk that fills up by 20 MB a minute
    interval: 1m
    input_series:
      - {series: 'rusd_disk_free_bytes{job="rusd",instance="a",folder="data"}', values: '1e10-2e7x300'}
    alert_rule_test:
      - {eval_time: 3h, alertname: DiskFullSoon}
      - eval_time: 5h
        alertname: DiskFullSoon
        exp_alerts:
          - exp_labels: {severity: warning, job: rusd, instance: a, folder: data}
            exp_annotations:
              summary: 'a: the disk of the data directory is predicted to be full within four hours'
              runbook: docs/operations/runbooks.md#diskfullsoon

  - name: a quota that is nearly used, and a fragmented database
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="rusd",instance="a"}', values: '1.95e9x120'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="rusd",instance="a"}', values: '7.8e8x120'}
      - {series: 'etcd_server_quota_backend_bytes{job="rusd",instance="a"}', values: '2e9x120'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="rusd",instance="b"}', values: '1e9+2e6x120'}
      - {series: 'etcd_server_quota_backend_bytes{job="rusd",instance="b"}', values: '1.4e9x120'}
    alert_rule_test:
      - eval_time: 90m
        alertname: QuotaNearlyExceeded
        exp_alerts:
          - exp_labels: {severity: critical, job: rusd, instance: a}
            exp_annotations:
              summary: 'a has used 97.5% of its space quota'
              runbook: docs/operations/runbooks.md#quotanearlyexceeded
      - eval_time: 90m
        alertname: QuotaExceededSoon
        exp_alerts:
          - exp_labels: {severity: warning, job: rusd, instance: b}
            exp_annotations:
              summary: 'b is predicted to exceed its space quota within four hours'
              runbook: docs/operations/runbooks.md#quotaexceededsoon
      - eval_time: 90m
        alertname: HighFragmentation
        exp_alerts:
          - exp_labels: {severity: warning, job: rusd, instance: a}
            exp_annotations:
              summary: 'a: only 40% of the database is in use; defragment it'
              runbook: docs/operations/runbooks.md#highfragmentation

  - name: a primary raises no standby alert
    interval: 1m
    input_series:
      - {series: 'rusd_standby_phase{job="dr",instance="a",phase="primary"}', values: '1x300'}
      - {series: 'rusd_standby_phase{job="dr",instance="a",phase="stopped"}', values: '0x300'}
      - {series: 'rusd_standby_phase{job="dr",instance="a",phase="promoting"}', values: '0x300'}
      - {series: 'rusd_is_standby{job="dr",instance="a"}', values: '0x300'}
      - {series: 'rusd_standby_source_reachable{job="dr",instance="a"}', values: '0x300'}
      - {series: 'rusd_standby_failing{job="dr",instance="a"}', values: '0x300'}
      - {series: 'rusd_standby_verified_timestamp_seconds{job="dr",instance="a"}', values: '0x300'}
    alert_rule_test:
      - {eval_time: 5h, alertname: StandbyStopped}
      - {eval_time: 5h, alertname: StandbySourceUnreachable}
      - {eval_time: 5h, alertname: StandbyFailing}
      - {eval_time: 5h, alertname: StandbyLagging}
      - {eval_time: 5h, alertname: StandbyNotVerified}
      - {eval_time: 5h, alertname: StandbySwitchoverStuck}
      - {eval_time: 5h, alertname: ClusterFenced}

  - name: a standby seeds, follows, falls behind, and is no longer verified
    interval: 1m
    input_series:
      - {series: 'rusd_standby_phase{job="dr",instance="a",phase="following"}', values: '0x19 1x300'}
      - {series: 'rusd_is_standby{job="dr",instance="a"}', values: '1x320'}
      - {series: 'rusd_standby_source_reachable{job="dr",instance="a"}', values: '1x320'}
      - {series: 'rusd_standby_copy_incomplete{job="dr",instance="a"}', values: '1x19 0x300'}
      - {series: 'rusd_archive_behind_seconds{job="dr",instance="a"}', values: '1000x19 1x300'}
      - {series: 'rusd_archive_failing{job="dr",instance="a"}', values: '1x19 0x300'}
      - {series: 'rusd_standby_lag_seconds{job="dr",instance="a"}', values: '0+60x19 0x19 120x280'}
      - {series: 'rusd_standby_verified_timestamp_seconds{job="dr",instance="a"}', values: '0x20 1260x300'}
    alert_rule_test:
      - {eval_time: 15m, alertname: StandbyLagging}
      - {eval_time: 15m, alertname: ArchiveBehind}
      - {eval_time: 15m, alertname: ArchiveFailing}
      - {eval_time: 30m, alertname: StandbyStopped}
      - {eval_time: 30m, alertname: StandbySourceUnreachable}
      - {eval_time: 30m, alertname: StandbyFailing}
      - {eval_time: 30m, alertname: StandbyLagging}
      - {eval_time: 30m, alertname: StandbyNotVerified}
      - {eval_time: 30m, alertname: StandbySwitchoverStuck}
      - {eval_time: 30m, alertname: ClusterFenced}
      - eval_time: 50m
        alertname: StandbyLagging
        exp_alerts:
          - exp_labels: {severity: warning, job: dr, instance: a}
            exp_annotations:
              summary: 'a is 2m 0s behind the source of its standby cluster'
              runbook: docs/operations/runbooks.md#standbylagging
      - {eval_time: 4h, alertname: StandbyNotVerified}
      - eval_time: 5h
        alertname: StandbyNotVerified
        exp_alerts:
          - exp_labels: {severity: warning, job: dr}
            exp_annotations:
              summary: 'dr: the standby has no recent verification against its source'
              runbook: docs/operations/runbooks.md#standbynotverified

  - name: an unreachable source raises one alert
    interval: 1m
    input_series:
      - {series: 'rusd_standby_phase{job="dr",instance="a",phase="following"}', values: '1x300'}
      - {series: 'rusd_is_standby{job="dr",instance="a"}', values: '1x300'}
      - {series: 'rusd_standby_source_reachable{job="dr",instance="a"}', values: '0x300'}
      - {series: 'rusd_standby_failing{job="dr",instance="a"}', values: '1x300'}
      - {series: 'rusd_standby_lag_seconds{job="dr",instance="a"}', values: '0+60x300'}
      - {series: 'rusd_standby_verified_timestamp_seconds{job="dr",instance="a"}', values: '0x300'}
    alert_rule_test:
      - {eval_time: 1m, alertname: StandbySourceUnreachable}
      - {eval_time: 5h, alertname: StandbyStopped}
      - eval_time: 5h
        alertname: StandbySourceUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: dr, instance: a}
            exp_annotations:
              summary: 'a cannot reach the source of its standby cluster'
              runbook: docs/operations/runbooks.md#standbysourceunreachable
      - {eval_time: 5h, alertname: StandbyFailing}
      - {eval_time: 5h, alertname: StandbyLagging}
      - {eval_time: 5h, alertname: StandbyNotVerified}
      - {eval_time: 5h, alertname: StandbySwitchoverStuck}
      - {eval_time: 5h, alertname: ClusterFenced}

  - name: a stopped standby raises one alert, whether its polls succeed or not
    interval: 1m
    input_series:
      - {series: 'rusd_standby_phase{job="dr",instance="a",phase="stopped"}', values: '1x320'}
      - {series: 'rusd_is_standby{job="dr",instance="a"}', values: '1x320'}
      - {series: 'rusd_standby_source_reachable{job="dr",instance="a"}', values: '1x300 0x20'}
      - {series: 'rusd_standby_failing{job="dr",instance="a"}', values: '1x320'}
      - {series: 'rusd_standby_lag_seconds{job="dr",instance="a"}', values: '0+60x320'}
      - {series: 'rusd_standby_verified_timestamp_seconds{job="dr",instance="a"}', values: '0x320'}
    alert_rule_test:
      - eval_time: 5h
        alertname: StandbyStopped
        exp_alerts:
          - exp_labels: {severity: critical, job: dr}
            exp_annotations:
              summary: 'dr: the standby has stopped following, because its data or history differs from the source'
              runbook: docs/operations/runbooks.md#standbystopped
      - {eval_time: 5h, alertname: StandbySourceUnreachable}
      - {eval_time: 5h, alertname: StandbyFailing}
      - {eval_time: 5h, alertname: StandbyLagging}
      - {eval_time: 5h, alertname: StandbyNotVerified}
      - {eval_time: 5h, alertname: StandbySwitchoverStuck}
      - {eval_time: 5h, alertname: ClusterFenced}
      - {eval_time: 315m, alertname: StandbySourceUnreachable}

  - name: the leader's seeding fails
    interval: 1m
    input_series:
      - {series: 'rusd_standby_phase{job="dr",instance="a",phase="seeding"}', values: '1x10'}
      - {series: 'rusd_is_standby{job="dr",instance="a"}', values: '1x10'}
      - {series: 'rusd_standby_source_reachable{job="dr",instance="a"}', values: '1x10'}
      - {series: 'rusd_standby_failing{job="dr",instance="a"}', values: '1x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: StandbyFailing}
      - eval_time: 6m
        alertname: StandbyFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: dr, instance: a}
            exp_annotations:
              summary: 'a: a standby job keeps failing; run `rusd standby status`'
              runbook: docs/operations/runbooks.md#standbyfailing

  - name: a promotion does not finish
    interval: 1m
    input_series:
      - {series: 'rusd_standby_phase{job="dr",instance="a",phase="promoting"}', values: '1x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: StandbySwitchoverStuck}
      - eval_time: 3m
        alertname: StandbySwitchoverStuck
        exp_alerts:
          - exp_labels: {severity: critical, job: dr}
            exp_annotations:
              summary: 'dr: a switchover has neither finished nor been aborted, and writes may be blocked'
              runbook: docs/operations/runbooks.md#standbyswitchoverstuck

  - name: a fence is not reported as corruption
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_server_alarms{job="dr",instance="a",server_id="fe4ce0123456789a",alarm_type="CORRUPT"}', values: '1x10'}
    alert_rule_test:
      - {eval_time: 0m, alertname: ClusterFenced}
      - {eval_time: 2m, alertname: AlarmRaised}
      - eval_time: 2m
        alertname: ClusterFenced
        exp_alerts:
          - exp_labels: {severity: critical, job: dr}
            exp_annotations:
              summary: 'dr is fenced and rejects writes; do not disarm its CORRUPT alarm'
              runbook: docs/operations/runbooks.md#clusterfenced

  - name: a local backup is overdue
    interval: 1m
    input_series:
      - {series: 'rusd_local_backup_overdue_seconds{job="prod",instance="a"}', values: '0+60x130'}
    alert_rule_test:
      - {eval_time: 59m, alertname: LocalBackupOverdue}
      - eval_time: 2h
        alertname: LocalBackupOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: prod, instance: a}
            exp_annotations:
              summary: 'a has been unable to take a local backup for 2h 0m 0s'
              runbook: docs/operations/runbooks.md#localbackupoverdue

  - name: a snapshot of any member, or an archive, is a backup off the machines
    interval: 5m
    input_series:
      - {series: 'rusd_snapshot_saved_timestamp_seconds{job="bare",instance="a"}', values: '0x400'}
      - {series: 'rusd_archive_behind_seconds{job="bare",instance="a"}', values: '0x400'}
      - {series: 'rusd_snapshot_saved_timestamp_seconds{job="saved",instance="b"}', values: '0x400'}
      - {series: 'rusd_snapshot_saved_timestamp_seconds{job="saved",instance="c"}', values: '0+300x400'}
      - {series: 'rusd_snapshot_saved_timestamp_seconds{job="archived",instance="d"}', values: '0x400'}
      - {series: 'rusd_archive_behind_seconds{job="archived",instance="d"}', values: '1x400'}
    alert_rule_test:
      - {eval_time: 25h, alertname: NoBackupOffMachines}
      - eval_time: 27h
        alertname: NoBackupOffMachines
        exp_alerts:
          - exp_labels: {severity: warning, job: bare}
            exp_annotations:
              summary: 'bare: no backup has left the machines for a day'
              runbook: docs/operations/runbooks.md#nobackupoffmachines
