//! Tests the record and `.ci/candidate` in real repositories.

use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::host::{command, paths};
use crate::suites::list::{gate, named};

const FILE: &str = "record.jsonl";
/// Stands in for the Makefile of a candidate, and shows what a run would see.
const MAKEFILE: &str = "test-full:\n\t@echo \"$$(cat src/code) $$(ls src | xargs) \
                        [$(MINUTES)] [$(KEYS)] [$(BALLAST_NO_SKIPS)] $(CANDIDATE_RECORD)\"\n";

/// A folder with a repository in `clone`, and room for a cache and further clones.
struct Project(TempDir);

impl Project {
    fn new() -> Self {
        let project = Self(tempfile::tempdir().unwrap());
        fs::create_dir(project.root()).unwrap();
        fs::write(project.root().join("Makefile"), MAKEFILE).unwrap();
        let script = paths::repository().join(".ci/candidate");
        project.commit(&format!(
            "git init; mkdir .ci src docs; cp '{}' .ci; echo first >src/code",
            script.display()
        ));
        project
    }

    fn root(&self) -> PathBuf {
        self.0.path().join("clone")
    }

    fn shell(&self, script: &str) -> Result<String> {
        let mut shell = Command::new("sh");
        shell
            .env_clear()
            .env("PATH", std::env::var("PATH").unwrap())
            .env("BALLAST_CACHE", self.0.path().join("cache"));
        command::stdout(shell.args(["-ec", script]).current_dir(self.root()))
    }

    /// Commits what the script does, together with the record.
    fn commit(&self, script: &str) {
        let commit = "git add -A; git -c user.name=test -c user.email=test@example.com \
                      commit --allow-empty -m x";
        self.shell(&format!("{script}; {commit}")).unwrap();
    }

    fn record(&self) -> Record {
        Record::open(&self.root().join(FILE), &self.root()).unwrap()
    }

    /// The record as a run has it, in a checkout of the commit under test.
    fn begin_run(&self) -> Record {
        self.shell(&format!(".ci/candidate {FILE}")).unwrap();
        let checkout = self.0.path().join("cache/candidate/tree");
        let record = Record::open(&self.root().join(FILE), &checkout).unwrap();
        record.begin_run().unwrap();
        record
    }

    fn mend(&self, named: &[&str]) -> Result<Vec<String>> {
        let named: Vec<String> = named.iter().map(|name| (*name).to_owned()).collect();
        self.record().mend(&suites(), &named)
    }

    /// Commits the record first, as a release does.
    fn refusal_of_release(&self) -> Option<String> {
        self.commit("true");
        let error = self.record().check(&suites()).err()?;
        Some(error.to_string())
    }
}

fn suites() -> [Suite; 3] {
    ["tutorial", "diff", "soak"].map(|name| named(name).unwrap())
}

fn end_with_seed(record: &Record, name: &str, passed: bool, seed: Option<u64>) {
    let ended = Ended {
        suite: named(name).unwrap(),
        passed,
        seed,
        took: Duration::from_secs(7),
        compiling: Duration::ZERO,
        log: PathBuf::new(),
    };
    record.add(&ended).unwrap();
}

fn end(record: &Record, name: &str, passed: bool) {
    end_with_seed(record, name, passed, seed(record, name));
}

fn pass_all_due(record: &Record) {
    for name in due(record) {
        end(record, name, true);
    }
}

fn seed(record: &Record, name: &str) -> Option<u64> {
    record.seed(&named(name).unwrap()).unwrap()
}

fn due(record: &Record) -> Vec<&'static str> {
    let due = record.due(&suites()).unwrap();
    due.iter().map(|suite| suite.name).collect()
}

fn standing(record: &Record, name: &str) -> &'static str {
    record.read().unwrap().standing(&named(name).unwrap())
}

#[test]
fn a_narrowed_run_records_nothing() {
    let project = Project::new();
    let narrowed = project.shell(&format!("BALLAST_MOVE_SEEDS=7 .ci/candidate {FILE}"));
    let refusal = narrowed.unwrap_err().to_string();
    assert!(refusal.contains("unset BALLAST_MOVE_SEEDS"), "{refusal}");

    project.shell("echo edit >src/code").unwrap();
    let refusal = project.record().begin_run().unwrap_err().to_string();
    assert!(refusal.contains("only a clean checkout"), "{refusal}");
    assert!(!project.root().join(FILE).exists());
}

#[test]
fn a_run_sees_only_the_recorded_commit_and_none_of_the_targets_settings() {
    let project = Project::new();
    project.begin_run();
    project.commit("echo second >src/code");
    project
        .shell("touch src/new ../cache/candidate/tree/src/left; echo third >src/code")
        .unwrap();

    let run = format!("KEYS=10 MAKEFLAGS=KEYS=10 MINUTES=5 .ci/candidate {FILE}");
    let printed = project.shell(&run).unwrap();
    let record = project.root().canonicalize().unwrap().join(FILE);
    let expected = format!("first code [5] [] [1] {}", record.display());
    assert_eq!(printed.lines().last().unwrap(), expected);
}

