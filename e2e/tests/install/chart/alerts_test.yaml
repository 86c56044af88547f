# promtool tests of the chart's alerts. Each test lists all alerts that fire after 30 minutes.
rule_files: [rules.json]
tests:
- name: availability
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x30
  - series: ballast_operator_cluster_ready{name="well"}
    values: 1x30
  - series: ballast_operator_cluster_voters{name="well"}
    values: 3x30
  - series: ballast_operator_cluster_ready_voters{name="well"}
    values: 3x30
  - series: ballast_operator_cluster_degraded{name="well"}
    values: 0x30
  - series: ballast_operator_cluster_unmanaged{name="well"}
    values: 0x30
  - series: ballast_operator_cluster_unmanaged{name="older"}
    values: 1x30
  - series: ballast_operator_cluster_unmanaged{name="upgraded"}
    values: 1x20 0x9
  - series: ballast_operator_cluster_ready{name="down"}
    values: 0x30
  - series: ballast_operator_cluster_voters{name="down"}
    values: 3x30
  - series: ballast_operator_cluster_ready_voters{name="down"}
    values: 1x30
  - series: ballast_operator_cluster_degraded{name="down"}
    values: 1x30
  - series: ballast_operator_cluster_ready{name="weak"}
    values: 1x30
  - series: ballast_operator_cluster_voters{name="weak"}
    values: 3x30
  - series: ballast_operator_cluster_ready_voters{name="weak"}
    values: 2x30
  - series: ballast_operator_cluster_ready{name="rolling"}
    values: 1x30
  - series: ballast_operator_cluster_voters{name="rolling"}
    values: 3x30
  - series: ballast_operator_cluster_ready_voters{name="rolling"}
    values: 3x25 2x4
  - series: ballast_operator_cluster_ready{name="hibernated"}
    values: 0x30
  - series: ballast_operator_cluster_voters{name="hibernated"}
    values: 0x30
  - series: ballast_operator_cluster_ready_voters{name="hibernated"}
    values: 0x30
  promql_expr_test:
  - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="BallastStoreUnavailable", name="down"}', value: 1}
    - {labels: '{alertname="BallastStoreDegraded", name="down"}', value: 1}
    - {labels: '{alertname="BallastStoreMemberDown", name="weak"}', value: 1}
    - {labels: '{alertname="BallastStoreUnmanaged", name="older"}', value: 1}
- name: space
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x30
  - series: ballast_operator_cluster_no_space{name="well"}
    values: 0x30
  - series: ballast_operator_cluster_db_size_in_use_bytes{name="well"}
    values: 79x30
  - series: ballast_operator_cluster_quota_bytes{name="well"}
    values: 100x30
  - series: ballast_operator_cluster_db_size_in_use_bytes{name="tight"}
    values: 81x30
  - series: ballast_operator_cluster_quota_bytes{name="tight"}
    values: 100x30
  - series: ballast_operator_cluster_no_space{name="full"}
    values: 1x30
  promql_expr_test:
  - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="BallastStoreQuotaNearlyFull", name="tight"}', value: 1}
    - {labels: '{alertname="BallastStoreNoSpace", name="full"}', value: 1}
- name: a forecast, after three hours
  interval: 1m
  input_series:
  - {series: 'up{job="ballast-operator"}', values: 1x180}
  - {series: 'ballast_operator_cluster_db_size_in_use_bytes{name="steady", pod="a"}', values: 5500+5x90 stale}
  - {series: 'ballast_operator_cluster_db_size_in_use_bytes{name="steady", pod="b"}', values: _x91 5955+5x89}
  - {series: 'ballast_operator_cluster_quota_bytes{name="steady", pod="a"}', values: 10000x90 stale}
  - {series: 'ballast_operator_cluster_quota_bytes{name="steady", pod="b"}', values: _x91 10000x89}
  - {series: 'ballast_operator_cluster_db_size_in_use_bytes{name="slow"}', values: 5500+1x180}
  - {series: 'ballast_operator_cluster_quota_bytes{name="slow"}', values: 10000x180}
  - {series: 'ballast_operator_cluster_db_size_in_use_bytes{name="young"}', values: 0+20x180}
  - {series: 'ballast_operator_cluster_quota_bytes{name="young"}', values: 10000x180}
  - {series: 'ballast_operator_cluster_db_size_in_use_bytes{name="filled-once"}', values: 0+100x70 7000x109}
  - {series: 'ballast_operator_cluster_quota_bytes{name="filled-once"}', values: 10000x180}
  - {series: 'ballast_operator_cluster_db_size_in_use_bytes{name="grows"}', values: 5500+5x180}
  - {series: 'ballast_operator_cluster_quota_bytes{name="grows"}', values: 10000x180}
  - {series: 'ballast_operator_cluster_volume_bytes{name="grows"}', values: 30000x180}
  - {series: 'ballast_operator_cluster_volume_max_bytes{name="grows"}', values: 90000x180}
  promql_expr_test:
  - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
    eval_time: 3h
    exp_samples:
    - {labels: '{alertname="BallastStoreQuotaFillingUp", name="steady"}', value: 1}
