//! Plants known bugs in the server and the operator, one at a time, and checks that tests fail.
//!
//!     tree --copy--> cache/planted/tree --patch--> build --> the suite named in it --> must fail
//!
//! A patch is a file in `e2e/planted`: a line `Bug: DESCRIPTION`, a line `Caught-by: SUITE, ...`,
//! then a unified diff. SUITE is `diff`, `nemesis` or a suite of `e2e/tests`, and every named
//! suite must catch the bug. An optional line `Faults: ...` selects the nemesis's faults. A bug in
//! the operator's planner names only `operator-sim`, one in the archiver only `archive-seeds`, one
//! that stops slow members only `slow-sim`, one in resumed watchers `watch-seeds`, and one in the
//! rules on wrong data only `administrator` or `administrator-sim`. A bug in watches, compaction or
//! leases also names `faults-sim`, the simulation with faults.
//!
//! Promises: the working tree is never patched. Each suite first runs without a patch, and its
//! failures count only if it has passed there. The run fails if a patch does not apply or compile,
//! if a suite misses the bug, or if a suite fails before comparing anything. The copy and its
//! target folder are kept, so that the next patch builds quickly.

mod judge;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_testkit::part;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::judge::{Found, Judge, run_checked};
use crate::host::{paths, tools};
use crate::progress::{Progress, say};
use crate::suites;

/// Two files in the folder of the [`Workplace`].
const OUTCOMES: &str = "outcomes.json";
const SOUND_JUDGES: &str = "sound-judges.json";
const REPORT_HEAD: &str = "# Planted bugs

`make planted` applies each patch in `e2e/planted` to a copy of the source, one at a time, and every
suite that the patch names must fail, after it has passed without the patch. The last column shows
where it failed.

`diff` runs its fixed edge cases (`edges`) and 10 random scripts of 1,000 operations from seed 1
(`random`). One of the two must catch the bug. The nemesis runs for at most ten minutes.

";

/// Arguments of `ballast-e2e planted`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only patches whose name contains this.
    #[arg(long)]
    name: Option<String>,
    /// Skip the bugs that were caught with the current sources, and the suites that passed on them.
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

    fn judges(&self) -> impl Iterator<Item = Judge> {
        self.suites().map(|suite| Judge {
            suite: suite.to_owned(),
            faults: self.faults.clone().filter(|_| suite == "nemesis"),
        })
    }
}

/// Whether the check belongs to the suite.
fn is_check_of(suite: &str, check: &str) -> bool {
    match suite {
        "diff" => ["edges", "random"].contains(&check),
        _ => suite == check,
    }
}

/// The copy of the sources that is patched, with its build and the results of earlier runs.
struct Workplace {
    root: PathBuf,
    folder: PathBuf,
    /// Identifies the sources in `root`.
    tree: String,
}

