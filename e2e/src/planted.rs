//! Plants known bugs in the server and the operator, one at a time, and checks that tests fail.
//!
//!     tree --copy--> cache/planted/tree --patch--> build --> the suite named in it --> must fail
//!
//! A patch is a file in `e2e/planted`: a line `Bug: DESCRIPTION`, a line `Caught-by: SUITE, ...`,
//! then a unified diff. SUITE is `diff`, `nemesis` or a suite of `e2e/tests`, and every named
//! suite must catch the bug. An optional line `Faults: ...` selects the nemesis's faults. A bug in
//! the operator's planner names only `operator-sim`, one in the archiver only `archive-seeds`, one
//! that stops slow members only `slow-sim`, one in resumed watchers only `watch-seeds`, and one in
//! the rules on wrong data only `administrator`.
//!
//! Promises: the working tree is never patched. The run fails if a patch does not apply or compile,
//! if a suite misses the bug, or if a suite fails before comparing anything. The copy and its
//! target folder are kept, so that the next patch builds quickly.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_testkit::part;
use serde::{Deserialize, Serialize};

use crate::host::{paths, tools};
use crate::progress::{Progress, say};
use crate::{suites, wait};

/// The number of random scripts that `diff` runs, and their length.
const DIFF_SEEDS: &str = "10";
const DIFF_OPS: &str = "1000";
/// The archive's seeded test must catch a bug within this many seeds.
const ARCHIVE_SEEDS: &str = "20";
/// The simulation of slow members must catch a bug within this many seeds, as many as CI runs.
const SLOW_SEEDS: &str = "24";
/// The operator's simulation must catch a bug within this many histories, as CI plays them.
const HISTORIES: &str = "10000";
/// A suite that runs longer is killed, and the bug counts as missed.
const SUITE_TIMEOUT: Duration = Duration::from_mins(20);
/// The nemesis must catch a bug within this time.
const NEMESIS_MINUTES: &str = "10";
const SHOWN_BYTES_MAX: usize = 4_000;
const REPORT_HEAD: &str = "# Planted bugs

`make planted` applies each patch in `e2e/planted` to a copy of the source, one at a time, and every
suite that the patch names must fail. The last column shows where it did.

`diff` runs its fixed edge cases (`edges`) and 10 random scripts of 1,000 operations from seed 1
(`random`). One of the two must catch the bug. The nemesis runs for at most ten minutes.

";

/// Arguments of `ballast-e2e planted`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only patches whose name contains this.
    #[arg(long)]
    name: Option<String>,
    /// Skip bugs that were already caught with the current sources.
    #[arg(long)]
    resume: bool,
    /// Write the results to this file, as Markdown.
    #[arg(long)]
    report: Option<PathBuf>,
}

/// One patch.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Patch {
    name: String,
    #[serde(skip)]
    path: PathBuf,
    bug: String,
    caught_by: String,
    /// The nemesis's `--fault` list.
    #[serde(default)]
    faults: Option<String>,
}

/// For each check that ran, its name and where it caught the bug, if it did.
type Found = Vec<(String, Option<String>)>;

/// The result for one patch. It is saved, so that a partial run can still report all patches.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Outcome {
    plant: Patch,
    /// Identifies the sources that were patched.
    tree: String,
    found: Found,
    failure: Option<String>,
}

impl Outcome {
    /// Whether every named suite caught the bug. For `diff`, one of its two checks is enough.
    fn caught(&self) -> bool {
        let by = |suite: &str| {
            (self.found.iter()).any(|(check, when)| when.is_some() && is_check_of(suite, check))
        };
        self.failure.is_none() && self.plant.suites().all(by)
    }

    fn text(&self) -> String {
        if let Some(failure) = &self.failure {
            let line = failure.lines().next().unwrap_or_default();
            return format!("FAILED: {line}");
        }
        let places: Vec<String> = self
            .found
            .iter()
            .map(|(check, when)| format!("{check}: {}", when.as_deref().unwrap_or("not found")))
            .collect();
        places.join("; ")
    }
}

impl Patch {
    fn suites(&self) -> impl Iterator<Item = &str> {
        self.caught_by.split(',').map(str::trim)
    }
}

/// Whether the check belongs to the suite.
fn is_check_of(suite: &str, check: &str) -> bool {
    match suite {
        "diff" => ["edges", "random"].contains(&check),
        _ => suite == check,
    }
}

