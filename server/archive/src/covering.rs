//! Chooses the timeline that holds a time or a revision.
//!
//! Within a lineage a revision means one state, but a time need not: after a clock has jumped,
//! several timelines can span the same time. Revisions never go back, so a wrong clock shows where
//! the order of times contradicts the order of revisions.
//!
//! Promises: where two lineages could be meant, the user chooses. A timeline that spans a time
//! only because a clock jumped does not answer for it.

use jiff::Timestamp;

use crate::catalogue::Catalogue;
use crate::documents::Lineage;
use crate::route::Goal;
use crate::timeline::{SILENCE_MAX, Timeline};
use crate::{Error, clock};

/// What one timeline's listing says about the store at some time.
struct Account<'a> {
    timeline: &'a Timeline,
    /// Whether a base or a segment is dated shortly before the time, as one is while an archiver
    /// runs. Otherwise the timeline may span the time only because its clock jumped over it.
    has_recent_mark: bool,
    /// By this account, the store's revision at the time was between these two.
    revision_min: i64,
    revision_max: i64,
}

impl<'a> Account<'a> {
    fn new(timeline: &'a Timeline, time: Timestamp) -> Self {
        let earlier = || timeline.moments().filter(|moment| moment.time <= time);
        let later = timeline.moments().filter(|moment| moment.time > time);

        let revision_min = earlier().map(|moment| moment.position.revision).max();
        let revision_max = later.map(|moment| moment.position.revision).min();
        Self {
            timeline,
            has_recent_mark: earlier()
                .any(|moment| clock::between(moment.time, time) <= SILENCE_MAX),
            revision_min: revision_min.unwrap_or(0),
            revision_max: revision_max.unwrap_or(i64::MAX),
        }
    }
}

impl Catalogue {
    /// The timeline to restore `goal` from. None if no timeline has that point.
    pub fn covering(&self, goal: Goal) -> Result<Option<&Timeline>, Error> {
        let has_goal = |timeline: &&Timeline| {
            let mut stretches = timeline.stretches().into_iter();
            stretches.any(|stretch| goal.is_within(stretch))
        };
        let found: Vec<_> = self.in_order().into_iter().filter(has_goal).collect();
        self.choose_among(&found, goal)
    }

    /// Chooses one of the timelines that have the point, or asks the user to. `found` must be in
    /// the order of [`Self::in_order`].
    pub fn choose_among<'a>(
        &'a self,
        found: &[&'a Timeline],
        goal: Goal,
    ) -> Result<Option<&'a Timeline>, Error> {
        let Some(&last) = found.last() else {
            return Ok(None);
        };
        let lineage = &last.about.lineage;
        if found.iter().any(|other| other.about.lineage != *lineage) {
            return Err(self.choice("several histories have that point", found));
        }

        // The timelines of one lineage agree on what a revision holds.
        let Goal::Time(time) = goal else {
            return Ok(Some(last));
        };
        let chosen = self.by_the_right_clock(found, time)?;

