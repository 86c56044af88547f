//! Provides the archiver's state, health and metrics. None of them reveals a key or a value.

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

/// Each metric's name, value and help. Further series of one name have no help.
#[rustfmt::skip]
fn series(status: &Status) -> Vec<Series> {
    let state = status.state(clock::now());
    let flag = |is_set: bool| Some(f64::from(u8::from(is_set)));
    let time = |time: Option<Timestamp>| time.map(|time| time.as_second() as f64);
    let count = |count: u64| Some(count as f64);

    status.read(|facts| vec![
        ("healthy", flag(state.healthy), "Whether the newest point in the bucket is recent."),
        ("active", flag(state.role == Role::Active), "Whether this archiver is the one that writes."),
        ("lag_seconds", state.lag_seconds, "The age of the newest point in the bucket."),
        ("restorable_from_timestamp_seconds", time(state.restorable_from), "The oldest point."),
        ("restorable_to_timestamp_seconds", time(state.restorable_to), "The newest point."),
        ("gaps", count(state.gaps.len() as u64), "Intervals that cannot be restored."),
        ("bytes", count(facts.bytes), "The size of the archive."),
        ("queued_bytes", count(facts.queued_bytes), "Segments that wait for the bucket."),
        ("last_base_timestamp_seconds", time(state.last_base), "The time of the newest base."),
        ("base_interval_seconds", count(status.base_every.as_secs()), "The value of --base-every."),
        ("last_passed_proof_timestamp_seconds", time(state.last_passed_proof), "When a proof last passed."),
        ("restore_seconds", facts.restore_seconds, "How long the restore of that proof took."),
        ("retention_suspended", flag(facts.is_retention_suspended), "Whether a failed proof stops retention."),
        ("prune_failing", flag(facts.failed_prunes.is_some()), "Whether the last attempt to prune has failed."),
        ("held", count(state.held), "Histories and keys whose last state waits for a person."),
        ("clock_behind_seconds", count(facts.clock_behind.as_secs()), "Of a member, if over a minute."),
        ("uploaded_bytes_total", count(facts.uploaded_bytes), "Bases and segments that were uploaded."),
        ("timelines_total", count(facts.timelines), "Timelines that this archiver began."),
        ("clock_corrections_total", count(facts.clock_corrections), "Marks whose time was too far ahead."),
        ("proofs_total{outcome=\"passed\"}", count(facts.passed_proofs), "Proofs, by outcome."),
        ("proofs_total{outcome=\"failed\"}", count(facts.failed_proofs), ""),
        ("proofs_total{outcome=\"could_not_run\"}", count(facts.proofs_not_run), ""),
        ("failures_total{part=\"store\"}", count(facts.store_failures), "Attempts that failed, by where."),
        ("failures_total{part=\"bucket\"}", count(facts.bucket_failures), ""),
        ("failures_total{part=\"prune\"}", count(facts.prune_failures), ""),
    ])
}