#[test]
fn another_seed_erases_no_failure() {
    let project = Project::new();
    let record = project.begin_run();
    let failed_seed = seed(&record, "diff");
    end(&record, "diff", false);

    project.commit("echo second >src/code");
    project.record().name_candidate().unwrap();
    let record = project.begin_run();
    end_with_seed(&record, "diff", true, failed_seed.map(|seed| seed + 1));
    assert_eq!(standing(&record, "diff"), "failed");
    assert_eq!(seed(&record, "diff"), failed_seed);
    assert_eq!(due(&record), ["tutorial", "soak", "diff"]);

    end(&record, "diff", true);
    assert_eq!(standing(&record, "diff"), "passed");
    assert_ne!(seed(&record, "diff"), failed_seed);
}

#[test]
fn a_pass_without_a_change_of_the_sources_is_unsteady() {
    let project = Project::new();
    let record = project.begin_run();
    end(&record, "diff", false);
    pass_all_due(&record);
    assert_eq!(standing(&record, "diff"), "unsteady");
    assert!(due(&record).is_empty());
    assert!(record.ensure_no_doubt(&suites()).is_err());

    // Neither prose nor a change that was taken back explains a pass.
    project.commit("echo second >src/code; echo text >docs/tutorial.md");
    project.mend(&["soak"]).unwrap();
    project.commit("echo first >src/code");
    project.mend(&["diff"]).unwrap();
    pass_all_due(&project.begin_run());
    let refusal = project.refusal_of_release().unwrap();
    assert!(
        refusal.ends_with(":\n  diff counts as unsteady"),
        "{refusal}"
    );

    project.commit("echo third >src/code");
    assert_eq!(project.mend(&["soak"]).unwrap(), ["diff", "soak"]);
    pass_all_due(&project.begin_run());
    assert_eq!(project.refusal_of_release(), None);

    let report = project.record().report(&suites()).unwrap();
    let (_, failures) = report.split_once("Every failed run").unwrap();
    assert!(failures.contains("| diff "), "{report}");
}

#[test]
fn a_mend_that_is_taken_back_takes_its_pass_with_it() {
    let project = Project::new();
    end(&project.begin_run(), "diff", false);
    project.commit("echo second >src/code");
    project.mend(&["soak"]).unwrap();
    pass_all_due(&project.begin_run());

    project.commit("echo first >src/code");
    assert_eq!(project.mend(&["soak"]).unwrap(), ["diff", "soak"]);
    let record = project.begin_run();
    pass_all_due(&record);
    assert_eq!(standing(&record, "diff"), "unsteady");
}

#[test]
fn no_order_of_two_clones_lines_hides_a_failure() {
    for is_mended in [false, true] {
        // The other clone passes on the candidate. This one fails there, or on a mend.
        let project = Project::new();
        end(&project.begin_run(), "diff", true);
        let path = project.root().join(FILE);
        let text = fs::read_to_string(&path).unwrap();
        let (candidate, pass) = text.split_once('\n').unwrap();
        fs::write(&path, candidate).unwrap();

        if is_mended {
            project.commit("echo second >src/code");
            project.mend(&["diff"]).unwrap();
        }
        let record = project.begin_run();
        end(&record, "diff", false);
        let own = fs::read_to_string(&path).unwrap();

        for place in 1..=own.lines().count() {
            let mut lines: Vec<&str> = own.lines().collect();
            lines.insert(place, pass);
            fs::write(&path, lines.join("\n")).unwrap();
            assert_ne!(standing(&record, "diff"), "passed", "{lines:#?}");
        }
    }
}

#[test]
fn a_failure_on_a_commit_that_no_longer_exists_needs_a_mend_like_any_other() {
    let project = Project::new();
    end(&project.begin_run(), "diff", false);
    project.commit("git checkout --orphan squashed");
    project.record().name_candidate().unwrap();
    project.shell("rm -rf ../cache").unwrap();
    let record = project.begin_run();
    pass_all_due(&record);
    assert_eq!(standing(&record, "diff"), "unsteady");

    project.commit("echo second >src/code");
    project.mend(&["soak"]).unwrap();
    pass_all_due(&project.begin_run());
    assert_eq!(project.refusal_of_release(), None);
}

#[test]
fn another_number_of_parts_makes_all_parts_due() {
    let project = Project::new();
    let record = project.begin_run();
    end(&record, "nemesis_1", true);

    let mut part = named("nemesis_1").unwrap();
    assert!(record.due(&[part]).unwrap().is_empty());
    part.part.count += 1;
    assert_eq!(record.due(&[part]).unwrap().len(), 1);
}

