//! Runs the plugin, remembers which commands have worked, and notes the faults in what it reads.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::scope::{names_namespace, unscoped_commands};
use crate::scenarios::store::Store;
use crate::scenarios::terminal::{self, Printed};

/// This command needs a second store as its source, and has the scenario `move`.
const EXEMPT: &str = "move";
/// All other commands, and so all new ones, must say in which namespace they act.
const CHANGING_NO_STORE: [&str; 10] = [
    "backups", "diff", "fleet", "history", "members", "report", "shell", "status", "top", "verify",
];
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// A user whose context has the default namespace, and whose store lies in another.
pub(super) struct Administrator<'a> {
    pub store: &'a Store<'a>,
    succeeded: Mutex<BTreeSet<String>>,
    faults: Mutex<BTreeSet<String>>,
}

impl<'a> Administrator<'a> {
    pub(super) fn new(store: &'a Store<'a>) -> Self {
        Self {
            store,
            succeeded: Mutex::default(),
            faults: Mutex::default(),
        }
    }

    /// Runs a command of the plugin in the store's namespace. The command must succeed.
    pub(super) fn run(&self, line: &str) -> Result<Printed> {
        self.attempt_in_namespace(line)?.succeeded()
    }

    pub(super) fn json(&self, line: &str) -> Result<Value> {
        Ok(self.run(&format!("{line} -o json"))?.stdout.parse()?)
    }

    /// Runs a command that must fail.
    pub(super) fn refused(&self, line: &str) -> Result<Printed> {
        let printed = self.attempt_in_namespace(line)?;
        ensure!(!printed.has_succeeded, "{line} succeeded:\n{}", printed.all);
        Ok(printed)
    }

    /// Runs an advised command as it stands. No namespace is added.
    pub(super) fn follow(&self, advice: &str) -> Result<Printed> {
        let line = advice.strip_prefix("ballast ").context(advice.to_owned())?;
        self.attempt("", line)?.succeeded()
    }

    fn attempt_in_namespace(&self, line: &str) -> Result<Printed> {
        self.attempt(&format!("-n {}", self.store.namespace), line)
    }

    fn attempt(&self, flags: &str, line: &str) -> Result<Printed> {
        let command = line.split(' ').next().unwrap_or_default();
        let printed = terminal::run(self.store, &format!("kubectl ballast {flags} {line}"))?;
        self.check_advice(&format!("the output of {command}"), &printed.all);
        if !printed.has_succeeded {
            return Ok(printed);
        }

        let is_change = !CHANGING_NO_STORE.contains(&command);
        if is_change && !names_namespace(&printed.all, self.store.namespace) {
            self.note_fault(format!("{line} names no namespace:\n{}", printed.all));
        }

        let mut succeeded = self.succeeded.lock().expect("no holder panics");
        succeeded.insert(command.to_owned());
        Ok(printed)
    }

    /// Runs `action`, and meanwhile checks the advice in the status, most of which is short-lived.
    pub(super) fn while_reading_status(&self, action: impl FnOnce() -> Result<()>) -> Result<()> {
        std::thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(STATUS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if let Ok(status) = self.store.status() {
                        self.check_advice("the store's status", &status.to_string());
                    }
                }
            });
            action()
        })
    }

    fn check_advice(&self, source: &str, message: &str) {
        for command in unscoped_commands(message, self.store.namespace) {
            self.note_fault(format!(
                "{source} advises `{command}` without the namespace"
            ));
        }
    }

    /// Prints a new fault at once, and keeps it for the verdict.
    pub(super) fn note_fault(&self, fault: String) {
        let mut faults = self.faults.lock().expect("no holder panics");
        if !faults.contains(&fault) {
            self.store.say(&format!("FAULT {fault}"));
            faults.insert(fault);
        }
    }

    /// Fails if a fault was noted, or if one of the plugin's commands has never succeeded.
    pub(super) fn verdict(self) -> Result<()> {
        let succeeded = self.succeeded.into_inner()?;
        let mut faults = Vec::from_iter(self.faults.into_inner()?);

        for command in ballast_plugin::Cli::parser().get_subcommands() {
            let name = command.get_name();
            if name != EXEMPT && !succeeded.contains(name) {
                faults.push(format!("no part has run the command {name} with success"));
            }
        }
        ensure!(faults.is_empty(), faults.join("\n"));
        Ok(())
    }
}
