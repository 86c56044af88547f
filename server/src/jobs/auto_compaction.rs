//! Compacts history on the leader, as `--auto-compaction-mode` and its retention ask.
//!
//! Periodic, with retention P: the current revision is sampled at every step of min(P, 1 h) / 10.
//! After the first P, and then every min(P, 1 h), history is compacted to the revision of P ago. A
//! failed compaction is retried at the next step.
//!
//! By revision: every five minutes, history is compacted to that many revisions ago.
//!
//! etcd: server/etcdserver/api/v3compactor.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ballast_api::etcdserverpb as pb;

use crate::config::AutoCompaction;
use crate::request::Context;
use crate::runtime::clock;
use crate::state::apply::ApplyError;

/// The interval between compactions in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_mins(5);
/// Samples per period, or per hour if the period is longer.
const STEPS: u32 = 10;
/// A longer period is still compacted this often.
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_hours(1);

pub(crate) async fn run(context: Arc<Context>, rule: AutoCompaction) {
    let Some(mut schedule) = Schedule::new(rule, clock::now()) else {
        return;
    };
    context.compactions.note_automatic();

    loop {
        schedule.sample(context.store.view().revision());
        tokio::time::sleep(schedule.step()).await;
        // A follower keeps sampling revisions, because it may become the leader. The revisions of a
        // leader with the wrong data mean nothing to the other side, and a store that has lost
        // writes stays as it is until a person has chosen.
        if !context.raft.is_leader() || context.refusal_of_keys().is_some() {
            continue;
        }
        let Some(revision) = schedule.due(clock::now(), context.store.view().revision()) else {
            continue;
        };
        let kind = schedule.kind();
        tracing::info!(revision, "starting auto {kind} compaction");
        let started = clock::now();
        match compact(&context, revision).await {
            Ok(()) => {
                let now = clock::now();
                tracing::info!(revision, took = ?(now - started), "completed auto {kind} compaction");
                schedule.done(now, revision);
            }
            Err(why) => {
                tracing::warn!(revision, retry_interval = ?schedule.step(), error = %why, "failed auto {kind} compaction");
            }
        }
    }
}

/// Decides when to compact and to which revision. Pure: the caller passes time and revisions in.
#[derive(Debug)]
enum Schedule {
    Periodic(Periodic),
    Revision { kept: i64, last: i64 },
}

#[derive(Debug)]
struct Periodic {
    period: Duration,
    /// The revision at each step, oldest first. The first is that of one period ago.
    samples: VecDeque<i64>,
    last: i64,
    last_success: Instant,
    /// The time from `last_success` to the next compaction: the period at first, then the interval.
    wait: Duration,
}

impl Schedule {
    fn new(rule: AutoCompaction, now: Instant) -> Option<Self> {
        match rule {
            AutoCompaction::Off => None,
            AutoCompaction::Revision(kept) => Some(Self::Revision { kept, last: 0 }),
            AutoCompaction::Periodic(period) => Some(Self::Periodic(Periodic {
                period,
                samples: VecDeque::new(),
                last: 0,
                last_success: now,
                wait: period,
            })),
        }
    }

    const fn kind(&self) -> &'static str {
        match self {
            Self::Periodic(_) => "periodic",
            Self::Revision { .. } => "revision",
        }
    }

    /// The time between two samples.
    fn step(&self) -> Duration {
        match self {
            Self::Periodic(periodic) => periodic.interval() / STEPS,
            Self::Revision { .. } => REVISION_INTERVAL,
        }
    }

    /// Records the current revision. Called before each step.
    fn sample(&mut self, revision: i64) {
        if let Self::Periodic(periodic) = self {
            periodic.samples.push_back(revision);
            if periodic.samples.len() > periodic.kept() {
                periodic.samples.pop_front();
            }
        }
    }

    /// The revision to compact to, if a compaction is due. Called after each step.
    fn due(&mut self, now: Instant, revision: i64) -> Option<i64> {
        match self {
            Self::Revision { kept, last } => {
                let target = revision - *kept;
                (target > 0 && target != *last).then_some(target)
            }
            Self::Periodic(periodic) => {
                let target = *periodic.samples.front()?;
                if now - periodic.last_success < periodic.wait || target == periodic.last {
                    return None;
                }
                periodic.wait = periodic.interval();
                Some(target)
            }
        }
    }

    fn done(&mut self, now: Instant, revision: i64) {
        match self {
            Self::Revision { last, .. } => *last = revision,
            Self::Periodic(periodic) => {
                periodic.last = revision;
                periodic.last_success = now;
            }
        }
    }
}

