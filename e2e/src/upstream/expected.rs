//! Parses the lists in `e2e/expected` and compares a suite's outcomes with them.
//!
//! A list has one test per line, and `#` starts a comment:
//!
//!     pass NAME              runs, and passes
//!     long NAME              passes, in the long run only
//!     fail NAME     # why    runs, and fails
//!     leave PATTERN # why    is not run; a pattern of `go test -skip`
//!
//! Promises: a listed test must have the listed outcome, an unlisted test may only skip itself, and
//! every `leave` line gives a reason.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};

/// How a test ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Pass,
    Fail,
    Skip,
}

/// The entry of one test.
#[derive(Clone, Debug)]
struct Listed {
    outcome: Outcome,
    is_long: bool,
    /// The trailing comment, including its `#`.
    comment: String,
}

/// A parsed list.
#[derive(Debug, Default)]
pub struct Expected {
    /// The comments and `leave` lines above the first test.
    head: String,
    tests: BTreeMap<String, Listed>,
    skip_patterns: Vec<String>,
}

/// Which part of a list should have run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// All tests.
    Long,
    /// All tests but the `long` ones.
    Short,
    /// The tests that match a pattern from the command line.
    Filtered,
}

impl Expected {
    pub fn read(path: &Path) -> Result<Self> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        Self::parse(&text).with_context(|| path.display().to_string())
    }

    pub fn parse(text: &str) -> Result<Self> {
        let mut list = Self::default();
        for (number, whole) in text.lines().enumerate() {
            let number = number + 1;
            // `go test` writes spaces in names as underscores, so a `#` after a space starts a
            // comment.
            let (line, comment) = match whole.find(" #") {
                Some(at) if !whole.starts_with('#') => whole.split_at(at),
                _ => (whole, ""),
            };
            let (line, comment) = (line.trim(), comment.trim());
            if line.is_empty() || line.starts_with('#') {
                if list.tests.is_empty() {
                    list.head.push_str(whole);
                    list.head.push('\n');
                }
                continue;
            }
            let (outcome, name) = match line.split_once(' ') {
                Some(("leave", pattern)) => {
                    if comment.is_empty() {
                        bail!("line {number}: `leave {pattern}` needs a comment with the reason");
                    }
                    if !list.tests.is_empty() {
                        bail!("line {number}: `leave` lines must precede the tests");
                    }
                    list.skip_patterns.push(pattern.trim().to_owned());
                    list.head.push_str(whole);
                    list.head.push('\n');
                    continue;
                }
                Some(("pass" | "long", name)) => (Outcome::Pass, name.trim()),
                Some(("fail", name)) => (Outcome::Fail, name.trim()),
                _ => bail!("line {number}: expected `pass`, `long`, `fail` or `leave`: {line}"),
            };
            let listed = Listed {
                outcome,
                is_long: line.starts_with("long "),
                comment: comment.to_owned(),
            };
            if list.tests.insert(name.to_owned(), listed).is_some() {
                bail!("line {number}: {name} is listed twice");
            }
        }
        Ok(list)
    }

    /// What the lines name, for a list whose `leave` lines are names and not patterns.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let names = self.skip_patterns.iter().chain(self.tests.keys());
        names.map(String::as_str)
    }

    /// Whether a `leave` line has exactly this name.
    pub fn leaves_out(&self, name: &str) -> bool {
        self.skip_patterns.iter().any(|left| left == name)
    }

    /// Whether a `fail` line has this name and a reason.
    pub fn explains_failure(&self, name: &str) -> bool {
        let listed = self.tests.get(name);
        listed.is_some_and(|listed| listed.outcome == Outcome::Fail && !listed.comment.is_empty())
    }

    /// Returns the pattern for `go test -skip`, which is empty if no test is skipped.
    pub fn skips(&self, extent: Extent) -> String {
        let mut patterns = self.skip_patterns.clone();
        if extent == Extent::Short {
            let long = self.tests.iter().filter(|(_, listed)| listed.is_long);
            patterns.extend(long.map(|(name, _)| pattern_of(name)));
        }
        patterns.join("|")
    }

    /// Describes each difference between the list and the actual outcomes.
    pub fn compare(&self, actual: &BTreeMap<String, Outcome>, extent: Extent) -> Vec<String> {
        let mut differences = Vec::new();
        for (name, &outcome) in actual {
            let listed = self.tests.get(name).map(|listed| listed.outcome);
            match (listed, outcome) {
                (Some(listed), outcome) if listed == outcome => {}
                (None, Outcome::Skip) => {}
                (Some(_), Outcome::Skip) => {
                    differences.push(format!("skipped, but listed: {name}"));
                }
                (Some(_), Outcome::Pass) => {
                    differences.push(format!("passes now, but listed as failing: {name}"));
                }
                (Some(_), Outcome::Fail) => {
                    differences.push(format!("failed, but listed as passing: {name}"));
                }
                (None, Outcome::Pass) => {
                    differences.push(format!("passed, but not listed: {name}"));
                }
                (None, Outcome::Fail) => {
                    differences.push(format!("failed, and not listed: {name}"));
                }
            }
        }
        let should_have_run = self.tests.iter().filter(|(_, listed)| match extent {
            Extent::Long => true,
            Extent::Short => !listed.is_long,
            Extent::Filtered => false,
        });
        let missing = should_have_run.filter(|(name, _)| !actual.contains_key(*name));
        differences.extend(missing.map(|(name, _)| format!("listed, but did not run: {name}")));
        differences
    }

    /// Drops passing parents of listed tests. A parent looks like a test without subtests when all
    /// of them were skipped as `long`.
    pub fn without_parents(
        &self,
        mut actual: BTreeMap<String, Outcome>,
    ) -> BTreeMap<String, Outcome> {
        let mut parents = BTreeSet::new();
        for name in self.tests.keys() {
            parents.extend(name.match_indices('/').map(|(at, _)| &name[..at]));
        }
        actual.retain(|name, outcome| {
            *outcome != Outcome::Pass
                || self.tests.contains_key(name)
                || !parents.contains(name.as_str())
        });
        actual
    }

    /// Renders the list with the actual outcomes. A test that did not run keeps its line, unless
    /// all tests were run.
    pub fn render(&self, actual: &BTreeMap<String, Outcome>, extent: Extent) -> String {
        let mut text = self.head.clone();
        let names: BTreeSet<&String> = self.tests.keys().chain(actual.keys()).collect();
        for name in names {
            let listed = self.tests.get(name);
            let outcome = match (actual.get(name), listed) {
                (Some(Outcome::Skip), _) => continue,
                (Some(outcome), _) => *outcome,
                (None, Some(listed)) if extent != Extent::Long => listed.outcome,
                (None, _) => continue,
            };
            let word = match outcome {
                Outcome::Fail => "fail",
                _ if listed.is_some_and(|listed| listed.is_long) => "long",
                _ => "pass",
            };
            let _ = write!(text, "{word} {name}");
            if let Some(listed) = listed
                && !listed.comment.is_empty()
                && listed.outcome == outcome
            {
                let _ = write!(text, "  {}", listed.comment);
            }
            text.push('\n');
        }
        text
    }
}