/// Plants each bug and prints where the suites caught it.
pub fn run(args: &Args) -> Result<()> {
    let root = paths::repository();
    if read_patches(&root, args.name.as_deref())?.is_empty() {
        bail!("no patch matches");
    }
    tools::ensure(&["etcd"], &Progress::new())?;
    let folder = paths::cache()?.join("planted");
    fs::create_dir_all(&folder)?;
    let tree = suites::tree_id(&root)?;
    let record = folder.join("outcomes.json");
    let mut outcomes: Vec<Outcome> = fs::read(&record)
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default();
    let mut missed = Vec::new();
    for plant in part::of(read_patches(&root, args.name.as_deref())?) {
        let known = outcomes
            .iter()
            .find(|o| o.plant.name == plant.name && o.tree == tree && o.caught());
        if let (true, Some(known)) = (args.resume, known) {
            say(&format!("{}: already caught: {}", plant.name, known.text()));
            continue;
        }
        say(&format!("== {}: {}", plant.name, plant.bug));
        let (found, failure) = match plant_and_test(&root, &folder, &plant) {
            Ok(found) => (found, None),
            Err(error) => (Vec::new(), Some(format!("{error:#}"))),
        };
        let outcome = Outcome {
            plant,
            tree: tree.clone(),
            found,
            failure,
        };
        if let Some(failure) = &outcome.failure {
            say(failure);
        }
        say(&format!("{}: {}", outcome.plant.name, outcome.text()));
        if !outcome.caught() {
            missed.push(outcome.plant.name.clone());
        }
        outcomes.retain(|o| o.plant.name != outcome.plant.name);
        outcomes.push(outcome);
        fs::write(&record, serde_json::to_vec_pretty(&outcomes)?)?;
    }
    // Undo the last patch.
    copy(&root, &folder.join("tree"))?;
    let table = table(&read_patches(&root, None)?, &outcomes);
    say(&table);
    if let Some(path) = &args.report {
        let text = format!("{REPORT_HEAD}{table}");
        fs::write(path, text).with_context(|| format!("write {}", path.display()))?;
    }
    if !missed.is_empty() {
        bail!("planted bugs not caught: {}", missed.join(", "));
    }
    Ok(())
}

fn read_patches(root: &Path, name: Option<&str>) -> Result<Vec<Patch>> {
    let folder = root.join("e2e/planted");
    let mut patches = Vec::new();
    for entry in fs::read_dir(&folder).with_context(|| folder.display().to_string())? {
        let path = entry?.path();
        if path
            .extension()
            .is_none_or(|extension| extension != "patch")
        {
            continue;
        }
        let stem = path.file_stem().context("the patch has no file name")?;
        let text = fs::read_to_string(&path)?;
        let field = |field: &str| {
            let mut lines = text.lines();
            let found = lines.find_map(|line| line.strip_prefix(field));
            let found = found.with_context(|| format!("{}: no {field}", path.display()))?;
            anyhow::Ok(found.trim().to_owned())
        };
        let plant = Patch {
            name: stem.to_string_lossy().into_owned(),
            bug: field("Bug:")?,
            caught_by: field("Caught-by:")?,
            faults: field("Faults:").ok(),
            path: path.clone(),
        };
        if name.is_none_or(|name| plant.name.contains(name)) {
            patches.push(plant);
        }
    }
    patches.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(patches)
}

fn plant_and_test(root: &Path, folder: &Path, plant: &Patch) -> Result<Found> {
    let tree = folder.join("tree");
    copy(root, &tree)?;
    let mut apply = Command::new("git");
    apply
        .arg("apply")
        .arg(&plant.path)
        .current_dir(&tree)
        // Keep git from treating the copy as part of a repository that contains the cache.
        .env("GIT_CEILING_DIRECTORIES", folder);
    run_checked(apply, "the patch does not apply")?;
    let target = folder.join("target");
    let seeded = match plant.caught_by.as_str() {
        // Only the random histories: a scripted scenario knows where to look.
        "operator-sim" => Some(["--test=sim", "random_histories", "history "]),
        "slow-sim" => Some(["--test=sim", "a_slow_majority", "SEED="]),
        "archive-seeds" => Some(["--lib", "archive::tests::", "seed "]),
        "administrator" => Some(["--test=cluster", "administrator::a_few", "SEED="]),
        "watch-seeds" => Some(["--lib", "watch::tests::resumed::", "seed "]),
        _ => None,
    };
    if let Some(seeded) = seeded {
        let found = by_seeded_test(&tree, &target, seeded)?;
        return Ok(vec![(plant.caught_by.clone(), found)]);
    }
    let mut build = Command::new("cargo");
    build
        // `--workspace` selects the same dependency features as every other build.
        .args(["build", "--workspace", "--locked", "--bin", "ballast"])
        .current_dir(&tree)
        .env("CARGO_TARGET_DIR", &target);
    run_checked(build, "the planted server does not compile")?;
    let server = target.join("debug/ballast");
    let mut found = Found::new();
    for suite in plant.suites() {
        match suite {
            "diff" => found.extend(by_diff(&server)?),
            "nemesis" => {
                let mut nemesis = Command::new(std::env::current_exe()?);
                nemesis.args(["nemesis", "--minutes", NEMESIS_MINUTES]);
                if let Some(faults) = &plant.faults {
                    nemesis.args(["--fault", faults]);
                }
                let started = wait::now();
                let when = failure_place(nemesis, &server, "window ")?;
                let when = when.map(|when| format!("{when}, {} s", started.elapsed().as_secs()));
                found.push((suite.to_owned(), when));
            }
            test => {
                let when = failure_place(suites::command(test)?, &server, "round ")?;
                found.push((test.to_owned(), when));
            }
        }
    }
    Ok(found)
}

