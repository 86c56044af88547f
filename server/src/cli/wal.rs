//! `ballast wal dump DIR`: prints the WAL as JSON lines, for tools that check histories.
//!
//! [`USAGE`] describes the format.
//!
//! etcd: tools/etcd-dump-logs.

use std::io::{BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};

use ballast_storage::StorageError;
use ballast_storage::wal::{Wal, WalEntry, dump};
use ballast_text::{command_line, path};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::output::{EXIT_FAILURE, EXIT_USAGE, Reported, print_error};
use crate::config::data_dir::DataDirError;
use crate::config::nesting;
use crate::consensus::raft::entry::{KIND_AUTH, KIND_BLANK, KIND_MEMBERSHIP, KIND_REQUEST};

const USAGE: &str = "Usage: ballast wal dump DIR [-o json]

  Prints the log in DIR (a data directory, its member/wal, a --wal-dir, or a
  copy of one) as one JSON line per entry, in log order:

    {\"index\":7,\"term\":2,\"type\":\"request\",\"request\":\"...\"}

  type     request, blank (a new leader's first entry) or membership
  request  etcd's InternalRaftRequest in base64; empty for the other types

  Entries that a later leader overwrote are omitted. Purged entries appear while
  their segment exists (--max-wals=0 keeps all). The directory may be a live
  copy, with its files copied in any order: the output ends at the first
  incomplete record. Nothing is locked or written.

  Exit code: 0 success, 1 the log cannot be read, 2 wrong usage.

Examples:
  ballast wal dump /var/lib/ballast/default
";

pub(super) fn run(words: &[String]) -> anyhow::Result<String> {
    if words.iter().any(|word| word == "-h" || word == "--help") {
        return Ok(command_line::fit(USAGE));
    }

    let (text, status) = match folder_to_dump(words) {
        Some(dir) => match dump_to(&dir, std::io::stdout()) {
            Ok(()) => return Ok(String::new()),
            Err(DumpError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => {
                return Ok(String::new());
            }
            Err(error) => (error.to_string(), EXIT_FAILURE),
        },
        None => (USAGE.to_owned(), EXIT_USAGE),
    };
    print_error(&text);
    Err(Reported(status).into())
}

/// None if the words are not the tool's one command.
pub(super) fn folder_to_dump(words: &[String]) -> Option<PathBuf> {
    let mut words: Vec<&str> = words.iter().map(String::as_str).collect();
    words.retain(|word| !matches!(*word, "-ojson" | "-o=json" | "--output=json"));
    match words[..] {
        ["dump", dir]
        | ["dump", dir, "-o" | "--output", "json"]
        | ["dump", "-o" | "--output", "json", dir] => Some(path::expand(dir)),
        _ => None,
    }
}

#[derive(Debug, thiserror::Error)]
enum DumpError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("there is no log in {}: give a member's data directory or its --wal-dir", .0.display())]
    NoLog(PathBuf),
    #[error("write the dump: {0}")]
    Output(#[from] std::io::Error),
}

fn dump_to(dir: &Path, out: impl Write) -> Result<(), DumpError> {
    let inner: PathBuf = dir.join("member").join("wal");
    let dir = if inner.is_dir() { &inner } else { dir };
    if !Wal::exists(dir)? {
        nesting::check_before_reading(dir)?;
        return Err(DumpError::NoLog(dir.to_owned()));
    }

    let mut out = BufWriter::new(out);
    dump::entries::<DumpError>(dir, &mut |entry| Ok(writeln!(out, "{}", line(&entry))?))?;
    Ok(out.flush()?)
}

fn line(entry: &WalEntry) -> String {
    let kind = match entry.kind {
        KIND_BLANK => "blank",
        KIND_REQUEST | KIND_AUTH => "request",
        KIND_MEMBERSHIP => "membership",
        _ => "unknown",
    };
    let request = if kind == "request" {
        STANDARD.encode(&entry.payload)
    } else {
        String::new()
    };
    format!(
        r#"{{"index":{},"term":{},"type":"{kind}","request":"{request}"}}"#,
        entry.position.index, entry.position.term
    )
}
