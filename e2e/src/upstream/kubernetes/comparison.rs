//! Selects tests, keeps their outcomes on each store, and judges the server's by etcd's.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use ballast_testkit::part;
use sha2::{Digest as _, Sha256};

use super::{Args, Test};
use crate::host::{paths, tools};
use crate::progress::{Progress, say};
use crate::servers::store_server::Program;
use crate::upstream::expected::{Expected, Outcome};
use crate::wait;

const WORDS: [(&str, Outcome); 3] = [
    ("pass", Outcome::Pass),
    ("fail", Outcome::Fail),
    ("skip", Outcome::Skip),
];
/// Has a line `WORD TEST` for each run of a test. The last one counts.
const OUTCOMES: &str = "outcomes.txt";

/// A store's program, and how the tests have ended on it.
pub(super) struct Store {
    pub program: Program,
    /// Holds the outcomes and the logs.
    folder: PathBuf,
    outcomes: Mutex<BTreeMap<String, Outcome>>,
}

impl Store {
    fn open(program: Program, parent: &Path) -> Result<Self> {
        let checksum = Sha256::digest(fs::read(&program.path)?);
        let folder = parent.join(hex::encode(&checksum[..8]));
        fs::create_dir_all(&folder)?;
        let kept = std::io::read_to_string(open_outcomes(&folder)?)?;
        let outcomes = kept.lines().filter_map(|line| {
            let (word, id) = line.split_once(' ')?;
            let (_, outcome) = WORDS.iter().find(|(known, _)| *known == word)?;
            Some((id.to_owned(), *outcome))
        });
        Ok(Self {
            program,
            folder,
            outcomes: Mutex::new(outcomes.collect()),
        })
    }

    fn outcome(&self, test: &Test) -> Option<Outcome> {
        let outcomes = self.outcomes.lock().expect("no holder panics");
        outcomes.get(&test.id()).copied()
    }

    pub(super) fn record(&self, test: &Test, outcome: Outcome, took: Duration) -> Result<()> {
        let word = WORDS.iter().find(|(_, known)| *known == outcome);
        let line = format!("{} {}", word.context("no such outcome")?.0, test.id());
        open_outcomes(&self.folder)?.write_all(format!("{line}\n").as_bytes())?;
        let mut outcomes = self.outcomes.lock().expect("no holder panics");
        outcomes.insert(test.id(), outcome);
        say(&format!(
            "{}: {line} ({} s)",
            self.program.name,
            took.as_secs()
        ));
        Ok(())
    }

    pub(super) fn log(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.log"))
    }
}

fn open_outcomes(folder: &Path) -> Result<File> {
    let path = folder.join(OUTCOMES);
    let file = File::options()
        .read(true)
        .append(true)
        .create(true)
        .open(&path);
    file.with_context(|| format!("open {}", path.display()))
}

/// One run of a suite.
pub(super) struct Comparison {
    /// The server under test, then etcd.
    pub stores: [Store; 2],
    /// The selected tests, with those that the list leaves out.
    pub tests: Vec<Test>,
    list: Expected,
    again: bool,
    deadline: Option<Instant>,
}

impl Comparison {
    /// `list` names a file of `e2e/expected`. The outcomes are kept below `folder`.
    pub(super) fn open(args: &Args, all: &[Test], list: &str, folder: &Path) -> Result<Self> {
        let stop_after = args.stop_after_secs.map(Duration::from_secs);
        let deadline = stop_after.map(|time| wait::now() + time);
        tools::ensure(&["etcd"], &Progress::new())?;
        let path = paths::repository().join("e2e/expected").join(list);
        let list = Expected::read(&path)?;
        for name in list.names() {
            let exists = all.iter().any(|test| test.id() == name);
            ensure!(exists, "{}: there is no test {name}", path.display());
        }

        let mut server = Store::open(Program::under_test()?, folder)?;
        if !paths::may_use_cached_outcomes() {
            server.outcomes = Mutex::default();
        }
        Ok(Self {
            stores: [server, Store::open(Program::etcd()?, folder)?],
            tests: part::of(select(all, &args.packages, &args.run)?),
            list,
            again: args.again,
            deadline,
        })
    }

