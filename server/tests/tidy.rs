//! Checks the rules of the source tree that the compiler cannot: layers, sizes, first lines.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The modules of `server/src`, top first. A module may name only those that come after it.
/// ARCHITECTURE.md draws the same list.
const LAYERS: &str = "
    cli migrate offline node
    serve gateway rpc http jobs
    context replica bootstrap
    raft
    apply auth watch lease cluster
    insight
    client peer defrag spool data_dir config
    audit metrics spans loggable command
    caller net tls logging
    fatal signals version text_file test_seams tasks clock";

const FILE_LINES_MAX: usize = 700;
/// A longer function needs a comment above it that starts with "Long because".
const FUNCTION_LINES_MAX: usize = 80;
/// rustfmt holds code to this width, but not comments or Markdown.
const COLUMNS_MAX: usize = 100;

/// A folder, the words that its code must not contain, and the reason.
const BANNED: [(&str, &[&str], &str); 3] = [
    (
        "server/src/apply",
        &[
            "tonic::",
            "SystemTime::",
            ".now()",
            "::now",
            "rand::",
            "config::",
            "peer::",
        ],
        "apply is deterministic",
    ),
    (
        "server/storage/src/mvcc",
        &["redb::", "sled::"],
        "an engine is named in backend/<engine>.rs only",
    ),
    (
        "operator/src/cluster/plan",
        &["kube::Api", "kube::Client", ".await"],
        "plan is pure",
    ),
];

struct Source {
    /// Relative to the workspace.
    path: String,
    text: String,
}

impl Source {
    /// The text without comments.
    fn code(&self) -> String {
        let lines = self.text.lines();
        let code: Vec<_> = lines.filter(|line| !is_comment(line)).collect();
        code.join("\n")
    }

    /// The module path of a file in the server's library: `["rpc", "kv"]`.
    fn module(&self) -> Option<Vec<&str>> {
        let path = self.path.strip_prefix("server/src/")?.strip_suffix(".rs")?;
        let parts = path.split('/').filter(|part| *part != "mod");
        (path != "lib" && path != "main").then(|| parts.collect())
    }
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
}

/// All files with this extension. Paths start from the working directory, which cargo sets to the
/// package: the directory of the build may be another clone's when clones share a target folder.
fn sources(extension: &str) -> Vec<Source> {
    let root = Path::new("..");
    let mut folders = vec![root.to_owned()];
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(root).unwrap();
            let ours = ["server", "operator", "e2e", "packaging", "docs"]
                .iter()
                .any(|top| name.starts_with(top));
            if path.is_dir() && ours && !path.ends_with("target") {
                folders.push(path);
            } else if path.extension().is_some_and(|found| found == extension) {
                found.push(Source {
                    path: name.to_string_lossy().into_owned(),
                    text: fs::read_to_string(&path).unwrap(),
                });
            }
        }
    }
    assert!(found.len() > 20, "found only {} files", found.len());
    found
}

#[track_caller]
fn assert_none(problems: impl IntoIterator<Item = String>) {
    let problems: Vec<_> = problems.into_iter().collect();
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

/// The first name of a path, or of each path in a `{...}` group, at the start of `code`.
fn first_names(code: &str) -> Vec<&str> {
    let name_at = |at: usize| {
        let mut words = code[at..]
            .trim_start()
            .split(|c: char| !c.is_alphanumeric() && c != '_');
        words.next().unwrap_or_default()
    };
    let mut names = vec![name_at(0)];
    let mut depth = 0;
    for (at, c) in code.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (depth, c) {
            (..=0, _) => break,
            (1, '{' | ',') => names.push(name_at(at + 1)),
            _ => {}
        }
    }
    names
}

/// Describes each reference from `source` to a layer above its own.
fn upward_references(source: &Source) -> Vec<String> {
    let Some(module) = source.module() else {
        return Vec::new();
    };
    let layers = LAYERS.split_whitespace();
    let above: Vec<_> = layers.take_while(|layer| *layer != module[0]).collect();
    let code = source.code();
    let roots = ["crate::".to_owned(), "super::".repeat(module.len())];
    roots
        .iter()
        .flat_map(|root| code.split(root.as_str()).skip(1))
        .flat_map(first_names)
        .filter(|name| above.contains(name))
        .map(|name| format!("{} names {name}, a layer above {}", source.path, module[0]))
        .collect()
}

#[test]
fn no_file_names_a_layer_above_its_own() {
    assert_none(sources("rs").iter().flat_map(upward_references));
}

#[test]
fn every_module_has_a_place_in_the_layers() {
    let sources = sources("rs");
    let modules: BTreeSet<_> = sources
        .iter()
        .filter_map(|s| Some(s.module()?[0]))
        .collect();
    assert_eq!(modules, LAYERS.split_whitespace().collect());
}

#[test]
fn an_import_of_rpc_from_watch_is_found_however_it_is_written() {
    let check = |text: &str| {
        upward_references(&Source {
            path: "server/src/watch/hub.rs".to_owned(),
            text: text.to_owned(),
        })
    };
    for text in [
        "use crate::rpc::kv::KvService;",
        "use crate::{\n    metrics::{self, grpc},\n    rpc,\n};",
        "use super::super::rpc as services;",
        "let checked = crate::rpc::check::put(&put);",
    ] {
        let expected = "server/src/watch/hub.rs names rpc, a layer above watch";
        assert_eq!(check(text), [expected], "{text}");
    }
    assert_none(check(
        "// crate::rpc\nuse crate::{clock, net::{url, http}};",
    ));
}

#[test]
fn only_the_raft_folder_names_openraft() {
    let outside = sources("rs").into_iter().filter(|source| {
        source.module().is_some_and(|module| module[0] != "raft")
            // A log filter may name one of its modules in a string.
            && source.code().replace("\"openraft::", "").contains("openraft::")
    });
    assert_none(outside.map(|source| source.path));
}

#[test]
fn pure_folders_use_no_banned_names() {
    let mut problems = Vec::new();
    for source in sources("rs") {
        for (folder, words, why) in BANNED {
            if source.path.starts_with(folder) {
                let code = source.code();
                let used = words.iter().filter(|word| code.contains(**word));
                problems.extend(used.map(|word| format!("{}: {word} ({why})", source.path)));
            }
        }
    }
    assert_none(problems);
}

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

#[test]
fn every_planted_bug_still_applies() {
    for patch in fs::read_dir("../e2e/planted").unwrap() {
        let patch = patch.unwrap().path().canonicalize().unwrap();
        let mut check = Command::new("git");
        check.args(["-C", "..", "apply", "--check"]).arg(&patch);
        assert!(check.status().unwrap().success(), "{}", patch.display());
    }
}
