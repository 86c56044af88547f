//! Dispatches the command line to the server (`server.rs`) or to one of the tools (`tool.rs`).
//!
//! There are two argument parsers because etcd has two. The server's flags follow Go's `flag`
//! package (`-name value`, `ETCD_` variables, Go's error texts), which clap cannot reproduce, so
//! `config/sources.rs` parses them. The tools follow etcdutl's GNU style and use clap.
//!
//! Not here: the work of the tools (`archive/`, `migrate/`, `offline/`).
//!
//! etcd: server/etcdmain, etcdutl.

mod accept_loss;
mod archive;
mod args;
mod changes;
mod check;
mod completion;
mod connect;
mod defrag;
mod doctor;
mod etcdutl;
mod examples;
mod exit_status;
mod export;
mod help;
mod import;
mod kubeadm;
mod mirror;
mod mistyped;
mod output;
mod rebuild;
mod server;
mod snapshot;
mod successor;
mod systemd;
mod tool;
mod top;
mod wal;

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

use ballast_api::API_VERSION;
use ballast_text::{command_line, escape_lines};

use crate::config::memory;
use crate::config::memory_plan::MemoryPlan;
use crate::config::{Config, Stop};
use crate::runtime::fatal::Exit;
use crate::runtime::logging::{self, LogFormat};
use crate::runtime::program;
use output::{EXIT_USAGE, print, print_error};

/// Runs the command in `args`, which exclude the program's name.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args: Vec<String> = match args.into_iter().map(utf8_argument).collect() {
        Ok(args) => args,
        Err(stop) => return report(stop),
    };
    if program::name() == "etcdutl" {
        fit_tool_into_memory();
        return etcdutl::run(&args);
    }
    let args = connect::flags_behind_command(args);
    match args.first().map(String::as_str) {
        Some("help") if args.get(1).is_some_and(|name| tool::exists(name)) => {
            tool::help(&args[1..])
        }
        Some("help") => {
            // The hint comes last, where the long list of flags does not push it off the screen.
            let status = report(Stop::Help);
            if let Some(word) = args.get(1).filter(|word| !word.starts_with('-')) {
                print_error(&mistyped::explain(word, &tool::parser()));
            }
            status
        }
        Some("version") => report(Stop::Version),
        Some("gateway") => not_supported("gateway", "TCP gateway"),
        Some("grpc-proxy") => not_supported("grpc-proxy", "gRPC proxy"),
        Some(name) if tool::exists(name) => {
            fit_tool_into_memory();
            tool::run(&args)
        }
        first => {
            let env: Vec<_> = std::env::vars_os().collect();
            let config = match first.filter(|word| !word.starts_with('-')) {
                Some(word) => Err(Stop::BadConfig(mistyped::explain(word, &tool::parser()))),
                None => Config::load(&args, &env),
            };
            Exit::set_detailed(match &config {
                Ok(config) => config.detailed_exit_status,
                Err(_) => exit_status::is_requested(&args, &env),
            });
            config.map_or_else(report, server::run)
        }
    }
}

/// Restores and restore tests run in pods with a member's memory limit.
fn fit_tool_into_memory() {
    if MemoryPlan::within(memory::limit()).is_small() {
        ballast_allocator::be_frugal();
        // Where the kernel refuses this, the tool only needs more memory.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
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
    let log_format = LogFormat::unless_set(io::stderr().is_terminal());
    match stop {
        Stop::Help => print(&command_line::fit(&help::text())),
        Stop::Version => print(&version()),
        Stop::BadFlag(why) => {
            print_error(&format!(
                "{why}\nUsage: ballast [flags]; ballast -h lists them"
            ));
            return Exit::Usage.into();
        }
        Stop::BadConfig(why) if log_format == LogFormat::Plain => {
            print_error(&format!("Error: {}", escape_lines(&why)));
            return Exit::BadConfig.into();
        }
        Stop::BadConfig(why) => {
            logging::start_default();
            tracing::error!(error = %why, "failed to verify flags");
            return Exit::BadConfig.into();
        }
    }
    ExitCode::SUCCESS
}

fn version() -> String {
    format!(
        "etcd Version: {API_VERSION}\nBallast Version: {}\nBuild: {}\nOS/Arch: {}/{}\n",
        env!("CARGO_PKG_VERSION"),
        env!("BALLAST_BUILD"),
        std::env::consts::OS,
        std::env::consts::ARCH
    )
}

#[cfg(test)]
mod tests;