/// `tests` selects a cargo target and tests in it. Their failures name a number after `unit`.
fn by_seeded_test(
    tree: &Path,
    target: &Path,
    [tests, filter, unit]: [&str; 3],
) -> Result<Option<String>> {
    let cargo_test = |argument: &str| {
        let mut command = Command::new("cargo");
        command
            .args(["test", "--workspace", "--locked", tests, argument])
            .current_dir(tree)
            .env("CARGO_TARGET_DIR", target)
            .env("BALLAST_HISTORIES", HISTORIES)
            .env("BALLAST_SIM_SEEDS", SLOW_SEEDS)
            .env("BALLAST_ARCHIVE_SEEDS", ARCHIVE_SEEDS);
        command
    };
    run_checked(cargo_test("--no-run"), "the planted code does not compile")?;
    failure_place(cargo_test(filter), &target.join("debug/ballast"), unit)
}

fn by_diff(server: &Path) -> Result<Found> {
    let diff = |arguments: &[&str]| -> Result<Option<String>> {
        let mut suite = Command::new(std::env::current_exe()?);
        suite
            .args(["diff", "--fail-fast", "--jobs=1", "--seed=1"])
            .args(arguments);
        failure_place(suite, server, "operation ")
    };
    Ok(vec![
        ("edges".to_owned(), diff(&["--seeds=0"])?),
        (
            "random".to_owned(),
            diff(&["--without-edges", "--seeds", DIFF_SEEDS, "--ops", DIFF_OPS])?,
        ),
    ])
}

/// Runs a suite and returns where it failed, or `None` if it passed. The suite's output names the
/// place as `unit` and a number.
fn failure_place(mut suite: Command, server: &Path, unit: &str) -> Result<Option<String>> {
    let (reader, writer) = std::io::pipe()?;
    let mut child = suite
        .env("BALLAST_BIN", server)
        // The suite must find the bug, and not the server's own assertions.
        .env(ballast_testkit::process::ASSERT_ALL, "0")
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0)
        .spawn()?;
    // The command holds write ends of the pipe, which would keep it open.
    drop(suite);
    let reading = std::thread::spawn(move || std::io::read_to_string(reader));
    let end = wait::now() + SUITE_TIMEOUT;
    let group = rustix::process::Pid::from_child(&child);
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if wait::now() >= end {
            rustix::process::kill_process_group(group, rustix::process::Signal::KILL)?;
            child.wait()?;
            bail!("the suite did not end within {SUITE_TIMEOUT:?}");
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    let output = reading
        .join()
        .map_err(|_| anyhow::anyhow!("reading the suite's output failed"))??;
    if status.success() {
        return Ok(None);
    }
    let shown: String = output.chars().take(SHOWN_BYTES_MAX).collect();
    say(&shown);
    let found = output.lines().rev().find_map(|line| place(line, unit));
    match found {
        Some(place) => Ok(Some(place)),
        None if output.contains("panicked at") => Ok(Some("yes".to_owned())),
        None => bail!("the suite failed before it compared anything"),
    }
}

/// Extracts a place such as "seed 3, operation 71" from a line of output.
fn place(line: &str, unit: &str) -> Option<String> {
    for phrase in ["at the end", "after a restart"] {
        if line.contains(phrase) && (line.contains("seed ") || line.contains("edges")) {
            return Some(phrase.to_owned());
        }
    }
    let number = |unit: &str| -> Option<String> {
        let rest = line.split_once(unit)?.1;
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        (!digits.is_empty()).then(|| format!("{unit}{digits}"))
    };
    let found = number(unit)?;
    Some(match number("seed ") {
        Some(seed) => format!("{seed}, {found}"),
        None => found,
    })
}

