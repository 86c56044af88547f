//! Reads the commands in the repository's sources, alerts and pages.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::Advice;
use super::find::{in_prose, in_script};

/// Cargo runs the tests of the server and of the operator one folder below the repository's top.
const TOP: &str = "..";

/// Placeholders that stand for a subcommand or for flags, each with an example. The operator's
/// tests also parse such commands where they are whole: in each status, event and output.
const ASSEMBLED: [(&str, &str); 6] = [
    ("`ballast {name}`", "`ballast restore`"),
    ("archive <verb> <flags>", "archive list URL"),
    ("archive {verb}", "archive list"),
    (
        "--in-place --timeline=\"",
        "--in-place --timeline=NAME --at=revision:7\"",
    ),
    ("--in-place {source}", "--in-place --from BACKUP"),
    ("\"${bucket[@]}\"", "--bucket-secrets=DIR"),
];

/// The commands in the programs' strings and doc comments, from which their help is made.
pub fn in_sources() -> Result<Vec<Advice>> {
    search(&["server", "operator"], &["rs"], |source| {
        let product = source.split("#[cfg(test)]\nmod tests {").next();
        let lines = product.unwrap_or_default().lines().map(str::trim_start);
        let lines = lines.map(|line| line.trim_start_matches("///"));
        let lines: Vec<&str> = lines.filter(|line| !line.starts_with("//")).collect();

        let text = lines.join("\n").replace("\\n", "\n");
        in_prose(&with_beginnings(&text))
    })
}

/// The commands in the manual, the samples, the chart and the alerts.
pub fn in_manual() -> Result<Vec<Advice>> {
    let places = ["README.md", "SECURITY.md", "docs", "charts", "packaging"];
    search(&places, &["md", "yaml", "txt"], |page| {
        let page = with_flag_variables(page)
            .replace("{{ ", "{")
            .replace(" }}", "}");
        let in_part = |part: &str| match part.strip_prefix("sh\n") {
            Some(script) => in_script(script),
            None => in_prose(part),
        };
        page.split("```").flat_map(in_part).collect()
    })
}

/// Completes the commands whose beginning is in a variable of Rust, such as `{command} --at
/// latest`.
fn with_beginnings(source: &str) -> String {
    let mut completed = source.to_owned();
    for definition in source.lines().filter_map(|line| line.strip_prefix("let ")) {
        if let Some((name, rest)) = definition.split_once(" = format!(\"kubectl ballast ")
            && let Some((beginning, _)) = rest.split_once('"')
        {
            let command = format!("`kubectl ballast {beginning}");
            completed = completed.replace(&format!("`{{{name}}}"), &command);
        }
    }
    completed
}

/// Expands the shell variables to which a page assigns flags.
fn with_flag_variables(page: &str) -> String {
    let mut expanded = page.to_owned();
    for (name, value) in page.lines().filter_map(|line| line.split_once('=')) {
        let value = value.trim_matches('"');
        if value.starts_with("--") {
            expanded = expanded.replace(&format!("${}", name.trim()), value);
        }
    }
    expanded
}

/// Applies `find` to each file with one of these extensions, except those of tests.
fn search(
    places: &[&str],
    extensions: &[&str],
    find: impl Fn(&str) -> Vec<Advice>,
) -> Result<Vec<Advice>> {
    let mut paths: Vec<PathBuf> = places
        .iter()
        .map(|place| Path::new(TOP).join(place))
        .collect();
    let mut found = Vec::new();

    while let Some(path) = paths.pop() {
        if ["tests", "tests.rs", "target"]
            .iter()
            .any(|name| path.ends_with(name))
        {
            continue;
        }

        let extension = path.extension().unwrap_or_default();
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                paths.push(entry?.path());
            }
        } else if extensions.iter().any(|wanted| extension == *wanted) {
            let file = path.strip_prefix(TOP)?.display().to_string();
            let text = fs::read_to_string(&path).with_context(|| file.clone())?;
            if text.contains("ballast ") || text.contains("ballast-operator ") {
                let with_file = |advice| Advice {
                    file: file.clone(),
                    ..advice
                };
                found.extend(find(&joined(&text)).into_iter().map(with_file));
            }
        }
    }
    Ok(found)
}

/// Joins the lines that end in a backslash, in Rust as in a shell, and fills in [`ASSEMBLED`].
fn joined(text: &str) -> String {
    let mut text: String = text.split("\\\n").map(str::trim_start).collect();
    for (placeholder, example) in ASSEMBLED {
        text = text.replace(placeholder, example);
    }
    text
}
