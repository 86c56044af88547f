//! `ballast history`: prints the versions of keys, or their state at a point, as JSON lines.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use anyhow::{Result, bail};
use ballast_api::mvccpb::Event;
use ballast_archive::bucket::Location;
use ballast_archive::clock;
use ballast_archive::layout::{Name, Writer};
use ballast_archive::point::Point;
use ballast_text::{duration, escape_controls};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use jiff::Timestamp;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use serde::Serialize;

use super::args::ReadArgs;
use crate::cli::args::{BadArgs, JsonLinesArgs};
use crate::cli::connect::ClientArgs;
use crate::cli::output::print_error;
use crate::client;
use crate::tools::archive::history::{Archived, Origin, Output, Question, Reader, Selection};

/// A time may come from another machine's clock, as that of `kubectl ballast` does.
const CLOCK_SKEW: Duration = Duration::from_mins(1);
const CERTIFICATE_BYTES_MAX: u64 = 1 << 20;

/// Prints the versions of keys as JSON lines, from a running store and from its archive
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The keys.
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    /// Take each KEY as a prefix.
    #[arg(long)]
    prefix: bool,
    /// Keep only the keys that contain this text, or that of another --contains.
    #[arg(long, value_name = "TEXT")]
    contains: Vec<String>,
    /// Begin with the versions that were current at an age such as 1h, a time, or revision:N.
    /// Defaults to all that is kept.
    #[arg(long, value_name = "POINT", value_parser = since, allow_hyphen_values = true)]
    since: Option<Point>,
    /// Print only the state at latest, an age such as 10m-ago, a time, or revision:N, by key.
    #[arg(
        long,
        value_name = "POINT",
        conflicts_with = "since",
        allow_hyphen_values = true
    )]
    at: Option<Point>,
    /// Begin at the latest base snapshot that is followed by this many changes of the keys.
    #[arg(long, value_name = "N", conflicts_with_all = ["since", "at"])]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    last: Option<u64>,
    /// Leave out the values.
    #[arg(long)]
    keys_only: bool,
    /// Read this archive. The store is then read only if endpoints are given, for what is newer.
    #[arg(long, value_name = "URL")]
    archive: Option<Location>,
    /// Read only this timeline of the archive.
    #[arg(long, requires = "archive")]
    timeline: Option<Name>,
    /// The archiver whose segments are followed, if a timeline forks.
    #[arg(long, requires = "archive")]
    writer: Option<Writer>,
    /// Read the client certificate and its key (PEM) from stdin, in place of --cert and --key.
    #[arg(long)]
    cert_from_stdin: bool,
    #[command(flatten)]
    _format: JsonLinesArgs,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    client: ClientArgs,
}

fn since(text: &str) -> Result<Point, String> {
    if let Ok(age) = duration::lenient(text) {
        return Ok(Point::Time(clock::minus(clock::now(), age)));
    }
    match text.parse()? {
        Point::Latest => Err("nothing is since latest; --at=latest prints the present".to_owned()),
        point => Ok(point),
    }
}

/// A file that is on no disk and ends with this process. Unlike a pipe, it can be read twice.
fn copy_of_stdin() -> Result<File> {
    // Other processes of this user could otherwise open the file through /proc.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;

    let mut file = File::from(memfd_create("certificate", MemfdFlags::CLOEXEC)?);
    let mut bounded = io::Read::take(io::stdin(), CERTIFICATE_BYTES_MAX + 1);
    let copied = io::copy(&mut bounded, &mut file)?;
    if !(1..=CERTIFICATE_BYTES_MAX).contains(&copied) {
        let why = "--cert-from-stdin needs a certificate and its key on stdin, of at most 1 MiB";
        bail!(BadArgs(why.to_owned()));
    }
    Ok(file)
}

pub(in crate::cli) fn run(args: &Args) -> Result<String> {
    if !args.prefix && args.keys.iter().any(String::is_empty) {
        let why = "KEY is empty; with --prefix that means all keys";
        bail!(BadArgs(why.to_owned()));
    }
    // A local time that is typed with a `Z` would otherwise give the present state in silence.
    if let Some(Point::Time(time)) = args.at.or(args.since)
        && clock::minus(time, CLOCK_SKEW) > clock::now()
    {
        let why = format!("{time} is in the future: check its time zone, or give --at=latest");
        bail!(BadArgs(why));
    }

    let selection = Selection::new(args.keys.clone(), args.prefix, args.contains.clone());
    let question = args.at.map_or(Question::Since(args.since), Question::At);
    let mut lines = Lines {
        out: BufWriter::new(io::stdout()),
        has_values: !args.keys_only,
    };

    let certificate = args.cert_from_stdin.then(copy_of_stdin).transpose()?;
    let mut client = args.client.clone();
    if let Some(file) = &certificate {
        client = client.with_certificate(format!("/proc/self/fd/{}", file.as_raw_fd()).into());
    }

    let read = client::runtime()?.block_on(async {
        let uses_store = args.archive.is_none() || client.names_a_store();
        if uses_store {
            client.check().await?;
        }
        let archived = match &args.archive {
            Some(location) => Some(Archived {
                archive: args.read.open(location).await?,
                timeline: args.timeline,
                writer: args.writer,
            }),
            None => None,
        };

        let reader = Reader {
            selection: &selection,
            archived,
            connect: uses_store.then_some(async || client.connect().await),
            scratch: &args.read.scratch_or_temp(),
        };
        match args.last {
            Some(wanted) => Box::pin(reader.read_last(wanted, &mut lines)).await?,
            None => Box::pin(reader.read(question, &mut lines)).await?,
        }
        anyhow::Ok(lines.out.flush()?)
    });

    match read {
        // A program that closes the pipe, as `head` does, has seen enough. That is no failure.
        Err(error)
            if error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe) =>
        {
            Ok(String::new())
        }
        read => read.map(|()| String::new()),
    }
}

/// Programs read these fields, so none is ever removed or changed.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Line<'a> {
    revision: i64,
    time: Option<Timestamp>,
    r#type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    create_revision: i64,
    version: i64,
    lease: i64,
    size: usize,
    /// The same as `value_base64`, for people. Absent unless it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    restored: bool,
}

/// Binary data, such as a Kubernetes object, can happen to be valid UTF-8.
fn as_text(value: &[u8]) -> Option<&str> {
    let is_binary = |letter: char| letter.is_control() && !letter.is_ascii_whitespace();
    str::from_utf8(value)
        .ok()
        .filter(|text| !text.contains(is_binary))
}

struct Lines {
    out: BufWriter<io::Stdout>,
    has_values: bool,
}

impl Output for Lines {
    fn version(&mut self, event: Event, time: Option<Timestamp>, origin: Origin) -> io::Result<()> {
        let r#type = event.r#type().as_str_name();
        let kv = event.kv.unwrap_or_default();
        let key = str::from_utf8(&kv.key).ok();
        let line = serde_json::to_string(&Line {
            revision: kv.mod_revision,
            time,
            r#type,
            key,
            key_base64: key.is_none().then(|| BASE64_STANDARD.encode(&kv.key)),
            create_revision: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
            size: kv.value.len(),
            value: self.has_values.then(|| as_text(&kv.value)).flatten(),
            value_base64: self.has_values.then(|| BASE64_STANDARD.encode(&kv.value)),
            restored: origin == Origin::Restore,
        })?;
        writeln!(self.out, "{}", escape_controls(line))
    }

    fn note(&mut self, text: &str) {
        print_error(&escape_controls(format!("warning: {text}")));
    }
}