/// Plants each bug and prints where the suites caught it.
pub fn run(args: &Args) -> Result<()> {
    let root = paths::repository();
    let mut plants = part::of(read_patches(&root, args.name.as_deref())?);
    ensure!(!plants.is_empty(), "no patch matches");
    tools::ensure(&["etcd"], &Progress::new())?;
    let workplace = Workplace {
        folder: paths::cache()?.join("planted"),
        tree: suites::tree_id(&root)?,
        root,
    };
    fs::create_dir_all(&workplace.folder)?;

    let mut outcomes: Vec<Outcome> = workplace.load(OUTCOMES);
    if args.resume {
        let is_caught = |outcome: &&Outcome| outcome.tree == workplace.tree && outcome.caught();
        for known in outcomes.iter().filter(is_caught) {
            plants.retain(|plant| plant.name != known.plant.name);
        }
    }
    let sound_judges = workplace.run_controls(&plants, args.resume)?;

    let mut missed = Vec::new();
    for plant in plants {
        say(&format!("== {}: {}", plant.name, plant.bug));
        let (found, failure) = match workplace.plant_and_test(&plant, &sound_judges) {
            Ok(found) => (found, None),
            Err(error) => (Vec::new(), Some(format!("{error:#}"))),
        };
        let outcome = Outcome {
            plant,
            tree: workplace.tree.clone(),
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
        outcomes.retain(|earlier| earlier.plant.name != outcome.plant.name);
        outcomes.push(outcome);
        workplace.save(OUTCOMES, &outcomes)?;
    }
    workplace.reset()?;

    let table = table(&read_patches(&workplace.root, None)?, &outcomes);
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

impl Workplace {
    /// A file that is missing or damaged only means that its work is done again.
    fn load<T: DeserializeOwned + Default>(&self, name: &str) -> T {
        let bytes = fs::read(self.folder.join(name)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn save(&self, name: &str, value: &impl Serialize) -> Result<()> {
        let path = self.folder.join(name);
        fs::write(&path, serde_json::to_vec_pretty(value)?)
            .with_context(|| format!("write {}", path.display()))
    }

    fn copy(&self) -> PathBuf {
        self.folder.join("tree")
    }

    /// Brings the copy up to date, which undoes the last patch.
    fn reset(&self) -> Result<()> {
        copy(&self.root, &self.copy())
    }

    fn ask(&self, judge: &Judge) -> Result<Found> {
        judge.run(&self.copy(), &self.folder.join("target"))
    }

    /// Runs the judges of these patches without any patch, and returns those that pass.
    fn run_controls(&self, plants: &[Patch], resume: bool) -> Result<BTreeSet<Judge>> {
        let (tree, mut sound): (String, BTreeSet<Judge>) = self.load(SOUND_JUDGES);
        if !resume || tree != self.tree {
            sound.clear();
        }

        self.reset()?;
        let needed: BTreeSet<Judge> = plants.iter().flat_map(Patch::judges).collect();
        for judge in &needed - &sound {
            say(&format!("== {judge}, without a patch"));
            match self.ask(&judge) {
                Ok(found) if found.iter().all(|(_, place)| place.is_none()) => {
                    sound.insert(judge);
                }
                Ok(_) => say(&format!("{judge} FAILED without a patch")),
                Err(error) => say(&format!("{judge} FAILED without a patch: {error:#}")),
            }
            self.save(SOUND_JUDGES, &(&self.tree, &sound))?;
        }
        Ok(sound)
    }

    fn plant_and_test(&self, plant: &Patch, sound_judges: &BTreeSet<Judge>) -> Result<Found> {
        if let Some(judge) = plant.judges().find(|judge| !sound_judges.contains(judge)) {
            bail!("{judge} fails without the patch too");
        }

        self.reset()?;
        let mut apply = Command::new("git");
        apply
            .arg("apply")
            .arg(&plant.path)
            .current_dir(self.copy())
            // Keep git from treating the copy as part of a repository that contains the cache.
            .env("GIT_CEILING_DIRECTORIES", &self.folder);
        run_checked(apply, "the patch does not apply")?;

        let mut found = Found::new();
        for judge in plant.judges() {
            found.extend(self.ask(&judge)?);
        }
        Ok(found)
    }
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
    // In this order, a part of the run needs few runs without a patch.
    patches.sort_by(|a, b| (&a.caught_by, &a.name).cmp(&(&b.caught_by, &b.name)));
    Ok(patches)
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
    fn a_suite_that_fails_without_a_patch_catches_nothing() {
        let workplace = Workplace {
            root: PathBuf::new(),
            folder: PathBuf::new(),
            tree: String::new(),
        };
        let sound = plant("a", "diff, nemesis").judges().collect();
        let with_other_faults = Patch {
            faults: Some("kill".to_owned()),
            ..plant("b", "diff, nemesis")
        };

        let refusal = workplace.plant_and_test(&with_other_faults, &sound);
        let expected = "nemesis with kill fails without the patch too";
        assert_eq!(refusal.unwrap_err().to_string(), expected);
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
}
