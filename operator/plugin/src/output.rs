//! Prints a command's result as text, JSON or YAML.

use std::io::{self, Write};

use anyhow::Result;
use ballast_operator_core::clock;
use ballast_text::{escape_lines, yaml};
use clap::ValueEnum;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Format {
    Json,
    Yaml,
}

/// The result of a command.
pub(super) struct Output {
    /// Without a text, the default format is YAML.
    pub text: Option<String>,
    pub data: Value,
}

impl Output {
    pub(super) fn new(text: String, data: Value) -> Self {
        Self {
            text: Some(text),
            data,
        }
    }

    pub(super) fn print(self, format: Option<Format>, out: &mut dyn Write) -> Result<()> {
        let text = match (format, self.text) {
            (None, Some(text)) => escape_lines(&text),
            (Some(Format::Json), _) => json(&self.data)?,
            (Some(Format::Yaml) | None, _) => yaml::write(&self.data)?,
        };
        match writeln!(out, "{}", text.trim_end()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => Ok(written?),
        }
    }
}

/// serde_json escapes only the control characters below the blank.
fn json(data: &Value) -> Result<String> {
    Ok(escape_lines(&serde_json::to_string_pretty(data)?))
}

/// Prints progress or a warning, apart from the result.
pub(super) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{}", escape_lines(text));
}

/// A label and its value.
pub(super) type Row = (&'static str, Option<String>);

/// One line for each row that has a value.
pub(super) fn summary(rows: Vec<Row>) -> String {
    let lines = rows
        .into_iter()
        .filter_map(|(label, value)| Some(format!("{label:16}{}", value?)));
    lines.collect::<Vec<_>>().join("\n")
}

/// Aligns rows under a header, as kubectl does. An empty cell shows a dash.
pub(super) fn table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<_> = [header.map(str::to_owned)]
        .into_iter()
        .chain(rows)
        .collect();
    let widths: [usize; N] =
        std::array::from_fn(|i| rows.iter().map(|row| row[i].len()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells = row
            .iter()
            .map(|cell| if cell.is_empty() { "-" } else { cell });
        let padded: Vec<_> = cells
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        padded.join("   ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// `5m ago` or `in 89d`.
pub(super) fn relative(time: &Time) -> String {
    let ahead = time.0.as_second() - clock::now().0.as_second();
    let mut units = [(86_400, 'd'), (3600, 'h'), (60, 'm')].into_iter();
    let (secs, unit) = units
        .find(|(secs, _)| ahead.abs() >= 2 * secs)
        .unwrap_or((1, 's'));
    let count = ahead.abs() / secs;
    if ahead > 0 {
        format!("in {count}{unit}")
    } else {
        format!("{count}{unit} ago")
    }
}
