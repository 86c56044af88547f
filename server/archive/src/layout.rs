//! Names the objects of an archive. The names say enough to plan a restore from a listing.
//!
//!     archive.json
//!     records/<number>-<writer>.json
//!     <timeline>/timeline.json
//!     <timeline>/base/<time>-<writer>.db.zst[.age]   and .json, which is written last
//!     <timeline>/log/<hour>/<time>-<from>-<to>-<writer>.seg
//!     <timeline>/proof/<time>-<writer>.json
//!
//! A timeline is named `<time>-<writer>` too. Names sort by time, so a listing can start late.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub const ARCHIVE_DOCUMENT: &str = "archive.json";
pub const RECORDS_FOLDER: &str = "records";
/// The characters of a time in a name that make its hour.
const HOUR_CHARS: usize = "20270105T14".len();

/// How far a store has come. Keys are at `revision`; leases and users at the log's `index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Position {
    pub revision: i64,
    pub index: u64,
}

impl Position {
    /// Whether this includes all that `other` does.
    pub fn reaches(self, other: Self) -> bool {
        self.revision >= other.revision && self.index >= other.index
    }

    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self {
            revision: self.revision.max(other.revision),
            index: self.index.max(other.index),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (revision, index) = text.split_once('.')?;
        Some(Self {
            revision: revision.parse().ok()?,
            index: index.parse().ok()?,
        })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.revision, self.index)
    }
}

/// One spell of work by one archiver. A writer that began earlier has a lower ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Writer(pub u64);

impl Writer {
    pub fn new(now: Timestamp) -> Self {
        Self((now.as_second().cast_unsigned() << 24) | (rand::random::<u64>() >> 40))
    }
}

impl fmt::Display for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:014x}", self.0)
    }
}

impl FromStr for Writer {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let id = u64::from_str_radix(text.trim(), 16);
        id.map(Self).map_err(|_| "must be a hexadecimal writer ID")
    }
}

/// The name of a timeline, a base or a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Name {
    pub time: Timestamp,
    pub writer: Writer,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", compact(self.time), self.writer)
    }
}

impl FromStr for Name {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once('-').and_then(|(time, writer)| {
            let (time, writer) = (time.parse().ok()?, writer.parse().ok()?);
            Some(Self { time, writer })
        });
        let exact = parsed.filter(|name| name.to_string() == text);
        exact.ok_or("must be a whole name as `ballast archive list` prints it")
    }
}

impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.to_string()
    }
}

impl TryFrom<String> for Name {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// What a segment's name says: it leads from `from` to `to`, and its last mark is at `time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentName {
    pub time: Timestamp,
    pub from: Position,
    pub to: Position,
    pub writer: Writer,
}

impl SegmentName {
    pub fn key(&self, timeline: Name) -> String {
        let Self {
            time,
            from,
            to,
            writer,
        } = self;
        format!("{}-{from}-{to}-{writer}.seg", log_key_at(timeline, *time))
    }

    /// The order in which one writer's segments follow each other.
    pub fn order(&self) -> impl Ord + use<> {
        let Self { from, to, .. } = self;
        let positions = (to.revision, to.index, from.revision, from.index);
        (self.time, positions, self.writer)
    }

    fn parse(file: &str) -> Option<Self> {
        let mut parts = file.strip_suffix(".seg")?.split('-');
        Some(Self {
            time: parts.next()?.parse().ok()?,
            from: Position::parse(parts.next()?)?,
            to: Position::parse(parts.next()?)?,
            writer: parts.next()?.parse().ok()?,
        })
    }
}

/// An object of a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Object {
    Timeline,
    Base(Name),
    BaseData { name: Name, encrypted: bool },
    Segment(SegmentName),
    Proof(Name),
}

impl Object {
    pub fn key(&self, timeline: Name) -> String {
        match self {
            Self::Timeline => format!("{timeline}/timeline.json"),
            Self::Base(name) => format!("{timeline}/base/{name}.json"),
            Self::BaseData { name, encrypted } => {
                let age = if *encrypted { ".age" } else { "" };
                format!("{timeline}/base/{name}.db.zst{age}")
            }
            Self::Segment(segment) => segment.key(timeline),
            Self::Proof(name) => format!("{timeline}/proof/{name}.json"),
        }
    }

    /// None unless `key` is exactly what an archiver would have named an object of `timeline`.
    pub fn parse(timeline: Name, key: &str) -> Option<Self> {
        let file = key.rsplit('/').next()?;
        let name = |suffix| file.strip_suffix(suffix)?.parse().ok();
        let data = |suffix, encrypted| name(suffix).map(|name| Self::BaseData { name, encrypted });
        let object = match key.split('/').nth(1)? {
            "log" => Self::Segment(SegmentName::parse(file)?),
            "base" if file.contains(".db.") => {
                data(".db.zst", false).or_else(|| data(".db.zst.age", true))?
            }
            "base" => Self::Base(name(".json")?),
            "proof" => Self::Proof(name(".json")?),
            _ => Self::Timeline,
        };
        (object.key(timeline) == key).then_some(object)
    }
}

/// The start of the key of a segment that ends at `time`.
pub fn log_key_at(timeline: Name, time: Timestamp) -> String {
    format!("{}/{}", log_folder_at(timeline, time), compact(time))
}

pub fn log_folder_at(timeline: Name, time: Timestamp) -> String {
    format!("{timeline}/log/{}", &compact(time)[..HOUR_CHARS])
}

/// ISO 8601 without separators, which some file systems and shells dislike.
fn compact(time: Timestamp) -> String {
    let seconds = time.strftime("%Y%m%dT%H%M%S");
    format!("{seconds}.{:03}Z", time.subsec_millisecond())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_object_is_known_by_its_exact_key_only() {
        let name: Name = "20270105T140200.050Z-6b3ce678000001".parse().unwrap();
        assert_eq!(name.time.to_string(), "2027-01-05T14:02:00.05Z");
        let position = |revision, index| Position { revision, index };
        let segment = Object::Segment(SegmentName {
            time: name.time,
            from: position(7, 9),
            to: position(12, 15),
            writer: name.writer,
        });
        assert_eq!(
            segment.key(name),
            format!("{name}/log/20270105T14/20270105T140200.050Z-7.9-12.15-6b3ce678000001.seg")
        );
        let data = |encrypted| Object::BaseData { name, encrypted };
        let (base, proof) = (Object::Base(name), Object::Proof(name));
        for object in [
            Object::Timeline,
            base,
            data(true),
            data(false),
            segment,
            proof,
        ] {
            let key = object.key(name);
            assert_eq!(Object::parse(name, &key), Some(object));
            for other in [format!("{key}.bak"), key.replacen('/', "/old/", 1)] {
                assert_eq!(Object::parse(name, &other), None, "{other}");
            }
        }
    }
}
