# Prometheus rules for `ballast archive run`. Scrape all archivers of one store in one job, whose
# name starts with ballast-archive. Their tests are in e2e/tests/install/archive_alerts_test.yaml.
groups:
- name: ballast-archive
  rules:
  - alert: BallastArchiverDown
    expr: max by (job) (up{job=~"ballast-archive.*"}) == 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: No archiver of {{ $labels.job }} runs.
  - alert: BallastArchiveStalled
    expr: max by (job) (ballast_archive_healthy) == 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: Changes do not reach the archive of {{ $labels.job }}. The archiver's /state says why.
  - alert: BallastArchiveProofFailed
    expr: sum by (job) (increase(ballast_archive_proofs_total{outcome="failed"}[1h])) > 0
    labels: {severity: critical}
    annotations:
      summary: The archive of {{ $labels.job }} is damaged, or differs from the store.
  - alert: BallastArchiveRetentionSuspended
    expr: max by (job) (ballast_archive_retention_suspended) == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The archive of {{ $labels.job }} grows without a bound until a proof passes.
  - alert: BallastArchiveUnproved
    expr: |-
      max by (job) (ballast_archive_base_interval_seconds)
      unless time() - max by (job) (ballast_archive_last_passed_proof_timestamp_seconds)
        <= 2 * max by (job) (ballast_archive_base_interval_seconds)
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: No restore of the archive of {{ $labels.job }} has passed for two base intervals.
  - alert: BallastArchiveGap
    expr: max by (job) (ballast_archive_gaps) > max by (job) (ballast_archive_gaps offset 1h)
    labels: {severity: warning}
    annotations:
      summary: The archive of {{ $labels.job }} has a new span of time that cannot be restored.
  - alert: BallastArchiveClockAhead
    expr: sum by (job) (increase(ballast_archive_clock_corrections_total[10m])) > 0
    labels: {severity: warning}
    annotations:
      summary: A member's clock is over a minute ahead of the archiver of {{ $labels.job }}.
  - alert: BallastArchiveClockBehind
    expr: max by (job) (ballast_archive_clock_behind_seconds) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: A member's clock is over a minute behind the archiver of {{ $labels.job }}.
  - alert: BallastArchiveHoldsLastCopy
    expr: max by (job) (ballast_archive_held) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: >-
        The store of {{ $labels.job }} may have lost its data, or its archiver a key. The archiver's
        /state says what it keeps.
  - alert: BallastArchivePruneFailing
    expr: sum by (job) (increase(ballast_archive_failures_total{part="prune"}[3h])) >= 2
    labels: {severity: warning}
    annotations:
      summary: The archiver of {{ $labels.job }} cannot delete what has expired.
