//! Checks that the source files and folders which comments and pages name exist.

use crate::source::{Source, assert_none, files, is_comment};

/// A path into one of these is ours, even if it names no Rust file.
const OWN_FOLDERS: [&str; 7] = [
    "server/src/",
    "server/tests/",
    "operator/",
    "e2e/",
    "packaging/",
    "charts/",
    ".ci/",
];

/// The paths of Rust files in a text, and other paths that begin in our own folders.
fn paths_in(text: &str) -> impl Iterator<Item = &str> {
    let is_in_path = |c: char| c.is_alphanumeric() || "./-_{},*<>:".contains(c);
    let words = text.split(move |c| !is_in_path(c));

    // Patterns such as `{a,b}.rs` and `tests/*.rs` name no single file, and a URL none of ours.
    words
        .map(|word| word.trim_end_matches(['.', ',', ':', '/']))
        .filter(|word| !word.contains(['{', '}', ',', '*', '<', '>', ':']))
        .filter(|word| {
            let is_rust_file =
                matches!(word.rsplit_once('.'), Some((stem, "rs")) if !stem.is_empty());
            is_rust_file || OWN_FOLDERS.iter().any(|folder| word.starts_with(folder))
        })
}

/// Whether a file or folder ends with `path`. A reader finds `watch/hub.rs` from any place.
fn exists(path: &str, files: &[Source]) -> bool {
    let path = path.trim_start_matches("../").trim_start_matches("./");
    let wanted = format!("/{path}/");
    files
        .iter()
        .any(|file| format!("/{}/", file.path).contains(&wanted))
}

fn missing_paths(file: &Source, files: &[Source]) -> Vec<String> {
    let is_prose =
        |line: &&str| file.has_extension("md") || (file.has_extension("rs") && is_comment(line));
    let named = file.text.lines().filter(is_prose).flat_map(paths_in);
    let missing = named.filter(|path| !exists(path, files));
    missing
        .map(|path| format!("{}: {path}", file.path))
        .collect()
}

#[test]
fn every_path_in_a_comment_or_a_page_exists() {
    let files = files();
    let is_checked = |file: &&Source| !file.path.contains("/tests/released/0.");
    let checked = files.iter().filter(is_checked);
    assert_none(checked.flat_map(|file| missing_paths(file, &files)));
}

#[test]
fn a_path_that_is_gone_is_found() {
    let files = [Source::new("server/src/state/watch/hub.rs", "")];
    let check = |text| missing_paths(&Source::new("a.rs", text), &files);

    assert_none(check("//! `watch/hub.rs`, hub.rs and server/src/state."));
    assert_none(check("// `{a,b}.rs`, https://docs.rs\nopen(\"gone.rs\")"));

    assert_eq!(check("/// See `watch.rs`."), ["a.rs: watch.rs"]);
    assert_eq!(check("// tch/hub.rs"), ["a.rs: tch/hub.rs"]);
    assert_eq!(check("// (e2e/gone)"), ["a.rs: e2e/gone"]);
}
