//! Reads the files of the repository, and reports what is wrong with them.

use std::fs;
use std::path::Path;

/// The top-level folders that are read, besides the files at the top.
const FOLDERS: [&str; 8] = [
    ".ci",
    "charts",
    "crds",
    "docs",
    "e2e",
    "operator",
    "packaging",
    "server",
];

pub(crate) struct Source {
    /// Relative to the workspace.
    pub(crate) path: String,
    pub(crate) text: String,
}

impl Source {
    pub(crate) fn new(path: &str, text: &str) -> Self {
        let (path, text) = (path.to_owned(), text.to_owned());
        Self { path, text }
    }

    /// The text without comments.
    pub(crate) fn code(&self) -> String {
        let lines = self.text.lines();
        let code: Vec<_> = lines.filter(|line| !is_comment(line)).collect();
        code.join("\n")
    }

    pub(crate) fn has_extension(&self, extension: &str) -> bool {
        let found = Path::new(&self.path).extension();
        found.is_some_and(|found| found == extension)
    }
}

pub(crate) fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
}

/// All files; a binary one has no text. Paths start from the working directory, which cargo sets to
/// the package: the directory of the build may be another clone's if clones share a target folder.
pub(crate) fn files() -> Vec<Source> {
    let root = Path::new("..");
    let mut folders = vec![root.to_owned()];
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(root).unwrap();
            if path.is_file() {
                let text = String::from_utf8(fs::read(&path).unwrap());
                found.push(Source::new(
                    &name.to_string_lossy(),
                    &text.unwrap_or_default(),
                ));
            } else if FOLDERS.iter().any(|top| name.starts_with(top)) && !path.ends_with("target") {
                folders.push(path);
            }
        }
    }
    found
}

/// All files with this extension.
pub(crate) fn sources(extension: &str) -> Vec<Source> {
    let mut found = files();
    found.retain(|file| file.has_extension(extension));
    assert!(found.len() > 20, "found only {} files", found.len());
    found
}

#[track_caller]
pub(crate) fn assert_none(problems: impl IntoIterator<Item = String>) {
    let problems: Vec<_> = problems.into_iter().collect();
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}