impl Periodic {
    fn interval(&self) -> Duration {
        self.period.min(PERIODIC_INTERVAL_MAX)
    }

    /// A period's worth of steps, both ends included.
    fn kept(&self) -> usize {
        let step = (self.interval() / STEPS).as_nanos().max(1);
        (self.period.as_nanos() / step) as usize + 1
    }
}

async fn compact(context: &Context, revision: i64) -> Result<(), String> {
    let request = pb::InternalRaftRequest {
        header: Some(context.ids.header()),
        compaction: Some(pb::CompactionRequest {
            revision,
            physical: false,
        }),
        ..Default::default()
    };
    let applied = context
        .raft
        .propose(request)
        .await
        .map_err(|error| error.to_string())?;
    match applied.result {
        // A client has already compacted further.
        Ok(_) | Err(ApplyError::Mvcc(ballast_storage::MvccError::Compacted { .. })) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `steps` steps with one new revision each. Returns (step, revision) of every attempt.
    fn run(
        rule: AutoCompaction,
        steps: i64,
        mut succeeds: impl FnMut(i64) -> bool,
    ) -> Vec<(i64, i64)> {
        let start = clock::now();
        let mut schedule = Schedule::new(rule, start).unwrap();
        let mut now = start;
        let mut seen = Vec::new();
        for step in 1..=steps {
            schedule.sample(step);
            now += schedule.step();
            if let Some(revision) = schedule.due(now, step) {
                seen.push((step, revision));
                if succeeds(step) {
                    schedule.done(now, revision);
                }
            }
        }
        seen
    }

    const HOUR: Duration = Duration::from_secs(3600);

    /// The first compaction comes after one period, the others once per interval, as in etcd.
    #[test]
    fn the_time_rule_compacts_to_a_period_ago() {
        for (period, step, expected) in [
            // An hour: steps of six minutes.
            (HOUR, HOUR / 10, vec![(10, 1), (20, 10), (30, 20)]),
            // Five minutes: steps of thirty seconds.
            (HOUR / 12, HOUR / 120, vec![(10, 1), (20, 10), (30, 20)]),
            // Two hours: steps of six minutes, the first after 20, then hourly.
            (2 * HOUR, HOUR / 10, vec![(20, 1), (30, 10)]),
        ] {
            let rule = AutoCompaction::Periodic(period);
            assert_eq!(Schedule::new(rule, clock::now()).unwrap().step(), step);
            assert_eq!(run(rule, 30, |_| true), expected, "{period:?}");
        }
    }

    #[test]
    fn a_failed_compaction_is_tried_again_a_step_later() {
        let rule = AutoCompaction::Periodic(HOUR);
        let seen = run(rule, 24, |step| step >= 12);
        assert_eq!(seen, [(10, 1), (11, 1), (12, 2), (22, 12)]);
    }

    #[test]
    fn nothing_is_compacted_twice_to_the_same_revision() {
        let start = clock::now();
        let mut schedule = Schedule::new(AutoCompaction::Periodic(HOUR), start).unwrap();
        let mut compactions = 0;
        for step in 1..=40 {
            schedule.sample(7);
            let now = start + HOUR / 10 * step;
            if let Some(revision) = schedule.due(now, 7) {
                schedule.done(now, revision);
                compactions += 1;
            }
        }
        assert_eq!(compactions, 1);
    }

    #[test]
    fn the_revision_rule_keeps_its_count() {
        let mut schedule = Schedule::new(AutoCompaction::Revision(100), clock::now()).unwrap();
        assert_eq!(schedule.step(), Duration::from_secs(300));
        let now = clock::now();
        for (revision, expected) in [
            (50, None),
            (100, None),
            (150, Some(50)),
            // No success was recorded, so the compaction stays due.
            (150, Some(50)),
            (160, Some(60)),
        ] {
            assert_eq!(schedule.due(now, revision), expected, "{revision}");
        }
        schedule.done(now, 60);
        assert_eq!(schedule.due(now, 160), None);
        assert_eq!(schedule.due(now, 161), Some(61));
    }
}
