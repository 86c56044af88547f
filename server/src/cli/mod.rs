//! Dispatches the command line to the server (`cli/server.rs`) or to one of the tools.
//!
//! There are two argument parsers because etcd has two. The server's flags follow Go's `flag`
//! package (`-name value`, `ETCD_` variables, Go's error texts), which clap cannot reproduce, so
//! `config/sources.rs` parses them. The tools follow etcdutl's GNU style and use clap.
//!
//! etcd: server/etcdmain, etcdutl.

mod changes;
mod check;
mod client;
mod defrag;
mod etcd_snap;
mod etcd_wal;
mod etcdutl;
mod exit_status;
mod export;
mod import;
mod mirror;
mod offline;
mod rebuild;
mod server;
mod snapshot;
mod systemd;
mod target;
mod top;
mod wal;

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use ballast_api::API_VERSION;
use ballast_storage::backend::Kind;

use crate::config::flags::{Effect, FLAGS};
use crate::config::{Config, Stop, syntax};
use crate::fatal::Exit;
use crate::logging;

/// The exit status for an invalid command line, as in Go's `flag` package.
const EXIT_USAGE: u8 = 2;

/// The man page is generated from this layout (`packaging/man-page`).
const USAGE: &str = "Usage:

  ballast [flags]
    Start a server. Each flag can also be set as ETCD_<FLAG>.

  ballast --config-file FILE
    Start a server from a YAML or JSON file. Other flags and variables are ignored.

  ballast --version
    Print the version.

  ballast snapshot save|status|verify|restore|restore-prefix FILE [flags]
    Save, inspect or restore a snapshot in etcd's format. Add -h for details.

  ballast import SOURCE --data-dir DIR [flags]
    Create a data directory from etcd's, from a snapshot, or from kine's SQLite file.

  ballast mirror run|report|cutover --data-dir DIR [flags]
    Keep a copy of a running etcd, compare the two, and cut over to the copy.

  ballast export SOURCE --data-dir DIR [flags]
    Create a data directory for etcd from a stopped member or a snapshot.

  ballast check DIR
    Verify the data of a stopped member without changing it.

  ballast defrag --data-dir DIR
    Defragment the database of a stopped member.

  ballast rebuild <the member's flags>
    Replace the data of a stopped member with the leader's.

  ballast top [PREFIX] [flags]
    Show the size and write rate of each key prefix, and the biggest writers.

  ballast changes [PREFIX] [flags]
    Follow changes to keys, leases, users, roles and members, as JSON lines.

  ballast wal dump DIR
    Print the write-ahead log, one JSON line per entry.

Flags:
";

/// Runs the command in `args`, which exclude the program's name.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args: Vec<String> = match args.into_iter().map(utf8_argument).collect() {
        Ok(args) => args,
        Err(stop) => return report(stop),
    };
    if etcdutl::is_program_name() {
        return etcdutl::run(&args);
    }
    let args = client::flags_behind_command(args);
    match args.first().map(String::as_str) {
        Some("help") => report(Stop::Help),
        Some("version") => report(Stop::Version),
        Some("changes") => changes::run(&args[1..]),
        Some("check") => check::run(&args[1..]),
        Some("defrag") => defrag::run(&args[1..]),
        Some("export") => run_tool("ballast export", &args[1..], export::run),
        Some("gateway") => not_supported("gateway", "TCP gateway"),
        Some("grpc-proxy") => not_supported("grpc-proxy", "gRPC proxy"),
        Some("import") => run_tool("ballast import", &args[1..], import::run),
        Some("mirror") => run_tool("ballast mirror", &args[1..], mirror::run),
        Some("rebuild") => rebuild::run(&args[1..]),
        Some("snapshot") => snapshot::run(&args[1..]),
        Some("top") => top::run(&args[1..]),
        Some("wal") => wal::run(&args[1..]),
        _ => {
            let env: Vec<_> = std::env::vars_os().collect();
            let config = Config::load(&args, &env);
            Exit::set_detailed(match &config {
                Ok(config) => config.detailed_exit_status,
                Err(_) => exit_status::is_requested(&args, &env),
            });
            config.map_or_else(report, server::run)
        }
    }
}

/// Refuses a command of the `etcd` binary, whose name Ballast has in some images.
fn not_supported(command: &str, what: &str) -> ExitCode {
    print_error(&format!(
        "Error: {command} is not supported: this is Ballast, which has no {what}. \
         etcd's own `etcd {command}` works in front of it."
    ));
    ExitCode::from(EXIT_USAGE)
}