fn run_checked(mut command: Command, what: &str) -> Result<()> {
    let output = command.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        bail!("{what}:\n{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// Mirrors the repository's files into `tree`. Unchanged files are not rewritten, so that cargo
/// does not rebuild them.
fn copy(root: &Path, tree: &Path) -> Result<()> {
    let list = |folder: &Path, arguments: &[&str]| -> Result<BTreeSet<PathBuf>> {
        let output = Command::new("git")
            .args(arguments)
            .current_dir(folder)
            .output()?;
        if !output.status.success() {
            bail!("git: {}", String::from_utf8_lossy(&output.stderr));
        }
        let text = String::from_utf8(output.stdout)?;
        let names = text.split('\0').filter(|name| !name.is_empty());
        Ok(names.map(PathBuf::from).collect())
    };
    let wanted = list(
        root,
        &[
            "ls-files",
            "-z",
            "--cached",
            "--others",
            "--exclude-standard",
        ],
    )?;
    fs::create_dir_all(tree)?;
    for name in &wanted {
        let from = root.join(name);
        // Skip files whose deletion is not committed yet.
        let Ok(bytes) = fs::read(&from) else { continue };
        let to = tree.join(name);
        if fs::read(&to).is_ok_and(|there| there == bytes) {
            continue;
        }
        fs::create_dir_all(to.parent().context("the path has no parent")?)?;
        fs::write(&to, bytes).with_context(|| to.display().to_string())?;
        fs::set_permissions(&to, fs::metadata(&from)?.permissions())?;
    }
    let mut folders = vec![tree.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.is_dir() && !path.is_symlink() {
                folders.push(path);
            } else if let Ok(name) = path.strip_prefix(tree)
                && !(wanted.contains(name) && root.join(name).exists())
            {
                fs::remove_file(&path)?;
            }
        }
    }
    Ok(())
}

fn table(present: &[Patch], outcomes: &[Outcome]) -> String {
    let mut text =
        String::from("| bug | description | caught by | caught at |\n|---|---|---|---|\n");
    for plant in present {
        let outcome = outcomes.iter().find(|o| o.plant.name == plant.name);
        let found = outcome.map_or_else(|| "not planted".to_owned(), Outcome::text);
        let (name, bug, caught_by) = (&plant.name, &plant.bug, &plant.caught_by);
        let _ = writeln!(text, "| {name} | {bug} | {caught_by} | {found} |");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plant(name: &str, caught_by: &str) -> Patch {
        Patch {
            name: name.to_owned(),
            path: PathBuf::new(),
            bug: "a bug".to_owned(),
            caught_by: caught_by.to_owned(),
            faults: None,
        }
    }

    #[test]
    fn a_report_also_lists_the_patches_that_did_not_run() {
        let present = ["a", "c"].map(|name| plant(name, "diff"));
        let here = Outcome {
            plant: present[0].clone(),
            tree: String::new(),
            found: vec![("edges".to_owned(), Some("operation 3".to_owned()))],
            failure: None,
        };
        let table = table(&present, &[here]);
        let rows: Vec<_> = table.lines().skip(2).collect();
        let expected = [
            "| a | a bug | diff | edges: operation 3 |",
            "| c | a bug | diff | not planted |",
        ];
        assert_eq!(rows, expected);
    }

    #[test]
    fn every_named_suite_must_catch_the_bug() {
        let plant = plant("x", "diff, nemesis");
        let outcome = |found: &[(&str, Option<&str>)]| Outcome {
            plant: plant.clone(),
            tree: String::new(),
            found: (found.iter())
                .map(|(check, when)| ((*check).to_owned(), when.map(str::to_owned)))
                .collect(),
            failure: None,
        };
        let edges = ("edges", None);
        let random = ("random", Some("operation 7"));
        assert!(outcome(&[edges, random, ("nemesis", Some("window 3"))]).caught());
        assert!(!outcome(&[edges, random, ("nemesis", None)]).caught());
        assert!(!outcome(&[edges, random]).caught());
    }

    #[test]
    fn a_place_is_read_from_a_report() {
        let line = "seed 3: operation 71 at revision 40: Put(..)";
        assert_eq!(
            place(line, "operation "),
            Some("seed 3, operation 71".to_owned())
        );
        assert_eq!(
            place("round 12: lost", "round "),
            Some("round 12".to_owned())
        );
        assert_eq!(
            place("seed 4: at the end: x", "operation "),
            Some("at the end".to_owned())
        );
        assert_eq!(place("nothing", "operation "), None);
    }
}
