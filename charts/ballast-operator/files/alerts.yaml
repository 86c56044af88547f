# The rules of templates/prometheus-rule.yaml, which fills in the maximum age of a backup, and
# links each alert to its section of docs/runbooks.md.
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
    description: >-
      Requests probably fail. Delete no volume claim. `kubectl ballast status {{ $labels.name }} -n
      {{ $labels.namespace }}` names the members that are down.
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
    description: >-
      The store serves, but may not survive another failure. `kubectl ballast members
      {{ $labels.name }} -n {{ $labels.namespace }}` shows which member is down.
- alert: BallastStoreDegraded
  expr: max by (namespace, name) (ballast_operator_cluster_degraded) == 1
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} needs manual intervention.
    description: >-
      The operator cannot solve this problem alone. `kubectl ballast status {{ $labels.name }} -n
      {{ $labels.namespace }}` prints the reason and the next command.
- alert: BallastStoreUnmanaged
  expr: max by (namespace, name) (ballast_operator_cluster_unmanaged) == 1
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: The operator does not manage store {{ $labels.namespace }}/{{ $labels.name }}.
    description: >-
      Its release is too old, so it is neither repaired nor backed up. Hibernate it, raise
      spec.version, and wake it.
- alert: BallastStoreNoSpace
  expr: max by (namespace, name) (ballast_operator_cluster_no_space) == 1
  for: 1m
  labels: {severity: critical}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} is at its quota and rejects writes.
    description: >-
      Writes fail with "database space exceeded". `kubectl ballast top {{ $labels.name }} -n
      {{ $labels.namespace }}` shows what fills the store.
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
    description: >-
      At 100% the store refuses writes. `kubectl ballast top {{ $labels.name }} -n
      {{ $labels.namespace }}` shows what fills it.
- alert: BallastStoreQuotaFillingUp
  # The last hour must agree, or a store that was filled once would be reported for hours. The
  # subqueries join the series of successive operator pods.
  expr: |-
    predict_linear(
      max by (namespace, name) (ballast_operator_cluster_db_size_in_use_bytes)[6h:1m], 24 * 3600
    ) > max by (namespace, name) (ballast_operator_cluster_quota_bytes > 0)
    and predict_linear(
      max by (namespace, name) (ballast_operator_cluster_db_size_in_use_bytes)[1h:1m], 24 * 3600
    ) > max by (namespace, name) (ballast_operator_cluster_quota_bytes)
    and on (namespace, name)
      ballast_operator_cluster_db_size_in_use_bytes / ballast_operator_cluster_quota_bytes > 0.5
    unless on (namespace, name)
      ballast_operator_cluster_volume_bytes < ballast_operator_cluster_volume_max_bytes
  for: 1h
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} will fill its quota within a day.
    description: >-
      The data has grown steadily, and at this rate the store will refuse writes. `kubectl ballast
      top {{ $labels.name }} -n {{ $labels.namespace }}` shows which prefix grows.
- alert: BallastStoreNotCompacting
  expr: max by (namespace, name) (ballast_operator_cluster_compacting) == 0
  for: 30m
  labels: {severity: warning}
  annotations:
    summary: Nobody compacts store {{ $labels.namespace }}/{{ $labels.name }}, or two parties do.
    description: >-
      Without compaction, old revisions fill the quota. With two parties, watches lose their history
      early. `kubectl ballast status {{ $labels.name }} -n {{ $labels.namespace }}` says which it
      is.
- alert: BallastBackupTooOld
  expr: |-
    time() - max by (namespace, name) (
      ballast_operator_cluster_last_backup_timestamp_seconds
      or ballast_operator_cluster_without_backup_since_timestamp_seconds
    ) > BACKUP_MAX_AGE_HOURS * 3600
    unless on (namespace, name) ballast_operator_cluster_voters == 0
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} has no recent backup.
    description: >-
      Scheduled backups fail or do not start. `kubectl get stb -o wide -n {{ $labels.namespace }}`
      shows why.
- alert: BallastBackupMissing
  expr: max by (namespace, name) (ballast_operator_cluster_backup_missing) == 1
  for: 1m
  labels: {severity: critical}
  annotations:
    summary: The newest backup of store {{ $labels.namespace }}/{{ $labels.name }} is gone.
    description: >-
      Its file or its claim no longer exists. Take a new backup now, with `kubectl ballast backup
      {{ $labels.name }} -n {{ $labels.namespace }}`.
- alert: BallastStoreConcentrated
  expr: max by (namespace, name) (ballast_operator_cluster_concentrated) == 1
  for: 15m
  labels: {severity: warning}
  annotations:
    summary: >-
      One node or one zone holds a majority of store {{ $labels.namespace }}/{{ $labels.name }}.
    description: >-
      The store serves, but stops if that node or zone fails. Set spec.spread.
