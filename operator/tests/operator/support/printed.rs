//! Parses the commands in what the operator and the plugin print during any test or simulation.
//!
//! Only there is a command whole that the sources assemble from parts.

use std::cell::RefCell;
use std::collections::HashSet;

use ballast_testkit::advice::{self, Program};
use clap::CommandFactory as _;

thread_local! {
    /// A simulation prints the same few texts many thousand times.
    static CHECKED: RefCell<HashSet<String>> = RefCell::default();
    static PARSER: RefCell<clap::Command> = RefCell::new(ballast_plugin::Cli::command());
}

/// Fails unless the plugin accepts each of its commands in `text` as it stands.
pub(crate) fn assert_commands_parse(text: &str) {
    let is_new = || CHECKED.with_borrow_mut(|checked| checked.insert(text.to_owned()));
    if !text.contains("kubectl ballast ") || !is_new() {
        return;
    }

    let mut found = advice::in_prose(text);
    for advice in &mut found {
        advice.is_instruction = true;
    }
    advice::assert_accepted(&found, Program::Plugin, 1, |advice| {
        PARSER.with_borrow_mut(|parser| advice.parse(parser))
    });
}

/// Fails if a quoted command in `text` would act on the reader's current namespace.
pub(crate) fn assert_commands_have_namespace(text: &str) {
    for quoted in text.split("`kubectl ").skip(1) {
        let command = quoted.split('`').next().unwrap_or(quoted);
        let mut words = command.split(' ').take_while(|word| *word != "--");
        let is_scoped =
            words.any(|word| matches!(word, "-n" | "-A" | "storageclass" | "node" | "uncordon"));
        assert!(is_scoped, "`kubectl {command}` names no namespace: {text}");
    }
}
