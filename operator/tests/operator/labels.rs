//! Tests that the names under `ballast.dev/` are defined in one file, and are all in the manual.

use std::fs;
use std::path::{Path, PathBuf};

/// Cargo runs tests in the package directory.
const DEFINITIONS: &str = "core/src/crd/labels.rs";
const PAGE: &str = "../docs/reference/operator.md";

/// The values of the constants in a source file that have a name after `ballast.dev/`.
fn names(file: &Path) -> Vec<String> {
    let source = fs::read_to_string(file).unwrap();
    let rests = source.split("&str = \"ballast.dev/").skip(1);
    rests
        .filter(|rest| !rest.starts_with('"'))
        .map(|rest| format!("ballast.dev/{}", rest.split('"').next().unwrap()))
        .collect()
}

#[test]
fn the_manual_names_every_label_annotation_and_finalizer() {
    let page = fs::read_to_string(PAGE).unwrap();
    let mut names = names(Path::new(DEFINITIONS));
    assert!(names.len() > 40, "found only {names:?}");
    names.retain(|name| !page.contains(&format!("`{name}`")));
    assert!(names.is_empty(), "{PAGE} lacks {names:?}");
}

#[test]
fn no_other_file_defines_one() {
    let mut paths = Vec::from(["src", "core/src", "plugin/src"].map(PathBuf::from));
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path != Path::new(DEFINITIONS) {
            assert_eq!(names(&path), [""; 0], "{}", path.display());
        }
    }
}
