# promtool tests of the archiver's alerts. Each test lists all alerts that fire after 90 minutes.
rule_files: [../../../packaging/archive-alerts.yaml]
tests:
- name: one working archiver is enough
  interval: 1m
  input_series:
  - {series: 'up{job="ballast-archive-one", instance="a"}', values: 1x90}
  - {series: 'up{job="ballast-archive-one", instance="b"}', values: 0x90}
  - {series: 'up{job="ballast-archive-none", instance="a"}', values: 0x90}
  - {series: 'up{job="other"}', values: 0x90}
  - {series: 'ballast_archive_healthy{job="one", instance="a"}', values: 1x90}
  - {series: 'ballast_archive_healthy{job="one", instance="b"}', values: 0x90}
  - {series: 'ballast_archive_healthy{job="briefly"}', values: 1x87 0x2}
  - {series: 'ballast_archive_healthy{job="stalled"}', values: 1x60 0x29}
  promql_expr_test:
  - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
    eval_time: 90m
    exp_samples:
    - {labels: '{alertname="BallastArchiverDown", job="ballast-archive-none"}', value: 1}
    - {labels: '{alertname="BallastArchiveStalled", job="stalled"}', value: 1}
- name: proofs
  interval: 1m
  input_series:
  - {series: 'ballast_archive_base_interval_seconds{job="well"}', values: 21600x90}
  - {series: 'ballast_archive_last_passed_proof_timestamp_seconds{job="well"}', values: -30000x90}
  - {series: 'ballast_archive_retention_suspended{job="well"}', values: 0x90}
  - {series: 'ballast_archive_proofs_total{job="well", outcome="passed"}', values: 0+1x90}
  - {series: 'ballast_archive_proofs_total{job="well", outcome="failed"}', values: 0x9 1x80}
  - {series: 'ballast_archive_base_interval_seconds{job="old"}', values: 21600x90}
  - {series: 'ballast_archive_last_passed_proof_timestamp_seconds{job="old"}', values: -43200x90}
  - {series: 'ballast_archive_base_interval_seconds{job="never"}', values: 21600x90}
  - {series: 'ballast_archive_proofs_total{job="healed", outcome="failed"}', values: 0x59 1x30}
  - {series: 'ballast_archive_retention_suspended{job="suspended"}', values: 1x90}
  - {series: 'ballast_archive_retention_suspended{job="starting"}', values: 0x87 1x2}
  promql_expr_test:
  - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
    eval_time: 90m
    exp_samples:
    - {labels: '{alertname="BallastArchiveUnproved", job="old"}', value: 1}
    - {labels: '{alertname="BallastArchiveUnproved", job="never"}', value: 1}
    - {labels: '{alertname="BallastArchiveProofFailed", job="healed"}', value: 1}
    - {labels: '{alertname="BallastArchiveRetentionSuspended", job="suspended"}', value: 1}
- name: gaps and clocks
  interval: 1m
  input_series:
  - {series: 'ballast_archive_gaps{job="known"}', values: 0x9 1x80}
  - {series: 'ballast_archive_gaps{job="new"}', values: 1x59 2x30}
  - {series: 'ballast_archive_clock_corrections_total{job="set"}', values: 0x9 60x80}
  - {series: 'ballast_archive_clock_corrections_total{job="ahead"}', values: 0+60x90}
  promql_expr_test:
  - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
    eval_time: 90m
    exp_samples:
    - {labels: '{alertname="BallastArchiveGap", job="new"}', value: 1}
    - {labels: '{alertname="BallastArchiveClockAhead", job="ahead"}', value: 1}
- name: what needs a person
  interval: 1m
  input_series:
  - {series: 'ballast_archive_held{job="confirmed"}', values: 0x80 1x2 0x6}
  - {series: 'ballast_archive_held{job="wiped"}', values: 0x60 1x29}
  - {series: 'ballast_archive_clock_behind_seconds{job="set"}', values: 90x60 0x29}
  - {series: 'ballast_archive_clock_behind_seconds{job="slow"}', values: 90x90}
  - {series: 'ballast_archive_failures_total{job="once", part="prune"}', values: 0x9 1x80}
  - {series: 'ballast_archive_failures_total{job="forbidden", part="prune"}', values: 0x9 1x59 2x20}
  - {series: 'ballast_archive_failures_total{job="mended", part="prune"}', values: 0x9 5x80}
  - {series: 'ballast_archive_prune_failing{job="mended"}', values: 0x9 1x60 0x19}
  promql_expr_test:
  - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
    eval_time: 90m
    exp_samples:
    - {labels: '{alertname="BallastArchiveHoldsLastCopy", job="wiped"}', value: 1}
    - {labels: '{alertname="BallastArchiveClockBehind", job="slow"}', value: 1}
    - {labels: '{alertname="BallastArchivePruneFailing", job="forbidden"}', value: 1}
