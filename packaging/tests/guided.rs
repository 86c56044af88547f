//! Tests which build `packaging/guided` chooses, with stand-ins for the compilers and the training.
//!
//! The suite `install_guided` makes the real build.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

const RUSTC: &str = r#"
case $* in
-vV) echo "LLVM version: 922.1.2" ;;
*host-tuple) echo host ;;
*) echo /nowhere ;;
esac"#;

/// Each program says with which flags it was built. As the training, it succeeds if TRAINS is true.
const CARGO: &str = r#"
folder=$CARGO_TARGET_DIR/debug
[[ $* != *"--profile dist"* ]] || folder=$CARGO_TARGET_DIR/dist
[[ $* != *--target-dir* ]] || folder=${*: -1}/host/dist
program=$folder/$(sed -E 's/.*--bin ([^ ]+).*/\1/' <<<"$*")
mkdir -p "$folder" && rm -f "$program"
printf '#!/bin/sh\n# %s\n$TRAINS\n' "${CARGO_ENCODED_RUSTFLAGS:-}" >"$program"
chmod +x "$program""#;

/// Installs the right llvm-profdata if ONLINE is set.
const RUSTUP: &str = r#"
touch "$CARGO_TARGET_DIR/installed"
[ "$*" = "component add llvm-tools" ] && [ -n "$ONLINE" ] &&
    sed -i 's/version [0-9]*/version 922/' "$CARGO_TARGET_DIR/llvm-profdata""#;

struct Machine(TempDir);

impl Machine {
    /// A machine whose rustc uses LLVM 922, with the llvm-profdata of this version on the PATH.
    fn new(profdata_version: u32) -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        let profdata = format!(
            r#"echo '  LLVM version {profdata_version}.0.6'; [ "$2" != -o ] || touch "$3""#
        );
        for (name, script) in [
            ("rustc", RUSTC),
            ("cargo", CARGO),
            ("llvm-profdata", &profdata),
            ("rustup", RUSTUP),
        ] {
            let path = machine.path().join(name);
            fs::write(&path, format!("#!/usr/bin/env bash\n{script}\n")).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        machine
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn build(&self, flags: &str, trains: bool) -> Output {
        self.command(flags, trains).output().unwrap()
    }

    fn command(&self, flags: &str, trains: bool) -> Command {
        // Cargo runs tests in the package's directory.
        let mut command = Command::new("./guided");
        command
            .args(flags.split_whitespace())
            .args(["--bin", "ballast", "--bin", "ballast-operator"])
            .env_clear()
            .env("PATH", format!("{}:/usr/bin:/bin", self.path().display()))
            .env("CARGO_TARGET_DIR", self.path())
            .env("TRAINS", trains.to_string());
        command
    }

    fn fastest_is_guided(&self) -> bool {
        assert!(self.path().join("fastest/ballast-operator").exists());
        let server = fs::read_to_string(self.path().join("fastest/ballast")).unwrap();
        server.contains("-Cprofile-use")
    }
}

fn assert_says(output: &Output, succeeds: bool, words: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() == succeeds && said.contains(words),
        "{output:?}"
    );
}

/// One test, because a script cannot be run while another thread's child still has it open.
#[test]
fn the_default_falls_back_to_dist_and_says_why_but_an_explicit_profile_fails() {
    let suitable = Machine::new(922);
    assert_says(
        &suitable.build("--or-dist", false),
        true,
        "the training has failed",
    );
    assert!(!suitable.fastest_is_guided());
    assert_says(&suitable.build("", false), false, "the training has failed");
    assert_says(&suitable.build("--or-dist", true), true, "");
    assert!(suitable.fastest_is_guided());

    // The counts are kept while the server is the same.
    assert_says(&suitable.build("--or-dist", false), true, "");
    assert!(suitable.fastest_is_guided());

    // Counts that were deleted are made again.
    let counts = suitable.path().join("guided/build/counts.profdata");
    fs::remove_file(&counts).unwrap();
    assert_says(&suitable.build("--or-dist", true), true, "");
    assert!(counts.exists());

    let mut with_flags = suitable.command("", true);
    with_flags.env("CARGO_ENCODED_RUSTFLAGS", "-L\x1fmy libraries");
    assert_says(&with_flags.output().unwrap(), true, "");
    let server = fs::read_to_string(suitable.path().join("guided/ballast")).unwrap();
    assert!(server.contains("-L\x1fmy libraries\x1f-Cprofile-use"));

    // A wrong tool that the user has named is reported, although the PATH has a right one.
    let mut with_typo = suitable.command("", true);
    with_typo.env("LLVM_PROFDATA", "/usr/bin/llvm-profdat");
    let output = with_typo.output().unwrap();
    assert_says(&output, false, "LLVM_PROFDATA names /usr/bin/llvm-profdat");
    assert!(!suitable.path().join("installed").exists());

    let too_old = Machine::new(14);
    assert_says(
        &too_old.build("--or-dist", true),
        true,
        "no llvm-profdata of LLVM 922",
    );
    assert!(!too_old.fastest_is_guided());
    assert_says(
        &too_old.build("", true),
        false,
        "no llvm-profdata of LLVM 922",
    );

    // The default needs nothing installed by hand.
    let mut online = too_old.command("--or-dist", true);
    assert_says(&online.env("ONLINE", "yes").output().unwrap(), true, "");
    assert!(too_old.fastest_is_guided());
}
