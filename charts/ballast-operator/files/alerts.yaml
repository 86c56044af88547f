# The rules of templates/prometheus-rule.yaml, which fills in the maximum age of a backup.
# Their tests are in e2e/tests/install/chart/alerts_test.yaml.
- alert: BallastStoreUnavailable
  expr: |-
    max by (namespace, name) (
      ballast_operator_cluster_ready == 0
      unless ballast_operator_cluster_voters == 0
    )
  for: 3m
  labels: {severity: critical}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} does not serve clients.
- alert: BallastStoreMemberDown
  expr: |-
    max by (namespace, name) (
      ballast_operator_cluster_voters - ballast_operator_cluster_ready_voters > 0
      and ballast_operator_cluster_ready == 1
    )
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} has a voter that is not ready.
- alert: BallastStoreDegraded
  expr: max by (namespace, name) (ballast_operator_cluster_degraded) == 1
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} needs manual intervention.
- alert: BallastStoreNoSpace
  expr: max by (namespace, name) (ballast_operator_cluster_no_space) == 1
  for: 1m
  labels: {severity: critical}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} is at its quota and rejects writes.
- alert: BallastStoreQuotaNearlyFull
  expr: |-
    max by (namespace, name) (
      ballast_operator_cluster_db_size_in_use_bytes
      / (ballast_operator_cluster_quota_bytes > 0)
    ) > 0.8
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} uses over 80% of its quota.
- alert: BallastStoreNotCompacting
  expr: max by (namespace, name) (ballast_operator_cluster_compacting) == 0
  for: 30m
  labels: {severity: warning}
  annotations:
    summary: Nobody compacts store {{ $labels.namespace }}/{{ $labels.name }}, or two parties do.
- alert: BallastBackupTooOld
  expr: |-
    time() - max by (namespace, name) (ballast_operator_cluster_last_backup_timestamp_seconds)
    > BACKUP_MAX_AGE_HOURS * 3600
    unless on (namespace, name) ballast_operator_cluster_voters == 0
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} has no recent backup.
- alert: BallastStoreConcentrated
  expr: max by (namespace, name) (ballast_operator_cluster_concentrated) == 1
  for: 15m
  labels: {severity: warning}
  annotations:
    summary: >-
      One node or one zone holds a majority of store {{ $labels.namespace }}/{{ $labels.name }}.
- alert: BallastStoreMoveProblem
  expr: max by (namespace, name) (ballast_operator_cluster_move_problem) == 1
  for: 2m
  labels: {severity: warning}
  annotations:
    summary: >-
      The mirror of store {{ $labels.namespace }}/{{ $labels.name }} does not follow its source, or
      the old store answers after the switch.
- alert: BallastStoreNotArchiving
  expr: max by (namespace, name) (ballast_operator_cluster_archiving) == 0
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} does not archive its writes.
- alert: BallastBackupProofFailed
  expr: max by (namespace, name) (ballast_operator_cluster_proof_failed) == 1
  for: 1m
  labels: {severity: critical}
  annotations:
    summary: >-
      The archive or a backup of store {{ $labels.namespace }}/{{ $labels.name }} is damaged, or
      differs from the store.
- alert: BallastBackupProofOverdue
  expr: |-
    time() > max by (namespace, name) (ballast_operator_cluster_proof_deadline_timestamp_seconds)
  for: 15m
  labels: {severity: warning}
  annotations:
    summary: >-
      No proof of the archive or the backups of store {{ $labels.namespace }}/{{ $labels.name }} has
      passed for two periods.
- alert: BallastStoreClockAhead
  expr: |-
    increase(ballast_archive_clock_corrections_total{job=~"ballast-archiver/.*"}[10m]) > 0
  labels: {severity: warning}
  annotations:
    summary: >-
      A member's clock is over a minute ahead of that of archiver
      {{ $labels.namespace }}/{{ $labels.instance }}.
- alert: BallastStoreArchiveHoldsLastCopy
  expr: ballast_archive_held{job=~"ballast-archiver/.*"} > 0
  for: 5m
  labels: {severity: critical}
  annotations:
    summary: >-
      Archiver {{ $labels.namespace }}/{{ $labels.instance }} lacks an earlier key, or has found
      another history. The condition Archiving says what it keeps.
