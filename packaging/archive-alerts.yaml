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
      description: >-
        New writes are probably not backed up. The archiver's log says why it has stopped.
      runbook_url: docs/runbooks.md#ballastarchiverdown
  - alert: BallastArchiveStalled
    expr: max by (job) (ballast_archive_healthy) == 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: Changes do not reach the archive of {{ $labels.job }}. The archiver's /state says why.
      description: >-
        A restore would lack the newest writes. The archiver catches up once the cause is gone.
      runbook_url: docs/runbooks.md#ballastarchivestalled
  - alert: BallastArchiveProofFailed
    expr: sum by (job) (increase(ballast_archive_proofs_total{outcome="failed"}[1h])) > 0
    labels: {severity: critical}
    annotations:
      summary: The archive of {{ $labels.job }} is damaged, or differs from the store.
      description: >-
        A restore test has failed. Test the next base snapshot with `ballast archive verify`.
      runbook_url: docs/runbooks.md#ballastarchiveprooffailed
  - alert: BallastArchiveRetentionSuspended
    expr: max by (job) (ballast_archive_retention_suspended) == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The archive of {{ $labels.job }} grows without a bound until a proof passes.
      description: >-
        After a failed restore test, the archiver deletes nothing until a test passes.
      runbook_url: docs/runbooks.md#ballastarchiveretentionsuspended
  - alert: BallastArchiveUnproved
    expr: |-
      max by (job) (ballast_archive_base_interval_seconds)
      unless time() - max by (job) (ballast_archive_last_passed_proof_timestamp_seconds)
        <= 2 * max by (job) (ballast_archive_base_interval_seconds)
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: No restore of the archive of {{ $labels.job }} has passed for two base intervals.
      description: >-
        Nobody knows whether the newer data can be restored. `ballast archive verify` tests it now.
      runbook_url: docs/runbooks.md#ballastarchiveunproved
  - alert: BallastArchiveGap
    expr: max by (job) (ballast_archive_gaps) > max by (job) (ballast_archive_gaps offset 1h)
    labels: {severity: warning}
    annotations:
      summary: The archive of {{ $labels.job }} has a new span of time that cannot be restored.
      description: >-
        The store was compacted while no archiver read from it. `ballast archive list` shows the
        gap.
      runbook_url: docs/runbooks.md#ballastarchivegap
  - alert: BallastArchiveClockAhead
    expr: sum by (job) (increase(ballast_archive_clock_corrections_total[10m])) > 0
    labels: {severity: warning}
    annotations:
      summary: A member's clock is over a minute ahead of the archiver of {{ $labels.job }}.
      description: >-
        A restore to a time may be less exact. Check the time synchronisation of the machines.
      runbook_url: docs/runbooks.md#ballastarchiveclockahead
  - alert: BallastArchiveClockBehind
    expr: max by (job) (ballast_archive_clock_behind_seconds) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: A member's clock is over a minute behind the archiver of {{ $labels.job }}.
      description: >-
        A restore to a time may include later writes. Check the time synchronisation of the
        machines.
      runbook_url: docs/runbooks.md#ballastarchiveclockbehind
  - alert: BallastArchiveHoldsLastCopy
    expr: max by (job) (ballast_archive_held) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: >-
        The store of {{ $labels.job }} may have lost its data, or its archiver a key. The archiver's
        /state says what it keeps.
      description: >-
        The archiver keeps the last copy until you restore it, add the key, or give the copy up.
      runbook_url: docs/runbooks.md#ballastarchiveholdslastcopy
  - alert: BallastArchivePruneFailing
    expr: |-
      sum by (job) (increase(ballast_archive_failures_total{part="prune"}[3h])) >= 2
      unless max by (job) (ballast_archive_prune_failing) == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The archiver of {{ $labels.job }} cannot delete what has expired.
      description: >-
        Nothing is lost, but the bucket keeps growing. The archiver's log has the error.
      runbook_url: docs/runbooks.md#ballastarchiveprunefailing