    /// Whether the test has yet to run on this store.
    pub(super) fn is_due(&self, store: &Store, test: &Test) -> bool {
        match store.outcome(test) {
            _ if !self.is_needed(store, test) => false,
            None => true,
            Some(Outcome::Fail) => self.again && self.problem(test).is_some(),
            Some(Outcome::Pass | Outcome::Skip) => false,
        }
    }

    /// Whether no run would start the test on this store, not even one that repeats failures.
    pub(super) fn is_settled(&self, store: &Store, test: &Test) -> bool {
        !self.is_needed(store, test)
            || store.outcome(test).is_some() && self.problem(test).is_none()
    }

    /// etcd is needed only to judge a test that the server has failed or skipped.
    fn is_needed(&self, store: &Store, test: &Test) -> bool {
        let [server, _] = &self.stores;
        let is_in_doubt = matches!(server.outcome(test), Some(Outcome::Fail | Outcome::Skip));
        !self.list.leaves_out(&test.id()) && (std::ptr::eq(store, server) || is_in_doubt)
    }

    pub(super) fn has_time(&self) -> bool {
        self.deadline.is_none_or(|deadline| wait::now() < deadline)
    }

    fn problem(&self, test: &Test) -> Option<&'static str> {
        let [server, etcd] = self.stores.each_ref().map(|store| store.outcome(test));
        judge(etcd, server, self.list.explains_failure(&test.id()))
    }

    /// Prints the counts by package, and fails unless the server did as well as etcd.
    pub(super) fn finish(&self) -> Result<()> {
        say(
            "\nPassed, failed and skipped tests; etcd runs those that the server has not passed:\n",
        );
        say("| package | tests | left out | the server | etcd |\n|---|---|---|---|---|");
        for tests in self.tests.chunk_by(|a, b| a.package == b.package) {
            say(&self.row(&tests[0].package, tests));
        }
        say(&format!("{}\n", self.row("all", &self.tests)));
        for store in &self.stores {
            let folder = store.folder.display();
            say(&format!(
                "outcomes and logs of {}: {folder}",
                store.program.name
            ));
        }
        let (mut problems, mut missing) = (0, 0);
        for test in self.not_left_out(&self.tests) {
            if let Some(problem) = self.problem(test) {
                say(&format!("{problem}: {}", test.id()));
                problems += 1;
            } else if self.stores.iter().any(|store| self.is_due(store, test)) {
                missing += 1;
            }
        }
        ensure!(
            problems + missing == 0,
            "{problems} tests went wrong, and {missing} have yet to run"
        );
        Ok(())
    }

    fn not_left_out<'a>(&self, tests: &'a [Test]) -> Vec<&'a Test> {
        let is_run = |test: &&Test| !self.list.leaves_out(&test.id());
        tests.iter().filter(is_run).collect()
    }

    fn row(&self, title: &str, tests: &[Test]) -> String {
        let run = self.not_left_out(tests);
        let [server, etcd] = self.stores.each_ref().map(|store| {
            let counts = WORDS.map(|(_, outcome)| {
                let ended_so = run
                    .iter()
                    .filter(|test| store.outcome(test) == Some(outcome));
                ended_so.count().to_string()
            });
            counts.join(", ")
        });
        let (all, left) = (tests.len(), tests.len() - run.len());
        format!("| {title} | {all} | {left} | {server} | {etcd} |")
    }
}

/// Says what is wrong with a test's outcomes, if anything. `None` is a test that has not run.
fn judge(etcd: Option<Outcome>, server: Option<Outcome>, explained: bool) -> Option<&'static str> {
    use Outcome::{Fail, Pass, Skip};
    match (etcd?, server?) {
        (Fail, Fail | Skip) if !explained => Some("fails on etcd, and the list gives no reason"),
        (Pass, Fail | Skip) => Some("passes only on etcd"),
        (Skip, Fail) => Some("fails only on the server"),
        _ => None,
    }
}

