//! Prints the output and the errors of commands, and names their exit statuses.

use std::io::{self, Write};

use unit_prefix::NumberPrefix;

pub(super) const EXIT_FAILURE: u8 = 1;
/// The exit status for an invalid command line, as in Go's `flag` package.
pub(super) const EXIT_USAGE: u8 = 2;
/// etcdutl's exit status for invalid arguments (cobrautl.ExitBadArgs).
pub(super) const EXIT_BAD_ARGS: u8 = 128;

/// Ends a tool that has already printed why it fails, with this exit status.
#[derive(Debug, thiserror::Error)]
#[error("exit status {0}")]
pub(super) struct Reported(pub(super) u8);

/// Formats an error and those of its causes that it does not quote already.
pub(super) fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Prints a command's output. Exits if it cannot be written.
pub(super) fn print(text: &str) {
    if let Err(error) = write_output(io::stdout(), text) {
        print_error(&format!("Error: failed to write to stdout: {error}"));
        std::process::exit(EXIT_FAILURE.into());
    }
}

/// A reader that quits early, as in `ballast --help | head`, is not an error.
fn write_output(mut out: impl Write, text: &str) -> io::Result<()> {
    match out.write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

pub(super) fn print_error(text: &str) {
    // A failure to write to stderr has nowhere to be reported.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Formats a size as etcdutl does: decimal units, with one decimal place below 10.
pub(super) fn human_bytes(bytes: u64) -> String {
    let NumberPrefix::Prefixed(prefix, value) = NumberPrefix::decimal(bytes as f64) else {
        return format!("{bytes} B");
    };
    let value = (value * 10.0).round() / 10.0;
    let decimals = usize::from(value < 10.0);
    format!("{value:.decimals$} {prefix}B")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_read_as_etcdutl_prints_them() {
        for (bytes, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (24_576, "25 kB"),
            (999, "999 B"),
            (1_000, "1.0 kB"),
            (9_949, "9.9 kB"),
            (9_951, "10 kB"),
            (20_480_000, "20 MB"),
            (2_147_483_648, "2.1 GB"),
        ] {
            assert_eq!(human_bytes(bytes), text, "{bytes}");
        }
    }

    #[test]
    fn a_closed_pipe_is_the_only_write_error_that_is_ignored() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        assert!(write_output(writer, "Usage:").is_ok());
        assert!(write_output(&mut [0_u8; 1][..], "Usage:").is_err());
    }
}
