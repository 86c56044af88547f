//! `ballast completion`: prints a script with which a shell completes the tools and the flags.

use anyhow::Result;
use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgAction, Command, ValueEnum, ValueHint};
use clap_complete::Shell;

use crate::config::flags::{Effect, FLAGS, Flag, Form};

/// Prints a script with which a shell completes the commands and flags of `ballast`.
///
/// For bash, put `source <(ballast completion bash)` into `~/.bashrc`. The Debian package installs
/// the scripts of all three shells.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The shell that will read the script.
    shell: Dialect,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Dialect {
    Bash,
    Zsh,
    Fish,
}

/// `tools` is the parser of the tools. It only lacks the server's flags, which clap does not parse.
pub(super) fn run(args: &Args, tools: Command) -> Result<String> {
    let shell = match args.shell {
        Dialect::Bash => Shell::Bash,
        Dialect::Zsh => Shell::Zsh,
        Dialect::Fish => Shell::Fish,
    };
    let mut command = tools
        .name("ballast")
        .version(env!("CARGO_PKG_VERSION"))
        .args(server_flags())
        .mut_subcommand("rebuild", |rebuild| rebuild.args(server_flags()));

    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "ballast", &mut script);
    Ok(String::from_utf8(script)?)
}

fn server_flags() -> impl Iterator<Item = Arg> {
    let file = Arg::new("config-file")
        .long("config-file")
        .help("A YAML or JSON file that replaces all other flags.")
        .value_hint(ValueHint::FilePath);
    let useful = FLAGS.iter().filter(|flag| flag.effect == Effect::Used);
    useful.map(|flag| describe(flag)).chain([file])
}

fn describe(flag: &Flag) -> Arg {
    let arg = Arg::new(flag.name)
        .long(flag.name)
        .help(flag.help.replace('`', ""));
    match flag.form {
        Form::Bool => arg.action(ArgAction::SetTrue),
        Form::Choice(choices) => arg.value_parser(PossibleValuesParser::new(choices)),
        Form::Path if flag.name.ends_with("-dir") => arg.value_hint(ValueHint::DirPath),
        Form::Path => arg.value_hint(ValueHint::FilePath),
        _ => arg,
    }
}