- name: compaction
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x40
  - series: ballast_operator_cluster_compacting{name="well"}
    values: 1x40
  - series: ballast_operator_cluster_compacting{name="once-by-hand"}
    values: 1x19 0x20
  - series: ballast_operator_cluster_compacting{name="nobody"}
    values: 0x40
  promql_expr_test:
  - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
    eval_time: 40m
    exp_samples:
    - {labels: '{alertname="BallastStoreNotCompacting", name="nobody"}', value: 1}
- name: backups and certificates
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x30
  - series: ballast_operator_cluster_last_backup_timestamp_seconds{name="well"}
    values: 0x30
  - series: ballast_operator_cluster_certificate_expiry_timestamp_seconds{name="well"}
    values: 700000x30
  - series: ballast_operator_cluster_last_backup_timestamp_seconds{name="old"}
    values: -3600x30
  - series: ballast_operator_cluster_certificate_expiry_timestamp_seconds{name="old"}
    values: 600000x30
  - series: ballast_operator_cluster_without_backup_since_timestamp_seconds{name="new"}
    values: 0x30
  - series: ballast_operator_cluster_without_backup_since_timestamp_seconds{name="never"}
    values: -3600x30
  - series: ballast_operator_cluster_backup_missing{name="well"}
    values: 0x30
  - series: ballast_operator_cluster_backup_missing{name="lost"}
    values: 1x30
  - series: ballast_operator_cluster_client_restart_needed{name="well"}
    values: 0x30
  - series: ballast_operator_cluster_client_restart_needed{name="rotating"}
    values: 1x30
  - series: ballast_operator_cluster_last_backup_timestamp_seconds{name="hibernated"}
    values: -3600x30
  - series: ballast_operator_cluster_voters{name="hibernated"}
    values: 0x30
  promql_expr_test:
  - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="BallastBackupTooOld", name="old"}', value: 1}
    - {labels: '{alertname="BallastBackupTooOld", name="never"}', value: 1}
    - {labels: '{alertname="BallastBackupMissing", name="lost"}', value: 1}
    - {labels: '{alertname="BallastCertificateExpiring", name="old"}', value: 1}
    - {labels: '{alertname="BallastClientRestartNeeded", name="rotating"}', value: 1}
