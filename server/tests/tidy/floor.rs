//! Checks that no code stays for the programs of a release below the floor.
//!
//! An allowance for running programs of an earlier release has a comment with the words of [`MARK`]
//! and that release. Code that stored data needs has no such mark, and stays.

use crate::source::{Source, assert_none, files};

const MARK: &str = concat!("needed only", " beside release ");
const FILE_OF_FLOOR: &str = "server/text/src/release.rs";

type Release = (u32, u32);

fn release_at_start(text: &str) -> Option<Release> {
    let mut numbers = text.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

fn floor(files: &[Source]) -> Release {
    let file = files.iter().find(|file| file.path == FILE_OF_FLOOR);
    let (_, value) = file.unwrap().text.split_once("FLOOR: &str = \"").unwrap();
    release_at_start(value).unwrap()
}

/// The marks that name no release, or one below the floor. A mark may span lines of a comment.
fn outdated_marks(source: &Source, floor: Release) -> Vec<String> {
    let words = source.text.split_whitespace();
    let words = words.filter(|word| !["//", "///", "//!", "#"].contains(word));
    let text = words.collect::<Vec<_>>().join(" ").to_lowercase();

    let after_marks = text.split(MARK).skip(1);
    after_marks
        .filter(|rest| release_at_start(rest).is_none_or(|release| release < floor))
        .map(|rest| {
            let start: String = rest.chars().take(60).collect();
            format!("{}: delete what is {MARK}{start}", source.path)
        })
        .collect()
}

#[test]
fn nothing_is_kept_for_programs_below_the_floor() {
    let files = files();
    let floor = floor(&files);
    let code = files.iter().filter(|file| !file.has_extension("md"));
    assert_none(code.flat_map(|file| outdated_marks(file, floor)));
}

#[test]
fn an_allowance_is_outdated_once_the_floor_has_passed_its_release() {
    let count = |text: &str, floor| outdated_marks(&Source::new("a.rs", text), floor).len();
    let comment = format!("// It is {MARK}0.6.0, which asks.");
    assert_eq!([(0, 6), (0, 7)].map(|floor| count(&comment, floor)), [0, 1]);

    let broken = comment.replace(" beside", "\n    // beside");
    assert_eq!(count(&broken, (0, 10)), 1);
    assert_eq!(count(&format!("# {MARK}of old"), (0, 6)), 1);
}