- alert: BallastStoreMoveProblem
  expr: max by (namespace, name) (ballast_operator_cluster_move_problem) == 1
  for: 2m
  labels: {severity: warning}
  annotations:
    summary: >-
      The mirror of store {{ $labels.namespace }}/{{ $labels.name }} does not follow its source, or
      the old store answers after the switch.
    description: >-
      A migration into this store needs attention. `kubectl ballast status {{ $labels.name }} -n
      {{ $labels.namespace }}` gives the reason.
- alert: BallastStoreNotArchiving
  expr: max by (namespace, name) (ballast_operator_cluster_archiving) == 0
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} does not archive its writes.
    description: >-
      The store serves, but a restore would lack its newest writes. `kubectl ballast status
      {{ $labels.name }} -n {{ $labels.namespace }}` gives the reason.
- alert: BallastBackupProofFailed
  expr: max by (namespace, name) (ballast_operator_cluster_proof_failed) == 1
  for: 1m
  labels: {severity: critical}
  annotations:
    summary: >-
      The archive or a backup of store {{ $labels.namespace }}/{{ $labels.name }} is damaged, or
      differs from the store.
    description: >-
      A restore test has failed. Take a new backup now, with `kubectl ballast backup
      {{ $labels.name }} -n {{ $labels.namespace }}`.
- alert: BallastBackupProofOverdue
  expr: |-
    time() > max by (namespace, name) (ballast_operator_cluster_proof_deadline_timestamp_seconds)
  for: 15m
  labels: {severity: warning}
  annotations:
    summary: >-
      No proof of the archive or the backups of store {{ $labels.namespace }}/{{ $labels.name }} has
      passed for two periods.
    description: >-
      Nobody knows whether the newer backups can be restored. `kubectl ballast verify
      {{ $labels.name }} -n {{ $labels.namespace }}` tests one now.
- alert: BallastStoreClockAhead
  expr: |-
    increase(ballast_archive_clock_corrections_total{job=~"ballast-archiver/.*"}[10m]) > 0
  labels: {severity: warning}
  annotations:
    summary: >-
      A member's clock is over a minute ahead of that of archiver
      {{ $labels.namespace }}/{{ $labels.instance }}.
    description: >-
      A restore to a time may be less exact. Check the time synchronisation of the nodes.
- alert: BallastStoreArchiveHoldsLastCopy
  expr: ballast_archive_held{job=~"ballast-archiver/.*"} > 0
  for: 5m
  labels: {severity: critical}
  annotations:
    summary: >-
      Archiver {{ $labels.namespace }}/{{ $labels.instance }} lacks an earlier key, or has found
      another history. The condition Archiving says what it keeps.
    description: >-
      The store may have lost its data. The archiver keeps the last copy until you restore it, add
      the key, or give the copy up.
- alert: BallastArchivePruneFailing
  expr: |-
    increase(ballast_archive_failures_total{job=~"ballast-archiver/.*", part="prune"}[3h]) >= 2
    and ignoring (part) ballast_archive_prune_failing == 1
  for: 15m
  labels: {severity: warning}
  annotations:
    summary: Archiver {{ $labels.namespace }}/{{ $labels.instance }} cannot delete what has expired.
    description: >-
      Nothing is lost, but the bucket keeps growing. The condition Archiving and the archiver's log
      have the error.
- alert: BallastCertificateExpiring
  expr: |-
    min by (namespace, name) (ballast_operator_cluster_certificate_expiry_timestamp_seconds > 0)
    - time() < 7 * 24 * 3600
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Store {{ $labels.namespace }}/{{ $labels.name }} has a certificate that expires soon.
    description: >-
      Within 7 days new connections will fail. `kubectl ballast status {{ $labels.name }} -n
      {{ $labels.namespace }}` lists the certificates.
- alert: BallastClientRestartNeeded
  expr: max by (namespace, name) (ballast_operator_cluster_client_restart_needed) == 1
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: >-
      Clients of store {{ $labels.namespace }}/{{ $labels.name }} must restart to load a new
      certificate authority.
    description: >-
      A client that reads ca.crt only at its start, such as kube-apiserver, will lose its
      connection. `kubectl ballast status {{ $labels.name }} -n {{ $labels.namespace }}` gives the
      deadline.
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
      They differ in their {{ $labels.kind }}.
      {{ if ne $labels.decided "true" }}Neither has a majority.{{ else if eq $labels.kind "content"
      }}A majority contradicts {{ $labels.wrong }}.{{ else }}{{ $labels.wrong }} is the side that
      stops, but either may hold the only copy of some writes.{{ end }}
    description: >-
      Delete no volume claim until you know which member has the right data.
- alert: BallastStoreOpenToAllClients
  expr: ballast_operator_cluster_open_to_all_clients == 1
  for: 2m
  labels: {severity: warning}
  annotations:
    summary: >-
      Every client of store {{ $labels.namespace }}/{{ $labels.name }} can read and write all keys.
    description: >-
      The spec asks for authentication, gives permissions or lists several clients, but
      authentication is off.