- name: archives and proofs
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x30
  - series: ballast_operator_cluster_archiving{name="well"}
    values: 1x30
  - series: ballast_operator_cluster_archiving{name="restarting"}
    values: 1x27 0x2
  - series: ballast_operator_cluster_archiving{name="behind"}
    values: 1x10 0x19
  - series: ballast_operator_cluster_proof_failed{name="well"}
    values: 0x30
  - series: ballast_operator_cluster_proof_failed{name="damaged"}
    values: 0x25 1x4
  # With a period of five minutes: proofs go on passing, or the last one passed at minute 0.
  - series: ballast_operator_cluster_proof_deadline_timestamp_seconds{name="well"}
    values: 600+60x30
  - series: ballast_operator_cluster_proof_deadline_timestamp_seconds{name="unproved"}
    values: 600x30
  - series: ballast_operator_cluster_proof_deadline_timestamp_seconds{name="woken"}
    values: _x25 -86400x5
  - series: ballast_archive_clock_corrections_total{job="ballast-archiver/a/b", name="well"}
    values: 7x30
  - series: ballast_archive_clock_corrections_total{job="ballast-archiver/a/c", name="early"}
    values: 0+60x30
  - series: ballast_archive_held{job="ballast-archiver/a/d", name="rekeyed"}
    values: 0x10 1x19
  - series: ballast_archive_failures_total{job="ballast-archiver/a/e", name="growing", part="prune"}
    values: 0+1x30
  - series: ballast_archive_prune_failing{job="ballast-archiver/a/e", name="growing"}
    values: 1x30
  - series: ballast_archive_failures_total{job="ballast-archiver/a/f", name="mended", part="prune"}
    values: 0+1x25 25x4
  - series: ballast_archive_prune_failing{job="ballast-archiver/a/f", name="mended"}
    values: 1x25 0x4
  - series: ballast_operator_cluster_concentrated{name="crowded"}
    values: 0x5 1x24
  - series: ballast_operator_cluster_concentrated{name="drained"}
    values: 0x20 1x9
  - series: ballast_operator_cluster_move_problem{name="stuck"}
    values: 0x20 1x9
  - series: ballast_operator_cluster_move_problem{name="reconnected"}
    values: 0x28 1x1
  promql_expr_test:
  - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="BallastStoreNotArchiving", name="behind"}', value: 1}
    - {labels: '{alertname="BallastBackupProofFailed", name="damaged"}', value: 1}
    - {labels: '{alertname="BallastBackupProofOverdue", name="unproved"}', value: 1}
    - {labels: '{alertname="BallastStoreClockAhead", name="early"}', value: 1}
    - {labels: '{alertname="BallastStoreArchiveHoldsLastCopy", name="rekeyed"}', value: 1}
    - {labels: '{alertname="BallastArchivePruneFailing", name="growing"}', value: 1}
    - {labels: '{alertname="BallastStoreConcentrated", name="crowded"}', value: 1}
    - {labels: '{alertname="BallastStoreMoveProblem", name="stuck"}', value: 1}
- name: members
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x30
  - series: etcd_server_has_leader{job="ballast-etcd/a/b", instance="well"}
    values: 1x30
  - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="ballast-etcd/a/b", instance="well", le="0.1"}
    values: 0+100x30
  - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="ballast-etcd/a/b", instance="well", le="1"}
    values: 0+100x30
  - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="ballast-etcd/a/b", instance="well", le="+Inf"}
    values: 0+100x30
  - series: etcd_server_has_leader{job="ballast-etcd/a/b", instance="ill"}
    values: 0x30
  - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="ballast-etcd/a/b", instance="ill", le="0.1"}
    values: 0+50x30
  - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="ballast-etcd/a/b", instance="ill", le="1"}
    values: 0+100x30
  - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="ballast-etcd/a/b", instance="ill", le="+Inf"}
    values: 0+100x30
  - series: ballast_data_bytes{job="ballast-etcd/a/b", instance="well"}
    values: 79x30
  - series: ballast_data_limit_bytes{job="ballast-etcd/a/b", instance="well"}
    values: 100x30
  - series: ballast_data_bytes{job="ballast-etcd/a/b", instance="ill"}
    values: 81x30
  - series: ballast_data_limit_bytes{job="ballast-etcd/a/b", instance="ill"}
    values: 100x30
  - series: ballast_data_bytes{job="ballast-etcd/a/b", instance="unlimited"}
    values: 81x30
  - series: ballast_data_limit_bytes{job="ballast-etcd/a/b", instance="unlimited"}
    values: 0x30
  - series: etcd_server_has_leader{job="etcd", instance="foreign"}
    values: 0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="BallastMemberNoLeader", instance="ill"}', value: 1}
    - {labels: '{alertname="BallastMemberSlowDisk", instance="ill"}', value: 1}
    - {labels: '{alertname="BallastMemberDataNearlyFull", instance="ill"}', value: 1}
- name: members near their limits
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x30
  - series: ballast_index_bytes{job="ballast-etcd/a/b", instance="well"}
    values: 79x30
  - series: ballast_index_limit_bytes{job="ballast-etcd/a/b", instance="well"}
    values: 100x30
  - series: ballast_index_bytes{job="ballast-etcd/a/b", instance="ill"}
    values: 81x30
  - series: ballast_index_limit_bytes{job="ballast-etcd/a/b", instance="ill"}
    values: 100x30
  - series: ballast_prefix_quota_used_ratio{job="ballast-etcd/a/b", instance="well", rule="/a/"}
    values: 0.8x30
  - series: ballast_prefix_quota_used_ratio{job="ballast-etcd/a/b", instance="well", rule="/*/"}
    values: 0.9x30
  - series: ballast_prefix_quota_used_ratio{job="ballast-etcd/a/b", instance="ill", rule="/*/"}
    values: 0.9x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="BallastMemberLowMemory", instance="ill"}', value: 1}
    - {labels: '{alertname="BallastPrefixQuotaNearlyFull"}', value: 1}