        // Only this lineage has the time, but that does not make it the store's. It may be what a
        // member wrote after it had lost its data, while the real data ends in another lineage.
        let mut rivals = self.rivals(lineage, time);
        if rivals.is_empty() {
            return Ok(Some(chosen));
        }
        rivals.push(chosen);
        Err(self.choice(
            "nobody has confirmed that the history with that time, the last one below, is the \
             store's: it may have started empty, or be a drill. The others need another --at",
            &rivals,
        ))
    }

    /// The last timelines of the other open lineages that could have been the store's at `time`.
    ///
    /// A confirmed successor of `own` is no rival, and neither is a lineage that began later.
    fn rivals(&self, own: &Lineage, time: Timestamp) -> Vec<&Timeline> {
        let had_begun = |lineage: &Lineage| {
            let mut timelines = self.timelines_of(lineage).into_iter();
            timelines.any(|timeline| timeline.name().time <= time)
        };

        let mut rivals = self.candidates();
        rivals.retain(|candidate| {
            let other = &candidate.about.lineage;
            other != own && !self.predecessors(other).contains(own) && had_begun(other)
        });
        rivals
    }

    /// One sentence for each reason why `timeline` may not be what the store held at `goal`.
    pub fn doubts(&self, timeline: &Timeline, goal: Goal) -> Vec<String> {
        let mut doubts = Vec::new();

        // Being closed is no reason for doubt by itself, since every confirmed restore closes a
        // lineage. It is one for a later generation, which a store begins when it comes back under
        // its old cluster ID with other data.
        let own = &timeline.about.lineage;
        let is_released = self.records.released().any(|released| released == own);
        if self.candidates().len() > 1 {
            doubts.push("the archive holds several histories, and nobody has confirmed which is the store's");
        } else if is_released || (own.generation > 0 && self.closed().contains(own)) {
            doubts.push("this history was given up: it may have started empty, or be a copy's");
        }

        if let Goal::Time(time) = goal
            && self.is_misdated(&Account::new(timeline, time), time)
        {
            doubts.push(
                "another timeline dates this part of the history otherwise, so a clock was wrong",
            );
        }

        doubts
            .into_iter()
            .map(|doubt| format!("{doubt}; `ballast archive list` shows the timelines"))
            .collect()
    }

    /// Chooses the timeline whose clock was right at `time`, or asks the user to. `found` are the
    /// timelines of one lineage that span that time, and there is at least one.
    fn by_the_right_clock<'a>(
        &self,
        found: &[&'a Timeline],
        time: Timestamp,
    ) -> Result<&'a Timeline, Error> {
        // A timeline that was being written at the time outranks those that only span it.
        let mut accounts = Vec::new();
        for timeline in found {
            let mut account = Account::new(timeline, time);
            account.has_recent_mark &= !self.has_jumped_past(timeline, time);
            accounts.push(account);
        }
        if accounts.iter().any(|account| account.has_recent_mark) {
            accounts.retain(|account| account.has_recent_mark);
        }

        // A restore to a time must not hold later writes, so the lowest revision is the safest.
        // Among equal accounts, that of the newest timeline is taken.
        let best = accounts
            .iter()
            .rev()
            .min_by_key(|account| account.revision_min)
            .expect("a timeline has the time");
        let contradicting: Vec<_> = accounts
            .iter()
            .filter(|account| account.revision_min > best.revision_max)
            .map(|account| account.timeline)
            .collect();

        // An account that has neither a second one nor a recent mark to support it must at least
        // fit the other timelines of its lineage.
        let is_supported = accounts.len() > 1 || best.has_recent_mark;
        if contradicting.is_empty() && (is_supported || !self.is_misdated(best, time)) {
            return Ok(best.timeline);
        }

        let choices = [vec![best.timeline], contradicting].concat();
        Err(self.choice(
            "a clock was wrong, so that time is uncertain; --at=revision:N is exact",
            &choices,
        ))
    }

    /// Whether `timeline` reaches `time` only by a long step, although a later timeline had begun
    /// by then. Its clock was ahead for that step, however shortly before `time` it was still
    /// right.
    fn has_jumped_past(&self, timeline: &Timeline, time: Timestamp) -> bool {
        let is_long_step = next_time_after(timeline, time)
            .is_some_and(|next_time| clock::between(time, next_time) > SILENCE_MAX);

        let mut later_timelines = self
            .timelines_of(&timeline.about.lineage)
            .into_iter()
            .skip_while(|other| other.name() != timeline.name())
            .skip(1);
        is_long_step && later_timelines.any(|later| later.name().time <= time)
    }

    /// Whether another timeline of the same lineage contradicts the account of `time`, so that one
    /// of their clocks was wrong.
    fn is_misdated(&self, account: &Account<'_>, time: Timestamp) -> bool {
        let own = account.timeline;
        let timelines = self.timelines_of(&own.about.lineage);
        let mut sides = timelines.split(|timeline| timeline.name() == own.name());
        let earlier_timelines = sides.next().unwrap_or(&[]);
        let later_timelines = sides.next().unwrap_or(&[]);

        // By the account, the store had reached `revision_min` at `time`. An earlier timeline
        // contradicts that if it was still being written after `time`, at no higher revision.
        let ends_too_late = |earlier: &&Timeline| {
            earlier.moments().any(|moment| {
                moment.time > time && moment.position.revision <= account.revision_min
            })
        };

        // By the account, the store stayed within `revision_max` until `next_time`. A later
        // timeline contradicts that if it had begun by `time`, or passed that revision sooner.
        let next_time = next_time_after(own, time).unwrap_or(time);
        let begins_too_early = |later: &&Timeline| {
            later.name().time <= time
                || later.moments().any(|moment| {
                    moment.time < next_time && moment.position.revision > account.revision_max
                })
        };

        earlier_timelines.iter().any(ends_too_late) || later_timelines.iter().any(begins_too_early)
    }
}

