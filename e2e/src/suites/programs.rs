//! Builds the test programs and the products, and makes the command that starts a suite.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use ballast_testkit::{part, seed};
use serde_json::Value;

use super::list::{Start, Suite, Tier};
use crate::host::{command, paths};

/// The programs of one run.
pub(super) struct Programs {
    harness: PathBuf,
    /// By the name of their cargo target.
    tests: BTreeMap<String, PathBuf>,
    /// The server under test, once it is known.
    server: Option<PathBuf>,
}

impl Programs {
    pub(super) fn new() -> Result<Self> {
        // Look this up first: a build may relink this program and delete the running file.
        let harness = std::env::current_exe()?;
        Ok(Self {
            harness,
            tests: BTreeMap::new(),
            server: std::env::var_os("BALLAST_BIN").map(PathBuf::from),
        })
    }

    /// Builds the products with the path of a request optimised. They share all other crates with
    /// the harness, which halves the time of a release build.
    pub(super) fn build_products(&mut self) -> Result<()> {
        let status = make("build-mixed").status().context("start make")?;
        ensure!(status.success(), "make build-mixed failed");
        self.server = Some(paths::target().join("mixed/ballast"));
        Ok(())
    }

    /// Builds the tests that these suites run.
    pub(super) fn build_tests(&mut self, suites: &[Suite]) -> Result<()> {
        let target = |suite: &Suite| match suite.start {
            Start::Tests(place) => Some(format!("--test={}", target_and_module(place).0)),
            Start::Make(_) | Start::Subcommand(_) => None,
        };
        let targets: Vec<String> = suites.iter().filter_map(target).collect();
        if targets.is_empty() {
            return Ok(());
        }
        // The whole workspace is selected, so that features resolve as in every other build.
        let mut cargo = Command::new("cargo")
            .args(["test", "--workspace", "--locked", "--no-run"])
            .arg("--message-format=json-render-diagnostics")
            .args(targets)
            .current_dir(paths::repository())
            .stdout(Stdio::piped())
            .spawn()
            .context("start cargo")?;
        for line in BufReader::new(cargo.stdout.take().expect("it is piped")).lines() {
            let message: Value = serde_json::from_str(&line?)?;
            let name = message["target"]["name"].as_str();
            if let Some((name, path)) = name.zip(message["executable"].as_str()) {
                self.tests.insert(name.to_owned(), path.into());
            }
        }
        ensure!(cargo.wait()?.success(), "the tests do not compile");
        Ok(())
    }

    /// The command that runs a suite. Its tests must have been built.
    pub(super) fn command(&self, suite: &Suite) -> Result<Command> {
        let mut command = match suite.start {
            Start::Tests(place) => self.tests_of(place, suite.tier)?,
            Start::Subcommand(arguments) => {
                let mut harness = Command::new(&self.harness);
                harness.args(arguments.split(' '));
                harness.current_dir(paths::repository());
                harness
            }
            Start::Make(arguments) => make(arguments),
        };
        // An error's chain of causes says more than its backtrace, which would bury it.
        command.env("RUST_LIB_BACKTRACE", "0");
        // Without the second variable, the server's own tests would start the dev build.
        if let Some(server) = &self.server {
            command.env("BALLAST_BIN", server);
            command.env("BALLAST_TEST_SERVER", server);
        }
        command.envs(suite.environment.iter().copied());
        // This also keeps a part of `make planted` from dividing the suites that judge its bugs.
        command.env(part::VARIABLE, suite.part.to_string());
        if suite.tier == Tier::Long && std::env::var_os(seed::VARIABLE).is_none() {
            command.env(seed::VARIABLE, "random");
        }
        Ok(command)
    }

    fn tests_of(&self, place: &str, tier: Tier) -> Result<Command> {
        let (target, module) = target_and_module(place);
        let program = self.tests.get(&target);
        let program = program.with_context(|| format!("cargo has not built {target}"))?;
        // A filter would also match a module of that name inside another suite.
        let listed = command::stdout(Command::new(program).args(["--list", "--format=terse"]))?;
        let prefix = format!("{module}::");
        let names = listed.lines().filter_map(|l| l.strip_suffix(": test"));
        let names: Vec<&str> = names.filter(|name| name.starts_with(&prefix)).collect();
        ensure!(!names.is_empty(), "e2e/tests/{place} has no test");
        let mut tests = Command::new(program);
        tests.args(["--nocapture", "--test-threads=1", "--exact"]);
        tests.args(names);
        if tier == Tier::Long {
            tests.arg("--include-ignored");
        }
        tests.current_dir(paths::repository().join("e2e"));
        Ok(tests)
    }
}

fn target_and_module(place: &str) -> (String, &str) {
    let (program, module) = place.split_once('/').expect("a test checks each place");
    (format!("{program}_suites"), module)
}

fn make(arguments: &str) -> Command {
    let mut make = Command::new("make");
    make.arg("--no-print-directory").args(arguments.split(' '));
    make.current_dir(paths::repository());
    make
}
