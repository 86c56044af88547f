//! Checks that all sizes, durations and paths of a command line take the same forms.
//!
//! Arguments are chosen by their names, so that a new one with a parser of its own is noticed.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command};

/// Checks `command` and its subcommands, and returns how many arguments that were.
pub fn check(command: &Command) -> usize {
    let mut checked = command.get_subcommands().map(check).sum();
    for arg in command.get_arguments() {
        let name = arg.get_id().as_str();
        let (right, wrong) = match name.rsplit('_').next().unwrap_or_default() {
            _ if name == "json" => {
                let mut all = command.get_arguments();
                assert!(all.any(|other| other.get_short() == Some('o')), "{command}");
                continue;
            }
            _ if !arg.get_action().takes_values() => continue,
            // `recover` keeps a member.
            "keep" if command.get_name() == "recover" => continue,
            "bytes" | "size" => (["8GiB", "8Gi", "1.5 GB", "8e9"], "8 gigs"),
            "timeout" | "interval" | "time" | "every" | "keep" => {
                (["30s", "1 minute", "0.0005d", "2000ms"], "30")
            }
            _ => {
                checked += usize::from(expands_tilde_if_path(arg));
                continue;
            }
        };

        for value in right {
            assert!(parse(arg, value).is_ok(), "{command}: {name}={value}");
        }
        let why = parse(arg, wrong).expect_err(name).to_string();
        assert!(
            why.contains("such as") || why.contains("from 1"),
            "{command}: {why}"
        );
        checked += 1;
    }
    checked
}

/// Returns whether the argument is a path.
fn expands_tilde_if_path(arg: &Arg) -> bool {
    let Ok(matches) = parse(arg, "~/a") else {
        return false;
    };
    let Ok(Some(path)) = matches.try_get_one::<PathBuf>("value") else {
        return false;
    };
    assert!(path.is_absolute(), "{}", arg.get_id());
    true
}

/// Gives a value to the argument's own parser, without the arguments that it requires.
fn parse(arg: &Arg, value: &str) -> Result<ArgMatches, clap::Error> {
    let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
    Command::new("test")
        .arg(alone)
        .try_get_matches_from(["test", value])
}
