//! Checks the sizes of files, functions and lines, and that each file says what it does.

use crate::source::{Source, assert_none, is_comment, sources};

const FILE_LINES_MAX: usize = 700;
/// A longer function needs a comment above it that starts with "Long because".
const FUNCTION_LINES_MAX: usize = 80;
/// rustfmt holds code to this width, but not comments or Markdown.
const COLUMNS_MAX: usize = 100;

/// The places of all lines for which `is_bad(index, line)` holds.
fn lines_where(extension: &str, is_bad: impl Fn(usize, &str) -> bool) -> Vec<String> {
    let mut places = Vec::new();
    for Source { path, text } in sources(extension) {
        let bad = text
            .lines()
            .enumerate()
            .filter(|(at, line)| is_bad(*at, line));
        places.extend(bad.map(|(at, line)| format!("{path}:{}: {line}", at + 1)));
    }
    places
}

#[test]
fn every_file_begins_by_saying_what_it_does() {
    assert_none(lines_where("rs", |at, line| {
        at == 0 && !line.starts_with("//! ")
    }));
}

#[test]
fn sources_are_ascii() {
    assert_none(lines_where("rs", |_, line| !line.is_ascii()));
}

#[test]
fn files_are_short() {
    assert_none(lines_where("rs", |at, _| at == FILE_LINES_MAX));
}

#[test]
fn comments_and_prose_fit_the_line() {
    let is_wide = |line: &str| line.chars().count() > COLUMNS_MAX;
    assert_none(lines_where("rs", |_, line| {
        is_wide(line) && is_comment(line)
    }));
    // Markdown cannot break a table row.
    assert_none(lines_where("md", |_, line| {
        is_wide(line) && !line.starts_with('|')
    }));
}

/// The length of the function that starts at the first of `lines`, if one does. Relies on rustfmt:
/// a function ends at the indentation at which it began.
fn function_length(lines: &[&str]) -> Option<usize> {
    let is_qualifier =
        |word: &str| word.starts_with("pub") || matches!(word, "const" | "async" | "unsafe");
    if lines[0]
        .split_whitespace()
        .find(|word| !is_qualifier(word))?
        != "fn"
    {
        return None;
    }
    let indent = |line: &str| line.len() - line.trim_start().len();
    let is_last = |line: &&str| indent(line) == indent(lines[0]) && line.ends_with(['}', ';']);
    Some(lines.iter().position(is_last)? + 1)
}

#[test]
fn functions_are_short_or_defended() {
    assert_eq!(
        function_length(&["pub fn f() {", "    {}", "}", "}"]),
        Some(3)
    );
    let mut problems = Vec::new();
    for Source { path, text } in sources("rs") {
        let lines: Vec<_> = text.lines().collect();
        for at in 0..lines.len() {
            let length = function_length(&lines[at..]).unwrap_or(0);
            let mut above = lines[..at].iter().rev().take_while(|line| !line.is_empty());
            if length > FUNCTION_LINES_MAX && !above.any(|line| line.contains("// Long because")) {
                problems.push(format!("{path}:{}: {length} lines", at + 1));
            }
        }
    }
    assert_none(problems);
}