#[test]
fn a_new_clone_goes_on_where_the_record_ends() {
    let project = Project::new();
    let record = project.begin_run();
    end(&record, "diff", true);
    end(&record, "tutorial", false);
    let (candidate, seed_of_soak) = (record.head.clone(), seed(&record, "soak"));
    project.commit("echo second >src/code");

    // The new machine has no cache, and its Git writes other line ends.
    let replace = "cd ..; mv clone old; git clone old clone; rm -rf old cache; cd clone";
    let as_saved = format!("sed -i 's/$/\\r/' {FILE}; truncate -s -2 {FILE}");
    project.shell(&format!("{replace}; {as_saved}")).unwrap();
    let record = project.begin_run();

    assert_eq!(record.head, candidate);
    assert_eq!(due(&record), ["soak", "tutorial"]);
    assert_eq!(seed(&record, "soak"), seed_of_soak);
    assert_ne!(seed(&record, "diff"), seed_of_soak);
    let expected_times = record.expected_times(&suites()).unwrap();
    assert_eq!(expected_times["diff"].as_secs(), 7);

    end(&record, "soak", true);
    assert_eq!(due(&record), ["tutorial"]);
}

#[test]
fn a_mend_repeats_the_failed_and_the_named_suites_with_their_seeds() {
    let project = Project::new();
    let before = project.begin_run();
    let seeds = |record: &Record| ["diff", "soak"].map(|name| seed(record, name));
    let first_seeds = seeds(&before);
    end(&before, "tutorial", true);
    end(&before, "diff", false);
    end(&before, "soak", true);

    project.commit("echo second >src/code");
    for named in [&[][..], &["saok"], &[""]] {
        assert!(project.mend(named).is_err(), "{named:?}");
    }
    assert_eq!(project.mend(&["soa"]).unwrap(), ["diff", "soak"]);
    assert!(before.begin_run().is_err());

    // This run of the old commit ends after the mend.
    end(&before, "soak", true);
    assert_eq!(standing(&before, "soak"), "missing");

    let after = project.begin_run();
    assert_eq!(
        (due(&after), seeds(&after)),
        (vec!["diff", "soak"], first_seeds)
    );
    pass_all_due(&after);
    assert_eq!(project.refusal_of_release(), None);
}

#[test]
fn a_release_needs_every_suite_on_todays_sources_and_guides() {
    let project = Project::new();
    let assert_refused = |reason: &str| {
        let refusal = project.refusal_of_release().unwrap();
        assert!(refusal.contains(reason), "{refusal}");
    };
    assert_refused("names no candidate");
    let record = project.begin_run();
    assert_refused("soak counts as missing");
    pass_all_due(&record);

    project.commit("echo text >docs/tested.md; mkdir docs/benchmarks; touch docs/benchmarks/a.svg");
    assert_eq!(project.refusal_of_release(), None);
    assert!(project.mend(&[]).is_err());

    for file in ["src/code", FILE] {
        project.shell(&format!("echo >>{file}")).unwrap();
        let refusal = project.record().check(&suites()).unwrap_err().to_string();
        assert!(
            refusal.contains(&format!("{file} has changes")),
            "{refusal}"
        );
        project.shell("git reset --hard").unwrap();
    }

    project.commit("echo text >docs/tutorial.md");
    assert_refused("a guide of tutorial has changed");
    assert_eq!(project.mend(&[]).unwrap(), ["tutorial"]);
    end(&project.begin_run(), "tutorial", false);
    assert_refused("tutorial counts as failed");

    // A source that becomes a page is a change of the sources.
    project.commit("git mv src/code src/code.md");
    assert_refused("src/code has changed");
}

#[test]
fn a_mend_of_the_harness_repeats_all_parts_of_a_failed_suite() {
    let project = Project::new();
    end(&project.begin_run(), "nemesis_2", false);
    let mend = || project.record().mend(&gate(), &["soak".to_owned()]);

    project.shell("echo second >src/code").unwrap();
    let refusal = mend().unwrap_err().to_string();
    assert!(refusal.contains("commit src/code first"), "{refusal}");
    project.commit("true");
    assert_eq!(mend().unwrap(), ["nemesis_2", "soak"]);

    project.commit("mkdir e2e; touch e2e/list");
    let expected = ["nemesis_1", "nemesis_2", "nemesis_3", "soak"];
    assert_eq!(mend().unwrap(), expected);
}

#[test]
fn a_history_that_was_rewritten_or_cut_is_refused() {
    let project = Project::new();
    pass_all_due(&project.begin_run());
    let run = |first: &str| {
        let refusal = project.shell(&format!("{first}; .ci/candidate {FILE}"));
        refusal.unwrap_err().to_string()
    };

    project.commit("git checkout --orphan squashed");
    for refusal in [project.refusal_of_release().unwrap(), run("true")] {
        assert!(refusal.contains("not in this branch"), "{refusal}");
    }

    project.record().name_candidate().unwrap();
    project.commit("true");
    let refusal = run("git clone --depth=1 \"file://$PWD\" ../shallow; cd ../shallow");
    assert!(refusal.contains("--unshallow"), "{refusal}");
}

#[test]
fn a_damaged_record_is_named_and_left_alone() {
    let project = Project::new();
    project.begin_run();
    project.shell(&format!("echo ======= >>{FILE}")).unwrap();
    let damaged = fs::read(project.root().join(FILE)).unwrap();

    let refusal = project.record().name_candidate().unwrap_err().to_string();
    assert!(refusal.starts_with("line 2 of"), "{refusal}");
    assert_eq!(fs::read(project.root().join(FILE)).unwrap(), damaged);
}
