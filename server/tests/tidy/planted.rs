//! Checks that the patches with which `make planted` tests the suites have followed the code.

use std::fs;
use std::process::Command;

#[test]
fn every_planted_bug_still_applies() {
    for patch in fs::read_dir("../e2e/planted").unwrap() {
        let patch = patch.unwrap().path().canonicalize().unwrap();
        let mut check = Command::new("git");
        check.args(["-C", "..", "apply", "--check"]).arg(&patch);
        assert!(check.status().unwrap().success(), "{}", patch.display());
    }
}
