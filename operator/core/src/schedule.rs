//! Parses backup schedules and computes when they are due.
//!
//! A schedule is five cron fields, a macro such as `@daily`, or `@every DURATION`. Fields follow
//! Kubernetes' CronJob: names are allowed, and if day of month and day of week are both restricted,
//! either may match. Sunday is 0 or 7.
//!
//! A local time that a clock change skips runs later by the length of the gap (02:30 becomes
//! 03:30). A local time that occurs twice runs once, unless the hour field has a `*`.
//!
//! `croner` searches the calendar. Field syntax and time zones stay here, because croner (5.1)
//! takes `*/1` as a restricted day field and weekday `1/2` to include Sunday, unlike CronJob, and
//! drops a skipped local time or moves it to the end of the gap.

use std::collections::BTreeSet;

use croner::parser::CronParser;
use jiff::tz::{Disambiguation, TimeZone};
use jiff::{SignedDuration, Timestamp};

use crate::quantity;

/// An upper bound on the size of a daylight saving time change.
const CLOCK_CHANGE_MAX: SignedDuration = SignedDuration::from_hours(3);

/// A little more than a day: most schedules are due at least once in that time.
const RECENT_SECS: i64 = 25 * 3600;

/// An invalid schedule or time zone.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ScheduleError {
    #[error("schedule {0:?} must have five fields: minute, hour, day of month, month, day of week")]
    Fields(String),
    #[error("schedule field {field:?} must be within {min}-{max}")]
    Field { field: String, min: u8, max: u8 },
    #[error(
        "schedule {0:?} must be one of @yearly @monthly @weekly @daily @hourly @every DURATION"
    )]
    Name(String),
    #[error("interval {0:?} must be a duration of at least 10s, such as 90s, 30m or 6h")]
    Interval(String),
    #[error("unknown time zone {0:?}: use an IANA name such as {similar}", similar = similar_zones(.0))]
    TimeZone(String),
    #[error("schedule {0:?} matches no date")]
    Never(String),
}

/// A backup schedule. All times are seconds since the epoch.
#[derive(Clone, Debug, PartialEq)]
pub enum Schedule {
    /// A fixed interval in seconds, counted from an anchor time.
    Every(i64),
    /// A cron expression.
    Cron(Box<Cron>),
    /// Another schedule, this many seconds later.
    Delayed(Box<Schedule>, i64),
}

/// A cron expression and its time zone.
#[derive(Clone, Debug, PartialEq)]
pub struct Cron {
    calendar: croner::Cron,
    /// Whether the schedule also runs in the second occurrence of a repeated hour.
    in_repeated_hour: bool,
    zone: TimeZone,
}

impl Schedule {
    /// Parses a schedule in the named time zone, or in UTC.
    pub fn parse(text: &str, zone: Option<&str>) -> Result<Self, ScheduleError> {
        let zone = match zone {
            None => TimeZone::UTC,
            Some(name) => {
                TimeZone::get(name).map_err(|_| ScheduleError::TimeZone(name.to_owned()))?
            }
        };
        let text = text.trim();
        if let Some(interval) = text.strip_prefix("@every ") {
            return parse_interval(interval.trim()).map(Self::Every);
        }
        let fields = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            name if name.starts_with('@') => return Err(ScheduleError::Name(name.to_owned())),
            other => other,
        };
        let cron = Cron::parse(fields, zone)?;
        let schedule = Self::Cron(Box::new(cron));
        // Reject dates such as 30 February, or the schedule would silently never run.
        match schedule.next_after(0, 0) {
            Some(_) => Ok(schedule),
            None => Err(ScheduleError::Never(text.to_owned())),
        }
    }

    /// The same schedule, `secs` later.
    #[must_use]
    pub fn delayed(self, secs: i64) -> Self {
        match secs {
            0 => self,
            _ => Self::Delayed(Box::new(self), secs),
        }
    }

    /// The first scheduled time after `after`. Intervals are counted from `anchor`.
    pub fn next_after(&self, after: i64, anchor: i64) -> Option<i64> {
        match self {
            Self::Delayed(inner, secs) => Some(inner.next_after(after - secs, anchor)? + secs),
            Self::Every(step) => {
                let since = (after - anchor).max(0);
                Some(anchor + (since / step + 1) * step)
            }
            Self::Cron(cron) => {
                let after = Timestamp::from_second(after).ok()?;
                let first = cron.next_after(after, Disambiguation::Compatible)?;
                let repeated = cron
                    .in_repeated_hour
                    .then(|| cron.next_after(after, Disambiguation::Later))
                    .flatten();
                Some(repeated.map_or(first, |at| at.min(first)).as_second())
            }
        }
    }

    /// The last scheduled time in `(after, until]`, which is the one to run if several were missed.
    pub fn last_due(&self, after: i64, until: i64, anchor: i64) -> Option<i64> {
        if let Self::Delayed(inner, secs) = self {
            return Some(inner.last_due(after - secs, until - secs, anchor)? + secs);
        }
        if let Self::Every(step) = self {
            let steps = (until - anchor).div_euclid(*step);
            let moment = anchor + steps * step;
            return (steps > 0 && moment > after).then_some(moment);
        }
        // Search the last day first, so that a frequent schedule is never walked from `after`.
        let recent = (until - RECENT_SECS).max(after);
        let last_from = |from: i64| {
            let later = |at: &i64| self.next_after(*at, anchor).filter(|next| *next <= until);
            std::iter::successors(later(&from), later).last()
        };
        last_from(recent).or_else(|| {
            if recent > after {
                last_from(after)
            } else {
                None
            }
        })
    }
}

