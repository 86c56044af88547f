//! Parses the point that a restore goes to, as people type it.

use std::fmt;
use std::str::FromStr;

use ballast_text::{duration, unquoted};
use jiff::Timestamp;
use jiff::fmt::strtime;

use crate::clock;

/// What Go, `date -R` and HTTP write, and what `date` writes in the C and the English locales.
/// jiff's parser of RFC 2822 is of no use here: it takes a zone that it does not know for UTC.
const DATE_FORMATS: [&str; 7] = [
    "%F %T%.f +0000 %z",
    "%a, %d %b %Y %H:%M:%S %z",
    "%a %b %d %H:%M:%S %z %Y",
    "%a %b %d %I:%M:%S %p %z %Y",
    "%a %d %b %H:%M:%S %z %Y",
    "%a %d %b %Y %H:%M:%S %z",
    "%a %d %b %Y %I:%M:%S %p %z",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    Latest,
    /// Selects the last mark at or before this time.
    Time(Timestamp),
    Revision(i64),
}

impl Point {
    /// An age counts back from `now`.
    pub fn parse(typed: &str, now: Timestamp) -> Result<Self, String> {
        let text = unquoted(typed).to_lowercase();
        if text == "latest" {
            return Ok(Self::Latest);
        }
        if let Some(number) = ["revision", "rev"]
            .iter()
            .find_map(|prefix| text.strip_prefix(prefix))
        {
            let number = number.trim_start_matches([':', '=', ' ']).parse().ok();
            let revision = number.filter(|revision| *revision > 0).map(Self::Revision);
            return revision.ok_or_else(|| "write a revision as revision:1234".to_owned());
        }
        if let Some(age) = text.strip_suffix("ago") {
            let age = duration::lenient(age.trim_end_matches(['-', '_', ' ']))?;
            return Ok(Self::Time(clock::minus(now, age)));
        }
        let after_now = text.strip_prefix("now").map(str::trim_start);
        if let Some(age) = after_now.and_then(|rest| rest.strip_prefix('-')) {
            // This form is Grafana's, where a capital M stands for months.
            let age = duration::doubt(typed).map_or_else(|| duration::lenient(age), Err)?;
            return Ok(Self::Time(clock::minus(now, age)));
        }

        if let Some(seconds) = text.strip_prefix('@') {
            let time = since_epoch(seconds).map(Self::Time);
            return time
                .ok_or_else(|| "write the seconds since 1970, as in @1799157720".to_owned());
        }
        if let Some(time) = with_zone(&text) {
            return Ok(Self::Time(clock::at(time.as_millisecond())));
        }

        Err(if let Ok(time) = format!("{text}z").parse::<Timestamp>() {
            format!("the time has no zone: write {time} for UTC, or add an offset such as +01:00")
        } else if text.parse::<u64>().is_ok() {
            format!("write a revision as revision:{text}, and a time as 2027-01-05T14:02:00Z")
        } else if duration::lenient(text.trim_start_matches('-')).is_ok() {
            format!("write an age as {}-ago", text.trim_start_matches('-'))
        } else {
            "write latest, an age such as 10m-ago, a time such as 2027-01-05T14:02:00Z, or \
             revision:1234"
                .to_owned()
        })
    }
}

/// Reads what `date +%s` or `date +%s.%N` prints.
fn since_epoch(seconds: &str) -> Option<Timestamp> {
    let time = strtime::parse("%s%.f", seconds).ok()?;
    let millis = time.to_timestamp().ok()?.as_second() * 1000
        + i64::from(time.subsec_nanosecond().unwrap_or(0) / 1_000_000);
    (millis >= 0).then(|| clock::at(millis))
}

/// Of the names of zones, only UTC and GMT are taken. Others, such as CST, have several meanings.
fn with_zone(lowercase: &str) -> Option<Timestamp> {
    let words = lowercase.split_whitespace().map(|word| {
        let before_zone = word.strip_suffix("utc").or(word.strip_suffix("gmt"));
        before_zone.map_or(word.to_owned(), |before| format!("{before}+0000"))
    });
    let text = words.collect::<Vec<_>>().join(" ");

    // `date` and Git put a blank before the offset, and RFC 3339 does not.
    let as_rfc_3339 = text.replace(" +", "+").replace(" -", "-").parse().ok();
    let as_format = |format| Timestamp::strptime(format, &text).ok();
    as_rfc_3339.or_else(|| DATE_FORMATS.into_iter().find_map(as_format))
}

impl FromStr for Point {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text, clock::now())
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latest => f.write_str("latest"),
            Self::Time(time) => write!(f, "{time}"),
            Self::Revision(revision) => write!(f, "revision:{revision}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<String, String> {
        let now = "2027-01-05T14:12:00Z".parse().unwrap();
        Point::parse(text, now).map(|point| point.to_string())
    }

    #[test]
    fn times_and_ages_as_people_type_them_name_the_same_second() {
        for text in [
            "2027-01-05T14:02:00Z",
            " '2027-01-05t14:02:00z'\r",
            "2027-01-05 14:02Z",
            "2027-01-05 14:02:00 UTC",
            "2027-01-05 14:02:00 +0000 UTC",
            "2027-01-05 14:02:00.000000001 +0000 UTC",
            "2027-01-05T14:02:00GMT",
            "2027-01-05T14:02:00Z[UTC]",
            "2027-01-05T15:02:00+01:00",
            "2027-01-05 09:02:00 -0500",
            "10m-ago",
            "10 Minutes ago",
            "10-minutes-ago",
            "9m60s ago",
            "now-10m",
            "NOW - 10 min",
            "@1799157720",
            "@1799157720.000000001",
            "2027-01-05 14:02:00 GMT",
            "Tue Jan  5 14:02:00 UTC 2027",
            "Tue Jan  5 02:02:00 PM UTC 2027",
            "Tue  5 Jan 14:02:00 GMT 2027",
            "Tue 05 Jan 2027 14:02:00 UTC",
            "Tue 05 Jan 2027 02:02:00 PM UTC",
            "Tue, 05 Jan 2027 15:02:00 +0100",
            "Tue, 05 Jan 2027 14:02:00 GMT",
        ] {
            assert_eq!(parse(text).unwrap(), "2027-01-05T14:02:00Z", "{text}");
        }
        assert_eq!(parse("Latest").unwrap(), "latest");
        assert_eq!(parse("rev=12").unwrap(), "revision:12");
    }

    #[test]
    fn what_could_mean_two_things_is_refused_with_the_right_form() {
        for (text, advice) in [
            ("2027-01-05T14:02:00", "write 2027-01-05T14:02:00Z for UTC"),
            ("1234", "revision:1234"),
            ("-10m", "10m-ago"),
            ("revision:0", "revision:1234"),
            ("10-ago", "not a duration"),
            ("1 month ago", "not a duration"),
            ("yesterday", "write latest"),
            ("now-1M", "months or minutes"),
            ("now+1h", "write latest"),
            ("@1799157720000", "seconds since 1970"),
            ("Tue Jan  5 14:02:00 CST 2027", "write latest"),
            ("Tue, 05 Jan 2027 15:02:00 CET", "write latest"),
            ("2027-01-05 15:02:00 +0100 UTC", "write latest"),
            ("Wed Jan  5 14:02:00 UTC 2027", "write latest"),
            ("2027-01-05 14:02:00 GMT+1", "write latest"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(advice), "{text}: {error}");
        }
    }
}
