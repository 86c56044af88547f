//! Provides the archiver's state, health and metrics. None of them tells a key or a value.

use ballast_archive::clock;
use ballast_archive::report::Role;
use jiff::Timestamp;

use super::status::Status;
use crate::transport::net::status_port::{Pages, Series};

impl Pages for Status {
    const PREFIX: &str = "ballast_archive";

    fn state_json(&self) -> String {
        serde_json::to_string(&self.state(clock::now())).expect("the state is plain data")
    }

    fn problem(&self) -> Option<String> {
        let state = self.state(clock::now());
        let unexplained = || "the archive has no recent point".to_owned();
        (!state.healthy).then(|| state.problem.unwrap_or_else(unexplained))
    }

    fn series(&self) -> Vec<Series> {
        series(self)
    }
}

#[rustfmt::skip]
fn series(status: &Status) -> Vec<Series> {
    let state = status.state(clock::now());
    let flag = |is: bool| Some(f64::from(u8::from(is)));
    let time = |time: Option<Timestamp>| time.map(|time| time.as_second() as f64);
    let count = |count: u64| Some(count as f64);
    status.update(|it| vec![
        ("healthy", flag(state.healthy), "Whether the newest point in the bucket is recent."),
        ("active", flag(state.role == Role::Active), "Whether this archiver is the one that writes."),
        ("lag_seconds", state.lag_seconds, "The age of the newest point in the bucket."),
        ("restorable_from_timestamp_seconds", time(state.restorable_from), "The oldest point."),
        ("restorable_to_timestamp_seconds", time(state.restorable_to), "The newest point."),
        ("gaps", count(state.gaps.len() as u64), "Intervals that cannot be restored."),
        ("bytes", count(it.bytes), "The size of the archive."),
        ("queued_bytes", count(it.queued_bytes), "Segments that wait for the bucket."),
        ("last_base_timestamp_seconds", time(state.last_base), "The time of the newest base."),
        ("base_interval_seconds", count(status.base_every.as_secs()), "The value of --base-every."),
        ("last_passed_proof_timestamp_seconds", time(state.last_passed_proof), "When a proof last passed."),
        ("restore_seconds", it.restore_seconds, "How long the restore of that proof took."),
        ("retention_suspended", flag(it.is_retention_suspended), "Whether a failed proof stops retention."),
        ("held", count(state.held), "Histories and keys whose last state waits for a person."),
        ("clock_behind_seconds", count(it.clock_behind.as_secs()), "Of a member, if over a minute."),
        ("uploaded_bytes_total", count(it.uploaded_bytes), "Bases and segments that were uploaded."),
        ("timelines_total", count(it.timelines), "Timelines that this archiver began."),
        ("clock_corrections_total", count(it.clock_corrections), "Marks whose time was too far ahead."),
        ("proofs_total{outcome=\"passed\"}", count(it.proofs[0]), "Proofs, by outcome."),
        ("proofs_total{outcome=\"failed\"}", count(it.proofs[1]), ""),
        ("proofs_total{outcome=\"could_not_run\"}", count(it.proofs[2]), ""),
        ("failures_total{part=\"store\"}", count(it.store_failures), "Attempts that failed, by where."),
        ("failures_total{part=\"bucket\"}", count(it.bucket_failures), ""),
        ("failures_total{part=\"prune\"}", count(it.prune_failures), ""),
    ])
}