- name: members whose data differs
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x30
  - series: ballast_data_mismatch{job="ballast-etcd/a/b", instance="m0", kind="history", decided="true", wrong="m0", wrong_revision="3", wrong_keys="2", other="m2", other_revision="700", other_keys="500"}
    values: 1x30
  - series: ballast_data_mismatch{job="ballast-etcd/a/b", instance="m2", kind="history", decided="true", wrong="m0", wrong_revision="3", wrong_keys="2", other="m2", other_revision="700", other_keys="500"}
    values: 1x30
  - series: ballast_data_mismatch{job="ballast-etcd/a/c", instance="m0", kind="content", decided="true", wrong="m0", wrong_revision="700", wrong_keys="499", other="m2", other_revision="700", other_keys="500"}
    values: 1x30
  - series: ballast_data_mismatch{job="ballast-etcd/a/d", instance="m0", kind="content", decided="false", wrong="m0", wrong_revision="700", wrong_keys="499", other="m2", other_revision="700", other_keys="500"}
    values: 1x30
  - series: ballast_data_mismatch{job="ballast-etcd/a/repaired", instance="m0", kind="content", decided="true", wrong="m0", wrong_revision="700", wrong_keys="499", other="m2", other_revision="700", other_keys="500"}
    values: 1x10 stale
  - series: ballast_data_mismatch{job="etcd", instance="m0", kind="revision", decided="true", wrong="m0", wrong_revision="3", wrong_keys="2", other="m2", other_revision="700", other_keys="500"}
    values: 1x30
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="BallastStoreDataMismatch"}', value: 3}
  alert_rule_test:
  - alertname: BallastStoreDataMismatch
    eval_time: 30m
    exp_alerts:
    - exp_labels: {
        severity: critical, job: ballast-etcd/a/b, kind: history, decided: "true",
        wrong: m0, wrong_revision: "3", wrong_keys: "2",
        other: m2, other_revision: "700", other_keys: "500"}
      exp_annotations:
        description: Delete no volume claim until you know which member has the right data.
        runbook_url: docs/runbooks.md#ballaststoredatamismatch
        summary: >-
          Members of ballast-etcd/a/b hold different data: m0 had revision 3 with 2 keys, and
          m2 had revision 700 with 500 keys. They differ in their history. m0 is the side that
          stops, but either may hold the only copy of some writes.
    - exp_labels: {
        severity: critical, job: ballast-etcd/a/c, kind: content, decided: "true",
        wrong: m0, wrong_revision: "700", wrong_keys: "499",
        other: m2, other_revision: "700", other_keys: "500"}
      exp_annotations:
        description: Delete no volume claim until you know which member has the right data.
        runbook_url: docs/runbooks.md#ballaststoredatamismatch
        summary: >-
          Members of ballast-etcd/a/c hold different data: m0 had revision 700 with 499 keys, and
          m2 had revision 700 with 500 keys. They differ in their content. A majority contradicts m0.
    - exp_labels: {
        severity: critical, job: ballast-etcd/a/d, kind: content, decided: "false",
        wrong: m0, wrong_revision: "700", wrong_keys: "499",
        other: m2, other_revision: "700", other_keys: "500"}
      exp_annotations:
        description: Delete no volume claim until you know which member has the right data.
        runbook_url: docs/runbooks.md#ballaststoredatamismatch
        summary: >-
          Members of ballast-etcd/a/d hold different data: m0 had revision 700 with 499 keys, and
          m2 had revision 700 with 500 keys. They differ in their content. Neither has a majority.