- alert: BallastCertificateExpiring
  expr: |-
    min by (namespace, name) (ballast_operator_cluster_certificate_expiry_timestamp_seconds > 0)
    - time() < 7 * 24 * 3600
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} has a certificate that expires soon.
- alert: BallastClientRestartNeeded
  expr: max by (namespace, name) (ballast_operator_cluster_client_restart_needed) == 1
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: >-
      Clients of store {{ $labels.namespace }}/{{ $labels.name }} must restart to load a new
      certificate authority.
- alert: BallastStoreDataMismatch
  # Both members report a mismatch, and one alert is enough.
  expr: |-
    max by (
      namespace, job, kind, decided,
      wrong, wrong_revision, wrong_keys, other, other_revision, other_keys
    ) (ballast_data_mismatch{job=~"ballast-etcd/.*"}) == 1
  for: 1m
  labels: {severity: critical}
  annotations:
    summary: >-
      Members of {{ $labels.job }} hold different data:
      {{ $labels.wrong }} had revision {{ $labels.wrong_revision }}
      with {{ $labels.wrong_keys }} keys, and
      {{ $labels.other }} had revision {{ $labels.other_revision }}
      with {{ $labels.other_keys }} keys.
      {{ if eq $labels.kind "revision" }}Keep the volume of {{ $labels.other }}, which may hold the
      only copy.{{ else if eq $labels.decided "true" }}A majority contradicts
      {{ $labels.wrong }}.{{ else }}Neither has a majority.{{ end }}
- alert: BallastMemberDataNearlyFull
  expr: |-
    ballast_data_bytes{job=~"ballast-etcd/.*"}
    / (ballast_data_limit_bytes{job=~"ballast-etcd/.*"} > 0) > 0.8
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: >-
      Member {{ $labels.namespace }}/{{ $labels.instance }} holds over 80% of its limit of
      uncompressed data. Raise the quota, compact, or delete keys.
- alert: BallastMemberLowMemory
  expr: ballast_index_bytes{job=~"ballast-etcd/.*"} / ballast_index_limit_bytes > 0.8
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: The keys nearly fill the memory of member {{ $labels.namespace }}/{{ $labels.instance }}.
- alert: BallastPrefixQuotaNearlyFull
  expr: max without (instance, pod) (ballast_prefix_quota_used_ratio{job=~"ballast-etcd/.*"}) > 0.8
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: A prefix {{ $labels.rule }} of {{ $labels.job }} is near its quota.
- alert: BallastMemberNoLeader
  expr: etcd_server_has_leader{job=~"ballast-etcd/.*"} == 0
  for: 1m
  labels: {severity: critical}
  annotations:
    summary: Member {{ $labels.namespace }}/{{ $labels.instance }} has no leader.
- alert: BallastMemberSlowDisk
  expr: |-
    histogram_quantile(
      0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"ballast-etcd/.*"}[5m])
    ) > 0.25
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Member {{ $labels.namespace }}/{{ $labels.instance }} syncs its WAL slowly.
- alert: BallastMemberSlowCommits
  expr: |-
    histogram_quantile(
      0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~"ballast-etcd/.*"}[5m])
    ) > 0.5
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Member {{ $labels.namespace }}/{{ $labels.instance }} commits its database slowly.
- alert: BallastMemberSlowWrites
  expr: |-
    histogram_quantile(0.99, sum without (type, success) (
      rate(etcd_server_request_duration_seconds_bucket{job=~"ballast-etcd/.*",type=~"Put|Txn"}[5m])
    )) > 0.5
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Writes through member {{ $labels.namespace }}/{{ $labels.instance }} are slow.
- alert: BallastMemberSlow
  expr: avg_over_time(ballast_slow{job=~"ballast-etcd/.*"}[5m]) > 0.5
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: >-
      Member {{ $labels.namespace }}/{{ $labels.member }} has a slow
      {{ $labels.cause }}{{ with $labels.peer }} towards {{ . }}{{ end }}.
- alert: BallastMemberLeaderChanges
  expr: increase(etcd_server_leader_changes_seen_total{job=~"ballast-etcd/.*"}[15m]) > 4
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: Member {{ $labels.namespace }}/{{ $labels.instance }} sees its leader change often.
- alert: BallastOperatorDown
  expr: absent(up{job="ballast-operator"} == 1)
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: No operator is running, so stores are not repaired or backed up.
- alert: BallastOperatorFailing
  expr: |-
    sum by (kind) (rate(ballast_operator_reconcile_failures_total[10m]))
    / sum by (kind) (rate(ballast_operator_reconciles_total[10m])) > 0.5
  for: 15m
  labels: {severity: warning}
  annotations:
    summary: Most reconciles of {{ $labels.kind }} objects fail.