impl Cron {
    fn parse(text: &str, zone: TimeZone) -> Result<Self, ScheduleError> {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            return Err(ScheduleError::Fields(text.to_owned()));
        };
        let expanded = [
            expand_field(minutes, 0, 59, &[])?,
            expand_field(hours, 0, 23, &[])?,
            expand_field(days, 1, 31, &[])?,
            expand_field(months, 1, 12, &MONTHS)?,
            expand_field(weekdays, 0, 7, &WEEKDAYS)?,
        ];
        let either_day = is_restricted(days) && is_restricted(weekdays);
        let parser = CronParser::builder().dom_and_dow(!either_day).build();
        Ok(Self {
            calendar: parser
                .parse(&expanded.join(" "))
                .expect("five lists of numbers within range are a valid pattern"),
            in_repeated_hour: hours.contains(['*', '?']) || hours == "0-23",
            zone,
        })
    }

    /// `occurrence` chooses between the two instants of a local time that occurs twice.
    fn next_after(&self, after: Timestamp, occurrence: Disambiguation) -> Option<Timestamp> {
        // Around a clock change, an earlier local time can be a later instant, so the search
        // starts from the lower of the two UTC offsets.
        let offset_at = |shift| Some(self.zone.to_offset(after.checked_add(shift).ok()?));
        let offset = offset_at(-CLOCK_CHANGE_MAX)?.min(offset_at(CLOCK_CHANGE_MAX)?);
        self.calendar
            .iter_after(offset.to_datetime(after))
            .map(|local| self.zone.to_ambiguous_timestamp(local))
            .filter_map(|ambiguous| ambiguous.disambiguate(occurrence).ok())
            .find(|at| *at > after)
    }
}

/// As for a CronJob, `*/2` restricts a day field; `*`, `?` and `*/1` do not.
fn is_restricted(field: &str) -> bool {
    !field
        .split(',')
        .any(|part| matches!(part, "*" | "?" | "*/1" | "?/1"))
}

/// Suggests time zones for a city (`Berlin`) or an abbreviation (`CEST`).
fn similar_zones(typed: &str) -> String {
    /// Mid-January and mid-July of 2026.
    const SEASONS: [i64; 2] = [1_768_435_200, 1_784_073_600];
    /// Suggested for an abbreviation, which dozens of zones share.
    const WELL_KNOWN: [&str; 11] = [
        "Europe/Berlin",
        "Europe/London",
        "Europe/Athens",
        "America/New_York",
        "America/Chicago",
        "America/Denver",
        "America/Los_Angeles",
        "Asia/Kolkata",
        "Asia/Shanghai",
        "Asia/Tokyo",
        "Australia/Sydney",
    ];
    let city = |name: &str| {
        name.rsplit('/')
            .next()
            .unwrap_or(name)
            .trim()
            .replace(' ', "_")
            .to_lowercase()
    };
    let abbreviated = |name: &&str| {
        TimeZone::get(name).is_ok_and(|zone| {
            let mut seasons = SEASONS.into_iter().flat_map(Timestamp::from_second);
            seasons.any(|at| {
                zone.to_offset_info(at)
                    .abbreviation()
                    .eq_ignore_ascii_case(typed)
            })
        })
    };
    let all = jiff::tz::db().available().map(|name| name.to_string());
    let similar: Vec<String> = all
        .filter(|name| city(name) == city(typed))
        .chain(
            WELL_KNOWN
                .into_iter()
                .filter(abbreviated)
                .map(str::to_owned),
        )
        .take(3)
        .collect();
    if similar.is_empty() {
        return "Europe/Berlin or UTC".to_owned();
    }
    similar.join(" or ")
}

const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];

