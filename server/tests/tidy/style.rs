//! Checks the sizes of files, functions and lines, and that each file says what it does.

use crate::source::{Source, assert_none, is_comment, sources};

/// Both limits count only code, so that neither rewards leaving out a comment or a blank line.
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

/// Counts the lines that are neither blank nor a comment.
fn count_code<'a>(lines: impl Iterator<Item = &'a str>) -> usize {
    let is_code = |line: &&str| !line.trim().is_empty() && !is_comment(line);
    lines.filter(is_code).count()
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
    let problems = sources("rs").into_iter().filter_map(|source| {
        let length = count_code(source.text.lines());
        (length > FILE_LINES_MAX).then(|| format!("{}: {length} lines of code", source.path))
    });
    assert_none(problems);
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
    let last = lines.iter().position(is_last)?;
    Some(count_code(lines[..=last].iter().copied()))
}

#[test]
fn comments_and_blank_lines_do_not_make_a_function_longer() {
    let dense = ["pub fn f() {", "    {}", "}", "}"];
    let spacious = ["pub fn f() {", "    // Why.", "", "    {}", "}"];
    assert_eq!(function_length(&dense), Some(3));
    assert_eq!(function_length(&spacious), Some(3));
}

#[test]
fn functions_are_short_or_defended() {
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
