//! Finds the commands of our programs in messages, alerts and the manual, and gives them to a
//! parser. No command is ever run.
//!
//! A text may merely name a command or a flag, as in "`ballast restore --from` reads a directory".
//! Such a name must exist, but may lack arguments. Every other command must be whole.
//!
//! Not here: the parsers, which the tests of each program bring.

mod find;
mod placeholders;
mod tree;

use clap::error::{ContextKind, ErrorKind};

pub use self::find::in_prose;
pub use self::tree::{in_manual, in_sources};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Server,
    Operator,
    Plugin,
}

/// A command that a text gives, with examples in place of its placeholders.
#[derive(Debug)]
pub struct Advice {
    /// The file that gives the command, if it comes from one.
    pub file: String,
    pub program: Program,
    /// The words after the program's name.
    pub arguments: Vec<String>,
    /// The reader is told to type the command, so it cannot be a mere name.
    pub is_instruction: bool,
}

impl Advice {
    /// Parses the command with the parser of its program.
    pub fn parse(&self, parser: &mut clap::Command) -> Result<(), String> {
        let program = parser.get_name().to_owned();
        let words = std::iter::once(&program).chain(&self.arguments);

        match parser.try_get_matches_from_mut(words) {
            Ok(_) => Ok(()),
            // clap returns the help and the version as errors.
            Err(help) if !help.use_stderr() => Ok(()),
            Err(error) if lacks_arguments(&error) && self.is_name(parser) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Whether the text only names subcommands and flags, and gives no value.
    fn is_name(&self, mut parser: &clap::Command) -> bool {
        for word in &self.arguments {
            match parser.find_subcommand(word) {
                Some(subcommand) => parser = subcommand,
                None if word.starts_with("--") && !word.contains('=') => {}
                None => return false,
            }
        }
        !self.is_instruction
    }
}

fn lacks_arguments(error: &clap::Error) -> bool {
    match error.kind() {
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => true,
        ErrorKind::InvalidValue => {
            (error.get(ContextKind::InvalidValue)).is_some_and(|value| value.to_string().is_empty())
        }
        _ => false,
    }
}

/// Fails unless `parse` accepts every command of `program`. It also fails for fewer than
/// `count_min` commands, which would mean that the search has stopped finding them.
#[track_caller]
pub fn assert_accepted(
    found: &[Advice],
    program: Program,
    count_min: usize,
    mut parse: impl FnMut(&Advice) -> Result<(), String>,
) {
    let (mut count, mut refusals) = (0, Vec::new());
    for advice in found.iter().filter(|advice| advice.program == program) {
        count += 1;
        if let Err(why) = parse(advice) {
            let (file, line) = (&advice.file, advice.arguments.join(" "));
            let why = why.split("\n\n").next().unwrap_or_default();
            refusals.push(format!("{file}: {program:?} refuses `{line}`: {why}"));
        }
    }

    assert!(refusals.is_empty(), "\n{}", refusals.join("\n"));
    assert!(
        count >= count_min,
        "found only {count} commands of {program:?}"
    );
}