/// Returns a pattern that matches only this test, with one expression per level of its name.
pub(super) fn pattern_of(name: &str) -> String {
    let levels = name.split('/').map(|level| format!("^{}$", literal(level)));
    levels.collect::<Vec<_>>().join("/")
}

/// Returns the regular expression of Go that matches this text.
pub fn literal(text: &str) -> String {
    let mut pattern = String::new();
    for character in text.chars() {
        if character.is_ascii_punctuation() && character != '_' {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    fn actual(outcomes: &[(&str, Outcome)]) -> BTreeMap<String, Outcome> {
        outcomes
            .iter()
            .map(|&(name, outcome)| (name.to_owned(), outcome))
            .collect()
    }

    fn parse(text: &str) -> Expected {
        Expected::parse(text).expect("the list is well formed")
    }

    #[test]
    fn a_run_that_matches_the_list_has_no_differences() {
        let list = parse("# head\npass A/x\nfail B#01  # known\n");
        let run = actual(&[
            ("A/x", Outcome::Pass),
            ("B#01", Outcome::Fail),
            ("C", Outcome::Skip),
        ]);
        assert_eq!(list.compare(&run, Extent::Long), Vec::<String>::new());
    }

    #[test]
    fn unlisted_and_missing_tests_are_differences() {
        let list = parse("pass A\npass B\nfail C\npass D\nlong L\n");
        let run = actual(&[
            ("A", Outcome::Fail),
            ("B", Outcome::Skip),
            ("C", Outcome::Pass),
            ("E", Outcome::Pass),
            ("F", Outcome::Fail),
        ]);
        assert_eq!(list.compare(&run, Extent::Long).len(), 7);
        assert_eq!(list.compare(&run, Extent::Short).len(), 6);
        assert_eq!(list.compare(&run, Extent::Filtered).len(), 5);
    }

    #[test]
    fn long_and_left_out_tests_are_skipped() {
        let list =
            parse("leave ^TestAuth  # no users\n\npass A/x\nlong B/a_[b]/\"c.\"\nlong B/d#01\n");
        assert_eq!(list.skips(Extent::Long), "^TestAuth");
        assert_eq!(
            list.skips(Extent::Short),
            r#"^TestAuth|^B$/^a_\[b\]$/^\"c\.\"$|^B$/^d\#01$"#
        );
        // A function whose subtests are all skipped passes by itself.
        let run = actual(&[("A/x", Outcome::Pass), ("B", Outcome::Pass)]);
        let run = list.without_parents(run);
        assert_eq!(list.compare(&run, Extent::Short), Vec::<String>::new());
        let run = actual(&[("A/x", Outcome::Pass), ("B", Outcome::Fail)]);
        let run = list.without_parents(run);
        assert_eq!(list.compare(&run, Extent::Short).len(), 1);
    }

    #[test]
    fn a_rewritten_list_keeps_its_comments() {
        let text = "# head\nleave ^T  # why\n\nfail A  # known\nlong B/x\npass C\n";
        let list = parse(text);
        let run = actual(&[("A", Outcome::Fail), ("C", Outcome::Pass)]);
        assert_eq!(list.render(&run, Extent::Short), text);
        let run = actual(&[("A", Outcome::Pass), ("D/y", Outcome::Pass)]);
        assert_eq!(
            list.render(&run, Extent::Long),
            "# head\nleave ^T  # why\n\npass A\npass D/y\n"
        );
    }

    #[test]
    fn a_malformed_list_is_rejected() {
        for text in [
            "maybe A\n",
            "pass A\nfail A\n",
            "leave A\n",
            "pass A\nleave B  # late\n",
        ] {
            assert!(Expected::parse(text).is_err(), "{text}");
        }
    }
}