/// The time of the timeline's first base or segment after `time`.
fn next_time_after(timeline: &Timeline, time: Timestamp) -> Option<Timestamp> {
    let times = timeline.moments().map(|moment| moment.time);
    times.filter(|other| *other > time).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{catalogue, confirm, name, of, timeline};

    /// The second in which the chosen timeline began.
    fn at(archive: &Catalogue, second: i64) -> Result<i64, String> {
        let found = archive.covering(Goal::Time(name(second).time));
        let found = found.map_err(|error| error.to_string())?;
        Ok(found.unwrap().name().time.as_second())
    }

    #[test]
    fn a_clock_that_was_behind_hides_nothing() {
        let mut behind = timeline(2000, 2100, &[2000]);
        behind.about.name = name(500);
        behind.bases[0].name = name(500);
        let archive = catalogue([timeline(1000, 2000, &[1001]), behind]);
        assert_eq!(at(&archive, 1500), Ok(1000));
        assert_eq!(at(&archive, 1999), Ok(1000));
        assert_eq!(at(&archive, 2050), Ok(500));
        assert!(at(&archive, 800).unwrap_err().contains("a clock was wrong"));
    }

    #[test]
    fn a_clock_that_was_ahead_answers_for_no_time_after_its_successor_began() {
        let mut ahead = timeline(0, 100, &[1]);
        ahead.segments.last_mut().unwrap().time = name(9000).time;
        let archive = catalogue([ahead, timeline(200, 300, &[200])]);
        assert_eq!((at(&archive, 50), at(&archive, 250)), (Ok(0), Ok(200)));
        assert!(at(&archive, 400).unwrap_err().contains("a clock was wrong"));
    }

    #[test]
    fn a_clock_that_was_ahead_for_seconds_answers_for_no_time_just_after_that() {
        let mut ahead = timeline(0, 100, &[1]);
        ahead.segments.last_mut().unwrap().time = name(9000).time;
        let archive = catalogue([ahead, timeline(100, 120, &[100])]);
        assert_eq!((at(&archive, 97), at(&archive, 103)), (Ok(0), Ok(100)));
        assert!(at(&archive, 125).unwrap_err().contains("a clock was wrong"));
    }

    #[test]
    fn a_time_after_an_unconfirmed_start_needs_a_choice() {
        let new = of("b0", timeline(200, 300, &[201]));
        let mut archive = catalogue([timeline(0, 100, &[1]), new]);
        assert_eq!(at(&archive, 50), Ok(0));
        assert!(at(&archive, 250).unwrap_err().contains("started empty"));
        confirm(&mut archive, "b0", "a");
        assert_eq!((at(&archive, 50), at(&archive, 250)), (Ok(0), Ok(200)));
    }
}
