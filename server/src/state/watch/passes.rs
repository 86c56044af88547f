//! Chooses where catch-up reads next, so that watchers which resume together share their reads.
//!
//!     history   ---a------b----c-------------d---e------> head
//!                  +-- one pass: b, c wait   +-- another: d is far ahead of a
//!
//! The watchers at one revision are a *cohort*, and take each step together. A *pass* is a cohort
//! that is being served, and picks up the waiting ones as it reaches them. Passes take turns, one
//! step each, so that a distant one does not hold up the others (etcd-io/etcd#20242).
//!
//! Promises: watchers that resume together and keep reading cost at most one and a half times the
//! reads of the oldest alone. A watcher waits for the streams of others only about as long as
//! separate reads for them would take, and not at all for a far more distant or much later one.
//!
//! Not here: reading and delivering (`catch_up.rs`).

use std::time::{Duration, Instant};

use super::watcher_set::WatcherId;

/// A watcher joins a pass that is at most this many times as far from the head as itself.
const DISTANCE_FACTOR_MAX: i64 = 3;
/// A watcher does not wait for one that resumed more than this after it. Otherwise a series of new
/// watchers could hold it back for ever.
const TOGETHER: Duration = Duration::from_secs(1);
/// How long others wait for the streams that are still sending a step. Reading a step once more
/// takes about the time that each stream adds.
const GRACE_BASE: Duration = Duration::from_millis(30);
const GRACE_PER_STREAM: Duration = Duration::from_millis(20);
const GRACE_MAX: Duration = Duration::from_secs(1);

/// What catch-up remembers of an unsynced watcher.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lag {
    /// When the watcher resumed. None once it has been slow: no other cohort then waits for it.
    pub(super) resumed_at: Option<Instant>,
    /// Its events were too many for a look-up with this limit. 0 if none has failed.
    pub(super) exceeds_bytes: usize,
    /// The round that last served it.
    last_round: u64,
    /// Whether its mailbox had room at the last look, and since when that has been so.
    has_room: bool,
    since: Instant,
}

impl Lag {
    pub(super) const fn resumed(now: Instant) -> Self {
        Self {
            resumed_at: Some(now),
            ..Self::fell_behind(0, now)
        }
    }

    pub(super) const fn fell_behind(round: u64, now: Instant) -> Self {
        Self {
            resumed_at: None,
            exceeds_bytes: 0,
            last_round: round,
            has_room: false,
            since: now,
        }
    }

    pub(super) const fn note_step(&mut self, round: u64, now: Instant) {
        (self.last_round, self.has_room, self.since) = (round, false, now);
    }

    pub(super) const fn note_room(&mut self, has_room: bool, now: Instant) {
        if self.has_room != has_room {
            (self.has_room, self.since) = (has_room, now);
        }
    }
}

/// An unsynced watcher.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    pub(super) id: WatcherId,
    pub(super) stream: u32,
    /// The first revision that it has not got.
    pub(super) revision: i64,
    pub(super) lag: Lag,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) read_from: Option<i64>,
    /// When the plan changes, even if no stream signals.
    pub(super) expires: Option<Instant>,
    /// The watchers that have turned out to be slow.
    pub(super) slow: Vec<WatcherId>,
}

/// The watchers at one revision, ordered by their streams.
#[derive(Clone, Copy)]
struct Cohort<'a> {
    watchers: &'a [Waiting],
    revision: i64,
    /// The earliest of those that are not slow.
    resumed_at: Option<Instant>,
}

impl<'a> Cohort<'a> {
    fn new(watchers: &'a [Waiting]) -> Self {
        let resumed = watchers.iter().filter_map(|watcher| watcher.lag.resumed_at);
        Self {
            watchers,
            revision: watchers[0].revision,
            resumed_at: resumed.min(),
        }
    }

    fn waits_for(&self, pass: &Self, head: i64) -> bool {
        let is_near = (head - pass.revision) / DISTANCE_FACTOR_MAX <= head - self.revision;
        let resumed = self.resumed_at.zip(pass.resumed_at);
        is_near && resumed.is_some_and(|(own, theirs)| theirs <= own + TOGETHER)
    }

    fn with_room(&self) -> impl Iterator<Item = Lag> {
        let lags = self.watchers.iter().map(|watcher| watcher.lag);
        lags.filter(|lag| lag.has_room)
    }

    /// Until when the streams that are still sending are awaited. None if there are none.
    fn awaited_until(&self) -> Option<Instant> {
        let streams = self
            .watchers
            .chunk_by(|one, next| one.stream == next.stream);
        let sending = streams
            .map(|stream| stream[0].lag)
            .filter(|lag| !lag.has_room);
        let began = sending.clone().map(|lag| lag.since).min()?;
        let grace = GRACE_BASE + GRACE_PER_STREAM * sending.count() as u32;

        // The grace period starts again when the first stream has sent its events. Streams that are
        // equally slow then finish within it, and stay in one pass.
        let first_finished = self.with_room().map(|lag| lag.since).min();
        Some(first_finished.unwrap_or(began) + grace.min(GRACE_MAX))
    }
}