fn utf8_argument(arg: OsString) -> Result<String, Stop> {
    arg.into_string().map_err(|arg| {
        let arg = arg.as_encoded_bytes().escape_ascii();
        Stop::BadFlag(format!("argument \"{arg}\" is not valid UTF-8"))
    })
}

/// Prints the help, the version or the error, and returns the exit status.
fn report(stop: Stop) -> ExitCode {
    match stop {
        Stop::Help => print(&usage()),
        Stop::Version => print(&version()),
        Stop::BadFlag(why) => {
            print_error(&format!(
                "{why}\nUsage: ballast [flags]; ballast -h lists them"
            ));
            return Exit::Usage.into();
        }
        Stop::BadConfig(why) => {
            logging::start_default();
            tracing::error!(error = %why, "failed to verify flags");
            return Exit::BadConfig.into();
        }
    }
    ExitCode::SUCCESS
}

/// Parses a tool's `--storage-engine`.
fn storage_engine(name: &str) -> Result<Kind, String> {
    Kind::named(name).ok_or_else(|| {
        format!(
            "must be one of {}",
            Kind::ALL.map(Kind::extension).join(", ")
        )
    })
}

/// Parses a tool's flag that holds a positive duration in Go's syntax.
fn duration(text: &str) -> Result<Duration, &'static str> {
    let parsed = syntax::parse_duration(text).filter(|duration| !duration.is_zero());
    parsed.ok_or("must be a positive duration, such as 500ms, 30s or 1h")
}

fn version() -> String {
    format!(
        "etcd Version: {API_VERSION}\nBallast Version: {}\nOS/Arch: {}/{}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::OS,
        std::env::consts::ARCH
    )
}

fn usage() -> String {
    let mut text = USAGE.to_owned();
    for flag in FLAGS {
        let note = match flag.effect {
            Effect::Used => "",
            Effect::Ignored => "  (accepted, has no effect)",
        };
        text.push_str(&format!("  --{} '{}'{note}\n", flag.name, flag.default));
    }
    text
}

/// Parses a tool's arguments. If clap prints help or an error instead, returns the exit status:
/// success or `on_error`.
fn parse<A: clap::Parser>(command: &str, args: &[String], on_error: u8) -> Result<A, ExitCode> {
    let words = std::iter::once(command).chain(args.iter().map(String::as_str));
    A::try_parse_from(words).map_err(|error| {
        // Nothing can be done about a closed terminal.
        let _ = error.print();
        ExitCode::from(if error.use_stderr() { on_error } else { 0 })
    })
}

/// Runs a tool that returns its output.
fn run_tool<A: clap::Parser>(
    command: &str,
    args: &[String],
    tool: fn(&A) -> anyhow::Result<String>,
) -> ExitCode {
    let args = match parse(command, args, EXIT_USAGE) {
        Ok(args) => args,
        Err(code) => return code,
    };
    logging::start_default();
    match tool(&args) {
        Ok(text) => {
            print(&text);
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(&format!("Error: {}", with_causes(&error)));
            ExitCode::FAILURE
        }
    }
}

/// Formats an error and those of its causes that it does not quote already.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Prints a command's output. Exits if it cannot be written.
fn print(text: &str) {
    if let Err(error) = write_output(io::stdout(), text) {
        print_error(&format!("Error: failed to write to stdout: {error}"));
        std::process::exit(1);
    }
}

/// A reader that quits early, as in `ballast --help | head`, is not an error.
fn write_output(mut out: impl Write, text: &str) -> io::Result<()> {
    match out.write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

fn print_error(text: &str) {
    // A failure to write to stderr has nowhere to be reported.
    let _ = writeln!(io::stderr(), "{text}");
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;

    #[test]
    fn an_argument_that_is_not_utf8_is_a_usage_error() {
        let arg = OsString::from_vec(b"/caf\xe9".to_vec());
        let why = utf8_argument(arg.clone()).unwrap_err().to_string();
        assert_eq!(why, r#"argument "/caf\xe9" is not valid UTF-8"#);
        assert_eq!(run(["check".into(), arg]), ExitCode::from(EXIT_USAGE));
    }

    #[test]
    fn a_closed_pipe_is_the_only_write_error_that_is_ignored() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        assert!(write_output(writer, USAGE).is_ok());
        assert!(write_output(&mut [0_u8; 1][..], USAGE).is_err());
    }
}
