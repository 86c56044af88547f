//! Writes profiles in the format of `go tool pprof`, with symbols, so that no binary is needed.
//!
//! The messages are the subset of pprof's profile.proto that is written. The pprof crate's encoder
//! would add a second version of prost to the build.

use std::collections::HashMap;
use std::io::{self, Read as _};
use std::time::Duration;

use flate2::Compression;
use flate2::bufread::GzEncoder;
use prost::Message;

/// Every location belongs to one mapping, the server's binary.
const MAPPING_ID: u64 = 1;

/// One frame of a stack.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Frame {
    pub(super) function: String,
    pub(super) file: String,
    pub(super) line: u32,
}

/// Collects the samples of one profile.
#[derive(Debug, Default)]
pub(super) struct Builder {
    profile: Profile,
    strings: HashMap<String, u64>,
    locations: HashMap<Frame, u64>,
}

impl Builder {
    pub(super) fn new(kind: &str, unit: &str, duration: Duration) -> Self {
        let mut this = Self::default();
        // The format reserves index 0 for the empty string.
        this.intern("");
        this.profile.sample_type = Some(this.pair(kind, unit));
        this.profile.period_type = this.profile.sample_type;
        this.profile.mapping = Some(Mapping {
            id: MAPPING_ID,
            file: this.intern("ballast"),
            has_functions: true,
        });
        this.profile.duration_nanos = duration.as_nanos() as u64;
        this
    }

    /// Adds a sample. `stack` starts with the innermost frame.
    pub(super) fn add(
        &mut self,
        stack: impl Iterator<Item = Frame>,
        value: u64,
        thread: Option<&str>,
    ) {
        let sample = Sample {
            locations: stack.map(|frame| self.locate(frame)).collect(),
            values: vec![value],
            label: thread.map(|name| self.pair("thread", name)),
        };
        self.profile.samples.push(sample);
    }

    pub(super) fn finish(self) -> io::Result<Vec<u8>> {
        let mut file = Vec::new();
        GzEncoder::new(&self.profile.encode_to_vec()[..], Compression::fast())
            .read_to_end(&mut file)?;
        Ok(file)
    }

    fn locate(&mut self, frame: Frame) -> u64 {
        if let Some(id) = self.locations.get(&frame) {
            return *id;
        }
        let id = self.locations.len() as u64 + 1;
        let function = Function {
            id,
            name: self.intern(&frame.function),
            file: self.intern(&frame.file),
        };
        self.profile.functions.push(function);
        let line = Some(Line {
            function: id,
            number: frame.line,
        });
        self.profile.locations.push(Location {
            id,
            mapping: MAPPING_ID,
            line,
        });
        self.locations.insert(frame, id);
        id
    }

    fn pair(&mut self, first: &str, second: &str) -> Pair {
        Pair {
            first: self.intern(first),
            second: self.intern(second),
        }
    }

    fn intern(&mut self, text: &str) -> u64 {
        *self.strings.entry(text.to_owned()).or_insert_with(|| {
            self.profile.strings.push(text.to_owned());
            self.profile.strings.len() as u64 - 1
        })
    }
}

#[derive(Message)]
struct Profile {
    #[prost(message, optional, tag = "1")]
    sample_type: Option<Pair>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, optional, tag = "3")]
    mapping: Option<Mapping>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
    #[prost(uint64, tag = "10")]
    duration_nanos: u64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<Pair>,
}

/// Two indexes into the strings: a type and its unit, or a label and its value.
#[derive(Clone, Copy, Message)]
struct Pair {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(uint64, tag = "2")]
    second: u64,
}

#[derive(Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    locations: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    values: Vec<u64>,
    #[prost(message, optional, tag = "3")]
    label: Option<Pair>,
}

#[derive(Message)]
struct Mapping {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "5")]
    file: u64,
    #[prost(bool, tag = "7")]
    has_functions: bool,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    mapping: u64,
    #[prost(message, optional, tag = "4")]
    line: Option<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function: u64,
    #[prost(uint32, tag = "2")]
    number: u32,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    name: u64,
    #[prost(uint64, tag = "4")]
    file: u64,
}