/// Revisions from `in_memory_from` up to `head` are so cheap to read that no watcher waits there.
pub(super) fn plan(
    mut waiting: Vec<Waiting>,
    in_memory_from: i64,
    head: i64,
    now: Instant,
) -> Plan {
    waiting.sort_unstable_by_key(|watcher| (watcher.revision, watcher.stream));
    let cohorts = waiting.chunk_by(|one, next| one.revision == next.revision);

    let mut plan = Plan::default();
    let mut oldest_round = u64::MAX;
    let mut pass_behind = None;
    for cohort in cohorts.map(Cohort::new) {
        let may_wait = cohort.revision < in_memory_from;
        if may_wait && pass_behind.is_some_and(|pass| cohort.waits_for(&pass, head)) {
            continue;
        }

        let awaited_until = cohort
            .awaited_until()
            .filter(|until| may_wait && *until > now);
        let last_round = cohort.with_room().map(|lag| lag.last_round).min();
        match (awaited_until, last_round) {
            (Some(until), _) => plan.expires = Some(plan.expires.unwrap_or(until).min(until)),
            // Of the passes that can take a step, the one that has waited longest does.
            (None, Some(round)) if round < oldest_round => {
                (oldest_round, plan.read_from) = (round, Some(cohort.revision));
            }
            (None, Some(_)) => {}
            (None, None) => {
                let unmarked = cohort
                    .watchers
                    .iter()
                    .filter(|watcher| watcher.lag.resumed_at.is_some());
                plan.slow.extend(unmarked.map(|watcher| watcher.id));
                continue;
            }
        }

        if cohort.resumed_at.is_some() {
            pass_behind = Some(cohort);
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;
    use crate::runtime::clock;

    const HEAD: i64 = 100_000;
    const STEP: i64 = 1_000;
    const STEPS_PER_PASS: u64 = (HEAD / STEP) as u64;
    const READ_TIME: Duration = Duration::from_millis(20);

    struct Served {
        steps: u64,
        /// When each watcher got its last step.
        times: Vec<Duration>,
    }

    /// Serves watchers on a simulated clock. Each is given as its revision, and the milliseconds in
    /// which its stream sends a step.
    fn serve(watchers: &[(i64, u64)]) -> Served {
        let start = clock::now();
        let numbered = (0..).zip(watchers);
        let mut behind: Vec<_> = numbered
            .map(|(id, (revision, _))| resumed(id, *revision, start))
            .collect();
        let mut room_at = vec![start; watchers.len()];
        let mut times = vec![Duration::ZERO; watchers.len()];

        let (mut now, mut steps) = (start, 0);
        while !behind.is_empty() {
            for watcher in &mut behind {
                watcher
                    .lag
                    .note_room(room_at[watcher.stream as usize] <= now, now);
            }
            let plan = plan(behind.clone(), HEAD + 1, HEAD, now);
            for watcher in &mut behind {
                watcher
                    .lag
                    .resumed_at
                    .take_if(|_| plan.slow.contains(&watcher.id));
            }
            let Some(from) = plan.read_from else {
                let signals = room_at.iter().copied().filter(|time| *time > now);
                now = signals.chain(plan.expires).min().unwrap();
                continue;
            };

            (now, steps) = (now + READ_TIME, steps + 1);
            for watcher in &mut behind {
                let index = watcher.stream as usize;
                if (from..=from + STEP).contains(&watcher.revision) && room_at[index] <= now {
                    watcher.revision = from + STEP;
                    watcher.lag.note_step(steps, now);
                    room_at[index] = now + Duration::from_millis(watchers[index].1);
                    times[index] = now - start;
                }
            }
            behind.retain(|watcher| watcher.revision <= HEAD);
        }
        Served { steps, times }
    }

    fn resumed(stream: u32, revision: i64, now: Instant) -> Waiting {
        Waiting {
            id: WatcherId(stream.into()),
            stream,
            revision,
            lag: Lag::resumed(now),
        }
    }

    #[test]
    fn fifty_watchers_share_their_reads_and_a_recent_one_waits_for_none() {
        for seed in 0..5 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut watchers = vec![(HEAD - 10, 0)];
            watchers.resize_with(51, || {
                (random.random_range(1..HEAD), random.random_range(0..40))
            });

            let Served { steps, times } = serve(&watchers);
            assert!(
                steps <= STEPS_PER_PASS * 3 / 2,
                "seed {seed}: {steps} steps"
            );
            assert!(times[0] <= 10 * READ_TIME, "seed {seed}: {times:?}");
        }
    }

    #[test]
    fn streams_that_are_equally_slow_stay_together() {
        let served = serve(&[300, 310, 320, 330, 340].map(|millis| (1, millis)));
        assert_eq!(served.steps, STEPS_PER_PASS);
    }

    #[test]
    fn a_slow_stream_does_not_set_the_pace_of_those_beside_it_or_ahead() {
        for revision in [1, HEAD / 2] {
            let mut watchers = vec![(revision, 10); 49];
            let alone = serve(&watchers).times[0];

            watchers.push((1, 900));
            let beside = serve(&watchers).times[0];
            assert!(beside <= alone.mul_f64(1.1), "{beside:?} against {alone:?}");
        }
    }

    #[test]
    fn a_watcher_does_not_wait_for_one_that_resumed_much_later() {
        let start = clock::now();
        let mut ahead = resumed(0, HEAD / 2, start);
        ahead.lag.note_room(true, start);
        let beside_one_of = |now| plan(vec![ahead, resumed(1, 1, now)], HEAD + 1, HEAD, now);

        assert_eq!(beside_one_of(start + TOGETHER).read_from, None);
        assert_eq!(
            beside_one_of(start + 2 * TOGETHER).read_from,
            Some(HEAD / 2)
        );
    }
}