- name: authentication
  interval: 1m
  input_series:
  - series: ballast_operator_cluster_open_to_all_clients{namespace="a", name="open"}
    values: 1x30
  - series: ballast_operator_cluster_open_to_all_clients{namespace="a", name="closed"}
    values: 1x10 0x20
  promql_expr_test:
  - expr: count by (name) (ALERTS{alertname="BallastStoreOpenToAllClients", alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{name="open"}', value: 1}
- name: lost writes
  interval: 1m
  input_series:
  - series: ballast_writes_lost{job="ballast-etcd/a/both", namespace="a", instance="m0"}
    values: 1x30
  - series: ballast_operator_cluster_writes_lost{namespace="a", name="both"}
    values: 1x30
  - series: ballast_writes_lost{job="ballast-etcd/a/member", namespace="a", instance="m0"}
    values: 1x30
  - series: ballast_operator_cluster_writes_lost{namespace="a", name="operator"}
    values: 1x30
  - series: ballast_writes_lost{job="ballast-etcd/a/accepted", namespace="a", instance="m0"}
    values: 1x10 0x20
  promql_expr_test:
  - expr: count by (name) (ALERTS{alertname="BallastStoreWritesLost", alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{name="both"}', value: 1}
    - {labels: '{name="member"}', value: 1}
    - {labels: '{name="operator"}', value: 1}
- name: slow members
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x30
  - series: etcd_disk_backend_commit_duration_seconds_bucket{job="ballast-etcd/a/b", instance="well", le="0.25"}
    values: 0+100x30
  - series: etcd_disk_backend_commit_duration_seconds_bucket{job="ballast-etcd/a/b", instance="well", le="2"}
    values: 0+100x30
  - series: etcd_disk_backend_commit_duration_seconds_bucket{job="ballast-etcd/a/b", instance="well", le="+Inf"}
    values: 0+100x30
  - series: etcd_disk_backend_commit_duration_seconds_bucket{job="ballast-etcd/a/b", instance="ill", le="0.25"}
    values: 0+50x30
  - series: etcd_disk_backend_commit_duration_seconds_bucket{job="ballast-etcd/a/b", instance="ill", le="2"}
    values: 0+100x30
  - series: etcd_disk_backend_commit_duration_seconds_bucket{job="ballast-etcd/a/b", instance="ill", le="+Inf"}
    values: 0+100x30
  - series: etcd_server_request_duration_seconds_bucket{job="ballast-etcd/a/b", instance="well", type="Txn", le="0.25"}
    values: 0+100x30
  - series: etcd_server_request_duration_seconds_bucket{job="ballast-etcd/a/b", instance="well", type="Txn", le="2"}
    values: 0+100x30
  - series: etcd_server_request_duration_seconds_bucket{job="ballast-etcd/a/b", instance="well", type="Txn", le="+Inf"}
    values: 0+100x30
  - series: etcd_server_request_duration_seconds_bucket{job="ballast-etcd/a/b", instance="ill", type="Txn", le="0.25"}
    values: 0+50x30
  - series: etcd_server_request_duration_seconds_bucket{job="ballast-etcd/a/b", instance="ill", type="Txn", le="2"}
    values: 0+100x30
  - series: etcd_server_request_duration_seconds_bucket{job="ballast-etcd/a/b", instance="ill", type="Txn", le="+Inf"}
    values: 0+100x30
  - series: ballast_slow{job="ballast-etcd/a/b", instance="well", cause="disk"}
    values: 0x27 1 0x1
  - series: ballast_slow{job="ballast-etcd/a/b", instance="ill", cause="link", peer="well"}
    values: 1x27 0 1x1
  - series: etcd_server_leader_changes_seen_total{job="ballast-etcd/a/b", instance="well"}
    values: 1x20 2 3 4x7
  - series: etcd_server_leader_changes_seen_total{job="ballast-etcd/a/b", instance="ill"}
    values: 0+1x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="BallastMemberSlowCommits", instance="ill"}', value: 1}
    - {labels: '{alertname="BallastMemberSlowWrites", instance="ill"}', value: 1}
    - {labels: '{alertname="BallastMemberSlow", instance="ill"}', value: 1}
    - {labels: '{alertname="BallastMemberLeaderChanges", instance="ill"}', value: 1}
- name: operator
  interval: 1m
  input_series:
  - series: up{job="ballast-operator"}
    values: 1x20 0x9
  - series: ballast_operator_reconciles_total{kind="StoreCluster"}
    values: 0+10x30
  - series: ballast_operator_reconcile_failures_total{kind="StoreCluster"}
    values: 0+6x30
  - series: ballast_operator_reconciles_total{kind="StoreBackup"}
    values: 0+10x30
  - series: ballast_operator_reconcile_failures_total{kind="StoreBackup"}
    values: 0+1x30
  promql_expr_test:
  - expr: count by (alertname, kind) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="BallastOperatorDown"}', value: 1}
    - {labels: '{alertname="BallastOperatorFailing", kind="StoreCluster"}', value: 1}
