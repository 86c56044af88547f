//! Chooses the timeline that holds a time or a revision.
//!
//! Promises: where two histories could be meant, the user chooses. A timeline that spans a time
//! only because a clock jumped does not answer for it.

use jiff::Timestamp;

use crate::catalogue::Catalogue;
use crate::route::Goal;
use crate::timeline::{SILENCE_MAX, Timeline};
use crate::{Error, clock};

/// What a timeline's listing says of a time.
struct Around<'a> {
    timeline: &'a Timeline,
    /// An archiver wrote to it shortly before, by the clock of that moment.
    is_marked: bool,
    /// The revisions at the nearest names before and after.
    before: i64,
    after: i64,
}

impl<'a> Around<'a> {
    fn new(timeline: &'a Timeline, time: Timestamp) -> Self {
        let earlier = || timeline.moments().filter(|it| it.time <= time);
        let later = timeline.moments().filter(|it| it.time > time);
        let before = earlier().map(|it| it.position.revision).max().unwrap_or(0);
        Self {
            timeline,
            is_marked: earlier().any(|it| clock::between(it.time, time) <= SILENCE_MAX),
            before,
            after: later
                .map(|it| it.position.revision)
                .fold(i64::MAX, i64::min),
        }
    }
}

impl Catalogue {
    /// None if no timeline has the point.
    pub fn covering(&self, goal: Goal) -> Result<Option<&Timeline>, Error> {
        let covers = |it: &&Timeline| it.stretches().into_iter().any(|it| goal.is_within(it));
        let found: Vec<_> = self.in_order().into_iter().filter(covers).collect();
        self.choose_among(&found, goal)
    }

    /// `found` are the timelines that have the point, in the order of [`Self::in_order`].
    pub fn choose_among<'a>(
        &'a self,
        found: &[&'a Timeline],
        goal: Goal,
    ) -> Result<Option<&'a Timeline>, Error> {
        let Some(&last) = found.last() else {
            return Ok(None);
        };
        let lineage = &last.about.lineage;
        if found.iter().any(|it| it.about.lineage != *lineage) {
            return Err(self.choice("several histories have that point", found));
        }
        let Goal::Time(time) = goal else {
            return Ok(Some(last));
        };
        let chosen = self.by_the_right_clock(found, time)?;
        let mut others = self.candidates();
        others.retain(|it| {
            let mut history = self.history(&it.about.lineage).into_iter();
            it.about.lineage != *lineage
                && !self.predecessors(&it.about.lineage).contains(lineage)
                && history.any(|it| it.name().time <= time)
        });
        if others.is_empty() {
            return Ok(Some(chosen));
        }
        others.push(chosen);
        Err(self.choice(
            "nobody has confirmed that the history with that time, the last one below, is the \
             store's: it may have started empty, or be a drill. The others need another --at",
            &others,
        ))
    }

    /// Why `timeline` may not be what the store held at `goal`.
    pub fn doubts(&self, timeline: &Timeline, goal: Goal) -> Vec<String> {
        let (own, mut doubts) = (&timeline.about.lineage, Vec::new());
        let is_released = self.records.released().any(|it| it == own);
        if self.candidates().len() > 1 {
            doubts.push("the archive holds several histories, and nobody has confirmed which is the store's");
        } else if is_released || (own.generation > 0 && self.closed().contains(own)) {
            doubts.push("this history was given up: it may have started empty, or be a copy's");
        }
        if let Goal::Time(time) = goal
            && self.is_misdated(&Around::new(timeline, time), time)
        {
            doubts.push(
                "another timeline dates this part of the history otherwise, so a clock was wrong",
            );
        }
        let described = |it| format!("{it}; `ballast archive list` shows the timelines");
        doubts.into_iter().map(described).collect()
    }

    /// `found` are timelines of one history.
    fn by_the_right_clock<'a>(
        &self,
        found: &[&'a Timeline],
        time: Timestamp,
    ) -> Result<&'a Timeline, Error> {
        let mut all: Vec<_> = found.iter().map(|it| Around::new(it, time)).collect();
        for around in &mut all {
            around.is_marked &= !self.has_jumped_past(around.timeline, time);
        }
        if all.iter().any(|it| it.is_marked) {
            all.retain(|it| it.is_marked);
        }
        // Of those that agree, the earliest state holds no later write.
        let best = all.iter().rev().min_by_key(|it| it.before);
        let best = best.expect("a timeline has the time");
        let mut doubted: Vec<_> = all.iter().filter(|it| it.before > best.after).collect();
        if doubted.is_empty() && (all.len() > 1 || best.is_marked || !self.is_misdated(best, time))
        {
            return Ok(best.timeline);
        }
        doubted.insert(0, best);
        let doubted: Vec<_> = doubted.iter().map(|it| it.timeline).collect();
        Err(self.choice(
            "a clock was wrong, so that time is uncertain; --at=revision:N is exact",
            &doubted,
        ))
    }

    /// Whether a timeline that had a successor by `time` reaches that time only by a long step. Its
    /// clock was ahead for that step, however shortly before `time` it was still right.
    fn has_jumped_past(&self, timeline: &Timeline, time: Timestamp) -> bool {
        let times = timeline.moments().map(|moment| moment.time);
        let next = times.filter(|next| *next > time).min();
        let is_long_step = next.is_some_and(|next| clock::between(time, next) > SILENCE_MAX);

        let history = self.history(&timeline.about.lineage).into_iter();
        let later = history.skip_while(|other| other.name() != timeline.name());
        is_long_step && later.skip(1).any(|next| next.name().time <= time)
    }

    /// Whether an earlier timeline of the same history ends after `time`, or a later one begins
    /// before it. So is a time whose next name is dated after a later timeline's higher revision.
    fn is_misdated(&self, around: &Around<'_>, time: Timestamp) -> bool {
        let history = self.history(&around.timeline.about.lineage);
        let mut sides = history.split(|it| it.name() == around.timeline.name());
        let (earlier, later) = (sides.next().unwrap_or(&[]), sides.next().unwrap_or(&[]));
        let is_before = |it: &&Timeline| {
            let mut moments = it.moments();
            moments.any(|it| it.time > time && it.position.revision <= around.before)
        };
        let next = around.timeline.moments().map(|it| it.time);
        let next = next.filter(|it| *it > time).min().unwrap_or(time);
        let is_after = |it: &&Timeline| {
            let mut moments = it.moments();
            it.name().time <= time
                || moments.any(|it| it.time < next && it.position.revision > around.after)
        };
        earlier.iter().any(is_before) || later.iter().any(is_after)
    }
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
