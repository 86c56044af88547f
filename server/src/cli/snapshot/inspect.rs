//! `ballast snapshot status` and `verify`: report on a snapshot file without changing it.

use std::path::PathBuf;

use anyhow::{Result, anyhow, bail};
use ballast_storage::StorageError;
use ballast_storage::bolt::{self, SnapshotStatus};
use ballast_storage::check::Problems;
use ballast_text::counted;
use clap::ValueEnum;

use crate::cli::output::human_bytes;
use crate::runtime::progress::Progress;
use crate::tools::offline::snapshot_file::{FileError, length_of, refuse_packed, trailer};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct StatusArgs {
    /// The snapshot.
    file: PathBuf,
    /// The format of the result.
    #[arg(short, long, value_enum, default_value_t)]
    #[arg(visible_short_alias = 'o', visible_alias = "output")]
    write_out: Format,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each problem is printed with its location. Exit code: 0 no problems, 1 otherwise."
)]
pub(in crate::cli) struct Verify {
    /// The snapshot.
    file: PathBuf,
    /// Accept a file without a hash, such as a copy of etcd's member/snap/db.
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "false")]
    skip_hash_check: bool,
}

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Format {
    #[default]
    #[value(alias = "text")]
    Simple,
    Fields,
    Json,
    Table,
}

pub(super) fn run_status(args: &StatusArgs) -> Result<String> {
    refuse_packed(&args.file)?;
    let status = bolt::status(&args.file).map_err(|error| match error {
        StorageError::Io { .. } => error.into(),
        _ => anyhow!("snapshot file integrity check failed. 1 errors found.\n{error}"),
    })?;
    Ok(match args.write_out {
        Format::Simple => format!("{}\n", cells(&status).join(", ")),
        Format::Fields => format!(
            "\"Hash\" : {}\n\"Revision\" : {}\n\"Keys\" : {}\n\"Size\" : {}\n\"Version\" : {}\n",
            status.hash, status.revision, status.total_keys, status.total_size, status.version
        ),
        Format::Json => format!(
            "{{\"hash\":{},\"revision\":{},\"totalKey\":{},\"totalSize\":{},\"version\":{}}}\n",
            status.hash,
            status.revision,
            status.total_keys,
            status.total_size,
            serde_json::Value::from(status.version)
        ),
        Format::Table => table(&cells(&status)),
    })
}

fn cells(status: &SnapshotStatus) -> [String; 5] {
    [
        format!("{:x}", status.hash),
        status.revision.to_string(),
        status.total_keys.to_string(),
        human_bytes(status.total_size),
        status.version.clone(),
    ]
}

const HEADERS: [&str; 5] = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];

/// Draws a one-row table as etcdutl does: headers centred, cells right-aligned.
fn table(cells: &[String; 5]) -> String {
    let widths: Vec<usize> = HEADERS
        .iter()
        .zip(cells)
        .map(|(header, cell)| header.len().max(cell.len()) + 2)
        .collect();
    let line = |left, middle, right| {
        let bars: Vec<String> = widths
            .iter()
            .map(|width| "\u{2500}".repeat(*width))
            .collect();
        format!("{left}{}{right}\n", bars.join(middle))
    };
    let row = |texts: Vec<String>| format!("\u{2502}{}\u{2502}\n", texts.join("\u{2502}"));
    let headers = HEADERS
        .iter()
        .zip(&widths)
        .map(|(header, width)| format!("{header:^width$}"));
    let values = cells
        .iter()
        .zip(&widths)
        .map(|(cell, width)| format!("{cell:>0$} ", width - 1));
    [
        line("\u{250c}", "\u{252c}", "\u{2510}"),
        row(headers.collect()),
        line("\u{251c}", "\u{253c}", "\u{2524}"),
        row(values.collect()),
        line("\u{2514}", "\u{2534}", "\u{2518}"),
    ]
    .concat()
}

pub(super) fn run_verify(args: &Verify) -> Result<String> {
    refuse_packed(&args.file)?;
    let mut problems = Problems::default();
    let verified = trailer(&args.file).and_then(|trailer| {
        let progress = Progress::bytes("verifying", length_of(&args.file));
        let advance = &mut |bytes| progress.advance(bytes);
        bolt::verify_with_progress(&args.file, &trailer, &mut problems, advance)
    });
    let verified = match verified {
        Ok(verified) => Some(verified),
        Err(error @ StorageError::Io { .. }) if problems.is_empty() => bail!(error),
        Err(error) => {
            problems.add(error.to_string());
            None
        }
    };
    let file = args.file.display();
    if verified.as_ref().is_some_and(|v| !v.hashed) && !args.skip_hash_check {
        problems.add(format!("{file}: {}", FileError::MissingHash));
    }
    if problems.is_empty()
        && let Some(v) = verified
    {
        return Ok(format!(
            "{file} is sound: revision {}, {}, {}, {}{}\n",
            v.revision,
            counted(v.records, "record"),
            counted(v.keys, "key"),
            counted(v.leases, "lease"),
            if v.hashed { "" } else { "; it has no hash" }
        ));
    }
    bail!(
        "{} found:\n{}",
        counted(problems.len(), "problem"),
        problems.messages.join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_etcdutls() {
        let status = SnapshotStatus {
            hash: 0xfbc2_1f19,
            revision: 62,
            total_keys: 19,
            total_size: 24_576,
            version: "3.7.0".to_owned(),
        };
        let expected = [
            "\u{250c}----------\u{252c}----------\u{252c}------------\u{252c}------------\u{252c}---------\u{2510}",
            "|   HASH   | REVISION | TOTAL KEYS | TOTAL SIZE | VERSION |",
            "\u{251c}----------\u{253c}----------\u{253c}------------\u{253c}------------\u{253c}---------\u{2524}",
            "| fbc21f19 |       62 |         19 |      25 kB |   3.7.0 |",
            "\u{2514}----------\u{2534}----------\u{2534}------------\u{2534}------------\u{2534}---------\u{2518}",
            "",
        ];
        let expected = expected
            .join("\n")
            .replace('-', "\u{2500}")
            .replace('|', "\u{2502}");
        assert_eq!(table(&cells(&status)), expected);
    }
}
