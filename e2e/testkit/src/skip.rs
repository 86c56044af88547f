//! Reports a test, or a part of one, that cannot run on this machine.
//!
//! Promises: no skip is silent. With `BALLAST_NO_SKIPS=1` the test fails instead.
//! Not here: the summary at the end of a run, which `.ci/cargo-test` prints.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

/// Appends the test's name, a tab and the reason to the file that `BALLAST_SKIPPED` names, or else
/// to the standard error. Call it on the test's own thread, which has the test's name.
#[track_caller]
pub fn report(reason: &str) {
    let is_forbidden = std::env::var_os("BALLAST_NO_SKIPS").is_some_and(|value| value == "1");
    assert!(
        !is_forbidden,
        "BALLAST_NO_SKIPS forbids this skip: {reason}"
    );

    let list = std::env::var_os("BALLAST_SKIPPED").filter(|path| !path.is_empty());
    record(list.as_deref().map(Path::new), reason).expect("cannot record the skipped test");
}

fn record(list: Option<&Path>, reason: &str) -> io::Result<()> {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("an unnamed test");
    let line = format!("{test}\t{}\n", reason.replace(['\t', '\n'], " "));

    // A single write keeps the lines of concurrent tests apart. The test runner would hide the
    // output of `eprintln!`, because the test passes.
    match list {
        Some(path) => {
            let mut file = File::options().create(true).append(true).open(path)?;
            file.write_all(line.as_bytes())
        }
        None => io::stderr().write_all(format!("skipped: {line}").as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_skip_adds_one_line() {
        let folder = tempfile::tempdir().unwrap();
        let list = folder.path().join("skipped");
        for reason in ["no IPv6", "two\nlines"] {
            record(Some(&list), reason).unwrap();
        }

        let test = "skip::tests::each_skip_adds_one_line";
        let expected = format!("{test}\tno IPv6\n{test}\ttwo lines\n");
        assert_eq!(std::fs::read_to_string(list).unwrap(), expected);
    }
}
