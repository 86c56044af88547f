//! Lists the tools, and runs one: parses its arguments, prints its result, and chooses its status.
//!
//! A tool returns its output or an error. No tool imports another.

use std::io::{self, IsTerminal as _};
use std::iter;
use std::process::ExitCode;

use anyhow::Result;
use ballast_text::{command_line, escape_lines};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand as _};

use super::args::BadArgs;
use super::examples::EXAMPLES;
use super::output::{
    EXIT_BAD_ARGS, EXIT_FAILURE, EXIT_USAGE, Reported, print, print_error, with_causes,
};
use super::{
    accept_loss, archive, changes, check, completion, defrag, doctor, export, import, kubeadm,
    mirror, rebuild, snapshot, top, wal,
};
use crate::runtime::{leftovers, logging};
use crate::tools::archive::scratch::DiskFull;

// No doc comments, which clap would print in place of each tool's own description.
#[derive(Debug, Parser)]
enum Tool {
    AcceptLoss(accept_loss::Args),
    #[command(subcommand)]
    Archive(archive::Command),
    Changes(changes::Args),
    Check(check::Args),
    Completion(completion::Args),
    Defrag(defrag::Args),
    Doctor(doctor::Args),
    Export(export::Args),
    History(Box<archive::history::Args>),
    Import(import::Args),
    #[command(subcommand)]
    Mirror(Box<mirror::Command>),
    #[command(subcommand)]
    Move(kubeadm::Command),
    Rebuild(Unparsed),
    Restore(archive::restore::Args),
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    Top(top::Args),
    Wal(Unparsed),
}

// The arguments of a tool that reads them itself, and has its own help.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
struct Unparsed {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

impl Tool {
    fn run(&self) -> Result<String> {
        match self {
            Self::AcceptLoss(args) => accept_loss::run(args),
            Self::Archive(command) => archive::run(command),
            Self::Changes(args) => changes::run(args),
            Self::Check(args) => check::run(args),
            Self::Completion(args) => completion::run(args, parser()),
            Self::Defrag(args) => defrag::run(args),
            Self::Doctor(args) => doctor::run(args),
            Self::Export(args) => export::run(args),
            Self::History(args) => archive::history::run(args),
            Self::Import(args) => import::run(args),
            Self::Mirror(command) => mirror::run(command),
            Self::Move(command) => kubeadm::run(command),
            Self::Rebuild(args) => rebuild::run(&args.words),
            Self::Restore(args) => archive::restore::run(args),
            Self::Snapshot(command) => snapshot::run(command),
            Self::Top(args) => top::run(args),
            Self::Wal(args) => wal::run(&args.words),
        }
    }

    fn start_logging(&self) {
        match self {
            // A tool that only looks at a member prints nothing but its findings.
            Self::Changes(_) | Self::Check(_) | Self::Doctor(_) | Self::Top(_) | Self::Wal(_) => {}
            Self::Archive(command) if !matches!(command, archive::Command::Run(_)) => {
                logging::start_quiet();
            }
            Self::History(_)
            | Self::Move(_)
            | Self::Restore(_)
            | Self::Snapshot(snapshot::Command::Prove(_)) => {
                logging::start_quiet();
            }
            // These show their progress and their result, which is all that a person needs.
            Self::Defrag(_) | Self::Export(_) | Self::Import(_) | Self::Snapshot(_)
                if io::stderr().is_terminal() =>
            {
                logging::start_quiet();
            }
            _ => logging::start_default(),
        }
    }

    /// Whether the tool may have temporary files, and handles no signal itself.
    fn has_leftovers(&self) -> bool {
        matches!(
            self,
            Self::Archive(archive::Command::Verify(_) | archive::Command::Export(_))
                | Self::Doctor(_)
                | Self::History(_)
                | Self::Restore(_)
                | Self::Snapshot(snapshot::Command::Save(_) | snapshot::Command::Prove(_))
        )
    }

    fn warn(&self, doubt: &str) {
        if matches!(self, Self::Archive(archive::Command::Run(_))) {
            tracing::warn!(doubt, "a setting of the archiver may not do what was meant");
        } else {
            print_error(&format!("warning: {}", escape_lines(doubt)));
        }
    }
}

pub(super) fn parser() -> clap::Command {
    command_line::complete(Tool::command(), "ballast", EXAMPLES)
}

/// Returns the doubts about the tool's arguments too.
fn parse(args: &[String]) -> Result<(Tool, Vec<String>), clap::Error> {
    let words = iter::once("ballast").chain(args.iter().map(String::as_str));
    let mut parser = parser();
    let matches = parser.try_get_matches_from_mut(words)?;
    let tool = Tool::from_arg_matches(&matches)?;
    Ok((tool, command_line::doubts(&parser, &matches)))
}

/// Prints the help of the command with which `words` begin.
pub(super) fn help(words: &[String]) -> ExitCode {
    let tools = parser();
    let (mut command, mut line) = (&tools, Vec::new());
    for word in words {
        let Some(subcommand) = command.find_subcommand(word) else {
            break;
        };
        command = subcommand;
        line.push(word.clone());
    }

    line.push("--help".to_owned());
    run(&line)
}

pub(super) fn exists(name: &str) -> bool {
    Tool::has_subcommand(name)
}

/// Runs the tool that the first of `args` names.
pub(super) fn run(args: &[String]) -> ExitCode {
    let bad_args = if args[0] == "snapshot" {
        EXIT_BAD_ARGS
    } else {
        EXIT_USAGE
    };
    let (tool, doubts) = match parse(args) {
        Ok(parsed) => parsed,
        Err(help_or_error) => {
            command_line::print(&help_or_error);
            return ExitCode::from(if help_or_error.use_stderr() {
                bad_args
            } else {
                0
            });
        }
    };

    tool.start_logging();
    for doubt in &doubts {
        tool.warn(doubt);
    }
    if tool.has_leftovers() {
        // The tool works without this, and its next run removes what a signal has left.
        let _ = leftovers::watch_signals();
    }

    let error = match tool.run() {
        Ok(output) => {
            print(&output);
            return ExitCode::SUCCESS;
        }
        Err(error) => DiskFull::Other.advise(error),
    };
    if let Some(Reported(status)) = error.downcast_ref() {
        return ExitCode::from(*status);
    }
    print_error(&format!("Error: {}", with_causes(&error)));
    ExitCode::from(if error.is::<BadArgs>() {
        bad_args
    } else {
        EXIT_FAILURE
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::help::USAGE;

    #[test]
    fn the_help_names_every_tool_and_its_commands() {
        Tool::command().debug_assert();
        for tool in Tool::command().get_subcommands() {
            let line = format!("\n  ballast {} ", tool.get_name());
            assert!(USAGE.contains(&line), "{line}");

            let lines = USAGE.split(&line).skip(1);
            let named: Vec<&str> = lines
                .filter_map(|rest| rest.split_whitespace().next())
                .flat_map(|commands| commands.split('|'))
                .collect();
            let shown = tool
                .get_subcommands()
                .filter(|command| !command.is_hide_set());
            for command in shown {
                assert!(named.contains(&command.get_name()), "{line}{command}");
            }
        }
    }
}
