//! Tests what the tools say of a data directory that their user may not read.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

const NOBODY: u32 = 65534;

#[test]
fn no_tool_takes_a_folder_that_it_may_not_enter_for_a_missing_one() {
    let set_mode =
        |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    let public = tempfile::tempdir().unwrap();
    set_mode(public.path(), 0o777);
    fs::create_dir_all(public.path().join("data/member/db")).unwrap();

    // The build may lie in root's home folder. A copy by this process could still be "busy".
    let program = public.path().join("ballast");
    let mut install = Command::new("install");
    install.arg(env!("CARGO_BIN_EXE_ballast")).arg(&program);
    assert!(install.status().unwrap().success());

    for folder in ["data", "data/member", "data/member/db"] {
        set_mode(&public.path().join(folder), 0);
        for line in [
            "check data",
            "defrag --data-dir=data",
            "accept-loss --data-dir=data",
            "restore --from=data --data-dir=new",
        ] {
            let mut command = Command::new(&program);
            command
                .args(line.split(' '))
                .env_clear()
                .current_dir(&public);
            if rustix::process::geteuid().is_root() {
                command.uid(NOBODY).gid(NOBODY);
            }

            let output = command.output().unwrap();
            let is_named = format!("{output:?}").contains("Permission denied");
            assert!(
                is_named && !output.status.success(),
                "{folder}, {line}: {output:?}"
            );
        }
        set_mode(&public.path().join(folder), 0o755);
    }
    assert!(!public.path().join("new").exists());
}