/// Expands a list of `*`, `?`, `a` or `a-b`, each with an optional `/step`, into a comma-separated
/// list of numbers. `names` stand for the numbers from `min` on.
fn expand_field(field: &str, min: u8, max: u8, names: &[&str]) -> Result<String, ScheduleError> {
    let fail = || ScheduleError::Field {
        field: field.to_owned(),
        min,
        max,
    };
    let value = |text: &str| -> Result<u8, ScheduleError> {
        let lower = text.to_ascii_lowercase();
        if let Some(at) = names.iter().position(|name| *name == lower) {
            return Ok(min + u8::try_from(at).expect("names are few"));
        }
        text.parse()
            .ok()
            .filter(|n| (min..=max).contains(n))
            .ok_or_else(fail)
    };
    let mut values = BTreeSet::new();
    // An open range of weekdays ends on Saturday: 7 is only a second name for Sunday.
    let end = if names == WEEKDAYS { 6 } else { max };
    for part in field.split(',').filter(|part| !part.is_empty()) {
        let (range, step) = match part.split_once('/') {
            Some((range, step)) => (
                range,
                step.parse().ok().filter(|s| *s > 0).ok_or_else(fail)?,
            ),
            None => (part, 1_usize),
        };
        let (low, high) = match range.split_once('-') {
            _ if range == "*" || range == "?" => (min, end),
            Some((low, high)) => (value(low)?, value(high)?),
            None if part.contains('/') => (value(range)?, end.max(value(range)?)),
            None => (value(range)?, value(range)?),
        };
        if low > high {
            return Err(fail());
        }
        values.extend((low..=high).step_by(step));
    }
    if values.is_empty() {
        return Err(fail());
    }
    let numbers: Vec<String> = values.iter().map(u8::to_string).collect();
    Ok(numbers.join(","))
}

