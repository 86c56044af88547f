//! Checks that no test is known by its number in a list, which a reader does not have.
//!
//! A test's name says what it checks, and its comment cites the public report.

use crate::source::{Source, assert_none, is_comment, sources};

const PREFIXES: [&str; 5] = ["p", "r", "pain", "case", "issue"];
const PERCENTILES: [&str; 4] = ["p50", "p90", "p95", "p99"];

fn is_case_number(word: &str) -> bool {
    let word = word.to_lowercase();
    let prefix = word.trim_end_matches(|c: char| c.is_ascii_digit());
    let digits = word.len() - prefix.len();
    // Longer numbers name elliptic curves.
    digits == 2 && PREFIXES.contains(&prefix) && !PERCENTILES.contains(&word.as_str())
}

fn has_case_number(text: &str) -> bool {
    text.split(|c: char| !c.is_alphanumeric())
        .any(is_case_number)
}

/// The case numbers in a file's path, in its comments and in the names of its functions.
fn case_numbers(source: &Source) -> Vec<String> {
    let lines = source.text.lines();
    let names = lines.filter(|line| is_comment(line) || line.contains("fn "));
    names
        .chain([source.path.as_str()])
        .filter(|text| has_case_number(text))
        .map(|text| format!("{}: {}", source.path, text.trim()))
        .collect()
}

#[test]
fn nothing_is_named_after_a_case_number() {
    assert_none(sources("rs").iter().flat_map(case_numbers));
}

#[test]
fn a_case_number_is_found_in_a_name_a_comment_or_a_path() {
    let count = |path: &str, text: &str| case_numbers(&Source::new(path, text)).len();
    for number in ["p07", "R24", "pain03"] {
        assert_eq!(
            count("a.rs", &format!("async fn {number}_it_works() {{}}")),
            1
        );
        assert_eq!(count("a.rs", &format!("/// {number}: it works.")), 1);
        assert_eq!(count(&format!("tests/{number}_watch.rs"), ""), 1);
    }
    assert_eq!(
        count(
            "a.rs",
            "/// Reported in etcd#18089.\nfn p99_of(p256: u64) {}"
        ),
        0
    );
}