/// The tests of these packages, or of all, whose names contain `text`.
fn select(all: &[Test], packages: &[String], text: &str) -> Result<Vec<Test>> {
    let mut selected = Vec::new();
    for wanted in packages {
        let is_wanted = |test: &&Test| match wanted.strip_suffix("/...") {
            Some(root) => Path::new(&test.package).starts_with(root),
            None => test.package == *wanted,
        };
        let found: Vec<&Test> = all.iter().filter(is_wanted).collect();
        ensure!(!found.is_empty(), "there is no package {wanted}");
        for test in found {
            if !selected.iter().any(|known: &Test| known.id() == test.id()) {
                selected.push(test.clone());
            }
        }
    }
    if packages.is_empty() {
        selected = all.to_vec();
    }
    selected.retain(|test| test.name.contains(text));
    ensure!(!selected.is_empty(), "no test's name contains {text:?}");
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Fail, Pass, Skip};
    use super::*;

    fn test(package: &str, name: &str) -> Test {
        Test {
            package: package.to_owned(),
            name: name.to_owned(),
        }
    }

    #[test]
    fn what_passes_on_etcd_must_pass_on_the_server_whatever_the_list_says() {
        for explained in [false, true] {
            assert!(judge(Some(Pass), Some(Pass), explained).is_none());
            assert!(judge(Some(Pass), Some(Fail), explained).is_some());
            assert!(judge(Some(Pass), Some(Skip), explained).is_some());
            assert!(judge(Some(Skip), Some(Fail), explained).is_some());
        }
    }

    #[test]
    fn a_failure_on_etcd_excuses_the_server_only_with_a_reason() {
        for server in [Fail, Skip] {
            assert!(judge(Some(Fail), Some(server), false).is_some());
            assert!(judge(Some(Fail), Some(server), true).is_none());
        }
    }

    #[test]
    fn only_a_test_that_the_server_has_not_passed_is_due_on_etcd() {
        for (outcome, needs_etcd) in [(Pass, false), (Fail, true), (Skip, true)] {
            let folder = tempfile::tempdir().unwrap();
            let open = |name: &str| {
                let path = folder.path().join(name);
                fs::write(&path, name).unwrap();
                Store::open(Program::other(&path).unwrap(), folder.path()).unwrap()
            };
            let comparison = Comparison {
                stores: ["server", "etcd"].map(open),
                tests: vec![test("a", "T1")],
                list: Expected::default(),
                again: false,
                deadline: None,
            };
            let ([server, etcd], test) = (&comparison.stores, &comparison.tests[0]);
            assert!(comparison.finish().is_err());

            server.record(test, outcome, Duration::ZERO).unwrap();
            assert_eq!(comparison.is_due(etcd, test), needs_etcd);
            assert_eq!(comparison.finish().is_err(), needs_etcd);
        }
    }

    #[test]
    fn packages_are_selected_once_each_and_in_the_given_order() {
        let all = [test("a", "T1"), test("a/x", "T2"), test("ab", "T3")];
        let ids = |packages: &str, text| {
            let packages: Vec<_> = packages.split_whitespace().map(str::to_owned).collect();
            let selected = select(&all, &packages, text).ok()?;
            Some(selected.iter().map(Test::id).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(ids("ab a", "").unwrap(), "ab/T3 a/T1");
        assert_eq!(ids("a/x a/...", "").unwrap(), "a/x/T2 a/T1");
        assert_eq!(ids("", "2").unwrap(), "a/x/T2");
        assert_eq!(ids("a b", ""), None);
        assert_eq!(ids("a", "2"), None);
    }

    #[test]
    fn the_last_outcome_is_kept_for_the_same_program_only() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("server");
        let open = |content: &str| {
            fs::write(&path, content).unwrap();
            Store::open(Program::other(&path).unwrap(), folder.path()).unwrap()
        };
        let test = test("a", "with spaces");
        for outcome in [Fail, Pass] {
            open("one").record(&test, outcome, Duration::ZERO).unwrap();
        }
        assert_eq!(open("one").outcome(&test), Some(Pass));
        assert_eq!(open("two").outcome(&test), None);
    }
}