fn parse_interval(text: &str) -> Result<i64, ScheduleError> {
    // Below ten seconds, a backup would be due before the previous one could finish.
    quantity::seconds(text)
        .filter(|seconds| *seconds >= 10)
        .ok_or_else(|| ScheduleError::Interval(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ts(text: &str) -> i64 {
        text.parse::<Timestamp>().unwrap().as_second()
    }

    fn next(schedule: &str, zone: Option<&str>, after: &str) -> String {
        let schedule = Schedule::parse(schedule, zone).unwrap();
        let next = schedule.next_after(ts(after), 0).unwrap();
        Timestamp::from_second(next).unwrap().to_string()
    }

    #[test]
    fn cron_fields_mean_what_a_cronjob_means() {
        for (schedule, after, want) in [
            ("* * * * *", "2026-03-01T10:00:00Z", "2026-03-01T10:01:00Z"),
            (
                "*/15 * * * *",
                "2026-03-01T10:46:00Z",
                "2026-03-01T11:00:00Z",
            ),
            (
                "5/20 * * * *",
                "2026-03-01T10:26:00Z",
                "2026-03-01T10:45:00Z",
            ),
            ("0 3 * * 1", "2026-03-01T10:00:00Z", "2026-03-02T03:00:00Z"),
            ("0 3 * * 7", "2026-03-02T10:00:00Z", "2026-03-08T03:00:00Z"),
            (
                "0 3 * * sun",
                "2026-03-02T10:00:00Z",
                "2026-03-08T03:00:00Z",
            ),
            (
                "0 0 13 * fri",
                "2026-03-01T00:00:00Z",
                "2026-03-06T00:00:00Z",
            ),
            (
                "30 4 1,15 * *",
                "2026-03-02T00:00:00Z",
                "2026-03-15T04:30:00Z",
            ),
            ("0 0 29 2 *", "2026-03-01T00:00:00Z", "2028-02-29T00:00:00Z"),
            (
                "0 22 * jan-mar 1-5",
                "2026-03-31T22:00:00Z",
                "2027-01-01T22:00:00Z",
            ),
            ("@daily", "2026-12-31T00:00:00Z", "2027-01-01T00:00:00Z"),
            ("@weekly", "2026-03-02T00:00:00Z", "2026-03-08T00:00:00Z"),
        ] {
            assert_eq!(
                next(schedule, None, after),
                want,
                "{schedule} after {after}"
            );
        }
    }

    #[test]
    fn a_time_the_clock_skips_runs_once_after_the_jump_and_a_repeated_one_runs_once() {
        let zone = Some("Europe/Berlin");
        assert_eq!(
            next("30 2 * * *", zone, "2026-03-28T12:00:00Z"),
            "2026-03-29T01:30:00Z"
        );
        assert_eq!(
            next("30 2 * * *", zone, "2026-10-24T12:00:00Z"),
            "2026-10-25T00:30:00Z"
        );
        assert_eq!(
            next("30 2 * * *", zone, "2026-10-25T00:30:00Z"),
            "2026-10-26T01:30:00Z"
        );
    }

    #[test]
    fn a_time_skipped_just_before_midnight_runs_on_the_next_day() {
        // At 01:00 UTC, clocks in Nuuk jump from 23:00 to midnight.
        let got = next("30 23 * * *", Some("America/Nuuk"), "2026-03-29T01:10:00Z");
        assert_eq!(got, "2026-03-29T01:30:00Z");
    }

    #[test]
    fn a_wildcard_hour_also_runs_in_a_repeated_hour() {
        for (schedule, after, want) in [
            ("*/15 * * * *", "00:30", "00:45"),
            ("*/15 * * * *", "00:45", "01:00"),
            ("*/15 * * * *", "01:00", "01:15"),
            ("@hourly", "00:00", "01:00"),
            ("@hourly", "01:00", "02:00"),
        ] {
            let got = next(
                schedule,
                Some("Europe/Berlin"),
                &format!("2026-10-25T{after}:00Z"),
            );
            assert_eq!(got, format!("2026-10-25T{want}:00Z"), "{schedule}");
        }
    }

    #[test]
    fn steps_and_question_marks_in_day_fields_mean_what_a_cronjob_means() {
        // The 2nd of March 2026 is a Monday.
        for (schedule, after, want) in [
            ("0 3 */2 * 1", 1, 2),
            ("0 3 */2 * 1", 2, 3),
            ("0 3 */1 * 1", 2, 9),
            ("0 3 ? * 1", 2, 9),
            ("0 3 * * 1/2", 6, 9),
        ] {
            let got = next(schedule, None, &format!("2026-03-0{after}T12:00:00Z"));
            assert_eq!(got, format!("2026-03-0{want}T03:00:00Z"), "{schedule}");
        }
    }

    #[test]
    fn the_error_for_an_unknown_zone_suggests_a_similar_one() {
        for (typed, meant) in [
            ("Vienna", "Europe/Vienna"),
            ("new york", "America/New_York"),
            ("PDT", "America/Los_Angeles"),
        ] {
            let error = Schedule::parse("@daily", Some(typed))
                .unwrap_err()
                .to_string();
            assert!(error.contains(meant), "{error}");
        }
    }

    #[test]
    fn an_invalid_schedule_is_rejected_with_a_clear_error() {
        for (schedule, part) in [
            ("* * * *", "five fields"),
            ("60 * * * *", "0-59"),
            ("* * 0 * *", "1-31"),
            ("* * * * 8", "0-7"),
            ("5-1 * * * *", "0-59"),
            ("*/0 * * * *", "0-59"),
            ("0 0 30 2 *", "matches no date"),
            ("@sometimes", "@hourly"),
            ("@every 5s", "at least 10s"),
            ("@every soon", "at least 10s"),
            ("@every 10", "at least 10s"),
        ] {
            let error = Schedule::parse(schedule, None).unwrap_err().to_string();
            assert!(error.contains(part), "{schedule}: {error}");
        }
        let error = Schedule::parse("@daily", Some("Mars/Olympus")).unwrap_err();
        assert_eq!(error, ScheduleError::TimeZone("Mars/Olympus".into()));
    }

    #[test]
    fn only_the_latest_missed_time_is_due() {
        let daily = Schedule::parse("0 3 * * *", None).unwrap();
        let due = |s: &Schedule, after: &str, until: &str| s.last_due(ts(after), ts(until), 0);
        assert_eq!(
            due(&daily, "2026-03-01T03:00:00Z", "2026-03-05T04:00:00Z"),
            Some(ts("2026-03-05T03:00:00Z"))
        );
        assert_eq!(
            due(&daily, "2026-03-05T03:00:00Z", "2026-03-05T04:00:00Z"),
            None
        );
        let yearly = Schedule::parse("@yearly", None).unwrap();
        assert_eq!(
            due(&yearly, "2023-06-01T00:00:00Z", "2026-03-05T04:00:00Z"),
            Some(ts("2026-01-01T00:00:00Z"))
        );
    }

    #[test]
    fn an_interval_counts_from_its_anchor() {
        let every = Schedule::parse("@every 1m30s", None).unwrap();
        let anchor = ts("2026-03-01T00:00:10Z");
        assert_eq!(
            every.next_after(anchor, anchor),
            Some(ts("2026-03-01T00:01:40Z"))
        );
        assert_eq!(
            every.next_after(ts("2026-03-01T00:01:40Z"), anchor),
            Some(ts("2026-03-01T00:03:10Z"))
        );
        assert_eq!(
            every.last_due(anchor, ts("2026-03-01T00:01:39Z"), anchor),
            None
        );
        assert_eq!(
            every.last_due(anchor, ts("2026-03-01T00:09:00Z"), anchor),
            Some(ts("2026-03-01T00:07:40Z"))
        );
    }
}