- alert: BallastStoreWritesLost
  # Every member and the operator report a loss, and one alert is enough.
  expr: |-
    max by (namespace, name) (
      label_replace(ballast_writes_lost{job=~"ballast-etcd/.*"}, "name", "$1", "job", ".*/(.*)")
      or ballast_operator_cluster_writes_lost
    ) == 1
  for: 1m
  labels: {severity: critical}
  annotations:
    summary: >-
      Store {{ $labels.namespace }}/{{ $labels.name }} went back although nobody restored it, and
      lacks writes that it had acknowledged.
    description: >-
      The store may serve no keys until you choose. To get the writes back, follow the advice of
      `kubectl ballast status {{ $labels.name }} -n {{ $labels.namespace }}`.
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
    description: >-
      The limit is ten times the quota. At 100% the store refuses writes.
- alert: BallastMemberLowMemory
  expr: ballast_index_bytes{job=~"ballast-etcd/.*"} / ballast_index_limit_bytes > 0.8
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: The keys nearly fill the memory of member {{ $labels.namespace }}/{{ $labels.instance }}.
    description: >-
      At 100% the member refuses new keys and leases. Raise its memory limit, or delete keys.
- alert: BallastPrefixQuotaNearlyFull
  expr: max without (instance, pod) (ballast_prefix_quota_used_ratio{job=~"ballast-etcd/.*"}) > 0.8
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: A prefix {{ $labels.rule }} of {{ $labels.job }} is near its quota.
    description: >-
      At 100% the writes to that prefix are refused. Delete its objects, or raise its size in
      spec.prefixQuotas.
- alert: BallastMemberNoLeader
  expr: etcd_server_has_leader{job=~"ballast-etcd/.*"} == 0
  for: 1m
  labels: {severity: critical}
  annotations:
    summary: Member {{ $labels.namespace }}/{{ $labels.instance }} has no leader.
    description: >-
      The member cannot serve writes. Either the store has lost its quorum, or the network has cut
      this member off.
- alert: BallastMemberSlowDisk
  expr: |-
    histogram_quantile(
      0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"ballast-etcd/.*"}[5m])
    ) > 0.25
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Member {{ $labels.namespace }}/{{ $labels.instance }} syncs its WAL slowly.
    description: >-
      Over 1% of its syncs take more than 250 ms. Check the volume's limit on IOPS, and what else
      writes to its disk.
- alert: BallastMemberSlowCommits
  expr: |-
    histogram_quantile(
      0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~"ballast-etcd/.*"}[5m])
    ) > 0.5
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Member {{ $labels.namespace }}/{{ $labels.instance }} commits its database slowly.
    description: >-
      Over 1% of its commits take more than 500 ms. Either a client writes unusually much, or the
      disk lacks throughput.
- alert: BallastMemberSlowWrites
  expr: |-
    histogram_quantile(0.99, sum without (type, success) (
      rate(etcd_server_request_duration_seconds_bucket{job=~"ballast-etcd/.*",type=~"Put|Txn"}[5m])
    )) > 0.5
  for: 10m
  labels: {severity: warning}
  annotations:
    summary: Writes through member {{ $labels.namespace }}/{{ $labels.instance }} are slow.
    description: >-
      Over 1% of the writes take more than 500 ms. Look for a slow disk or link, a lack of CPU, or a
      client that floods the store.
- alert: BallastMemberSlow
  expr: avg_over_time(ballast_slow{job=~"ballast-etcd/.*"}[5m]) > 0.5
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: >-
      Member {{ $labels.namespace }}/{{ $labels.member }} has a slow
      {{ $labels.cause }}{{ with $labels.peer }} towards {{ . }}{{ end }}.
    description: >-
      The store serves, but more slowly. Remove the cause, or raise the timeouts as `ballast doctor`
      advises.
- alert: BallastMemberLeaderChanges
  expr: increase(etcd_server_leader_changes_seen_total{job=~"ballast-etcd/.*"}[15m]) > 4
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: Member {{ $labels.namespace }}/{{ $labels.instance }} sees its leader change often.
    description: >-
      Each change delays or fails some writes. Either members restart, or the election timeout is
      too short for the disks and links.
- alert: BallastOperatorDown
  expr: absent(up{job="ballast-operator"} == 1)
  for: 5m
  labels: {severity: warning}
  annotations:
    summary: No operator is running, so stores are not repaired or backed up.
    description: >-
      The stores keep serving, but most other alerts cannot fire. Look at the operator's pod and its
      log.
- alert: BallastOperatorFailing
  expr: |-
    sum by (kind) (rate(ballast_operator_reconcile_failures_total[10m]))
    / sum by (kind) (rate(ballast_operator_reconciles_total[10m])) > 0.5
  for: 15m
  labels: {severity: warning}
  annotations:
    summary: Most reconciles of {{ $labels.kind }} objects fail.
    description: >-
      Stores may not be repaired or backed up. The operator's log has the errors.
