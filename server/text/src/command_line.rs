//! Gives the tools and the plugin the same paths, warnings and help.
//!
//! These functions walk a whole parser, so that a new argument cannot be forgotten.

use std::any::TypeId;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser as _};
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command, ValueHint};
use console::{Term, measure_text_width};

use crate::{duration, path};

/// The width of help, unless the terminal is narrower.
const COLUMNS_MAX: usize = 100;
/// By this much clap indents a description that has a line of its own.
const DESCRIPTION_INDENT: usize = 10;

/// Makes every path of `command` and its subcommands expand a tilde, and ends the help of each
/// with the examples that begin with its name. `name` is what a user types to run `command`.
pub fn complete(mut command: Command, name: &str, examples: &[&str]) -> Command {
    let start = format!("{name} ");
    let own: Vec<&str> = (examples.iter().copied())
        .filter(|example| *example == name || example.starts_with(&start))
        .collect();
    let is_program = own.len() == examples.len();
    if !own.is_empty() && !is_program {
        let remarks = command.get_after_help().map(|text| format!("{text}\n\n"));
        let remarks = remarks.unwrap_or_default();
        command = command.after_help(format!("{remarks}Examples:\n  {}", own.join("\n  ")));
    }

    command
        .mut_args(expand_tilde)
        .mut_subcommands(|subcommand| {
            let name = format!("{name} {}", subcommand.get_name());
            complete(subcommand, &name, examples)
        })
}

fn expand_tilde(arg: Arg) -> Arg {
    if holds::<PathBuf>(&arg) {
        arg.value_parser(PathBufValueParser::new().map(path::expand))
    } else {
        arg
    }
}

fn holds<T: 'static>(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<T>()
}

/// One sentence for each accepted value that may not mean what its author thinks.
pub fn doubts(command: &Command, matches: &ArgMatches) -> Vec<String> {
    let mut found = Vec::new();
    for arg in command.get_arguments() {
        let flag = arg.get_long().map(|name| format!("--{name}: "));
        let flag = flag.unwrap_or_default();
        let values = matches.try_get_raw(arg.get_id().as_str()).ok().flatten();
        for value in values.into_iter().flatten() {
            found.extend(doubt(arg, &value.to_string_lossy()).map(|why| format!("{flag}{why}")));
        }
    }

    if let Some((name, matches)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        found.extend(doubts(subcommand, matches));
    }
    found
}

fn doubt(arg: &Arg, value: &str) -> Option<String> {
    let value_names = arg.get_value_names().unwrap_or_default();
    if holds::<Duration>(arg) || value_names.iter().any(|name| name == "POINT") {
        duration::doubt(value).map(|why| why + "; it is read as minutes")
    } else if holds::<PathBuf>(arg) || arg.get_value_hint() == ValueHint::DirPath {
        path::doubt(value)
    } else {
        None
    }
}

/// Prints why clap has stopped: the help, the version or a mistake.
pub fn print(stop: &clap::Error) {
    let help = |terminal: Term, has_colours: bool| {
        let text = if has_colours {
            stop.render().ansi().to_string()
        } else {
            stop.to_string()
        };
        wrap(&text, columns(&terminal).unwrap_or(COLUMNS_MAX))
    };

    // Nothing can be done about a closed terminal.
    let _ = match stop.kind() {
        ErrorKind::DisplayHelp => {
            let text = help(Term::stdout(), console::colors_enabled());
            io::stdout().write_all(text.as_bytes())
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let text = help(Term::stderr(), console::colors_enabled_stderr());
            io::stderr().write_all(text.as_bytes())
        }
        _ => stop.print(),
    };
}

/// Fits a help text that is not clap's to the terminal, if stdout is one.
pub fn fit(help: &str) -> String {
    columns(&Term::stdout()).map_or_else(|| help.to_owned(), |columns| wrap(help, columns))
}

/// A terminal that does not know its size counts as 80 columns wide.
fn columns(terminal: &Term) -> Option<usize> {
    let (_rows, columns) = terminal.is_term().then(|| terminal.size())?;
    Some(usize::from(columns).min(COLUMNS_MAX))
}

/// Breaks long lines between words. A broken example can still be pasted into a shell.
fn wrap(help: &str, columns: usize) -> String {
    let (mut wrapped, mut is_example) = (String::new(), false);
    for line in help.lines() {
        wrapped += &if measure_text_width(line) <= columns {
            line.to_owned()
        } else if is_example {
            break_line(line, columns.saturating_sub(4)).join(" \\\n  ")
        } else {
            break_line(line, columns).join("\n")
        };
        wrapped.push('\n');
        is_example = line == "Examples:" || (is_example && !line.is_empty());
    }
    wrapped
}

/// The rest of the line continues under its last column.
fn break_line(line: &str, columns: usize) -> Vec<String> {
    let line = line.trim_end();
    let (head, text) = line.split_at(line.rfind("  ").map_or(0, |gap| gap + 2));
    let (mut lines, mut current) = (Vec::new(), head.to_owned());

    // A column that begins far to the right would hold only a few words in each line.
    if measure_text_width(head) > columns / 2 {
        lines.push(head.trim_end().to_owned());
        current = " ".repeat(DESCRIPTION_INDENT);
    }

    let indent = measure_text_width(&current);
    for word in text.split(' ') {
        let width = measure_text_width(&current);
        if width > indent && width + measure_text_width(word) > columns {
            lines.push(current.trim_end().to_owned());
            current = " ".repeat(indent);
        }
        current += &format!("{word} ");
    }
    lines.push(current.trim_end().to_owned());
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_stays_in_its_column_and_an_example_stays_one_command() {
        let help = "  --to  Where the copy is kept\nExamples:\n  copy --from here --to there\n";
        let narrow = "  --to  Where the copy\n        is kept\nExamples:\n  copy --from here \\\n    --to there\n";
        assert_eq!(wrap(help, 24), narrow);
        assert_eq!(wrap(help, 80), help);
    }
}
