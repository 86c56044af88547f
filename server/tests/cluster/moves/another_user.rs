//! Tests cut-overs that root runs for a server of another user, from shells as hardened machines
//! have them. If the tests do not run as root, their own user stands in for both.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::geteuid;
use tempfile::TempDir;

use super::successor::{PROGRAM, server};
use super::world::{Direction, Move, Tool};

const NOBODY: u32 = 65534;

/// A move whose program and folders the server's user can reach.
struct Machine {
    world: Move,
    /// Every user may enter it.
    public: TempDir,
    program: PathBuf,
    server_uid: u32,
}

impl Machine {
    async fn new() -> Self {
        let world = Move::mirrored(Direction::Inward).await;
        let public = tempfile::tempdir().unwrap();
        set_mode(public.path(), 0o755);
        set_mode(world.target.members[0].folder(), 0o755);

        // The build may lie in root's home folder.
        let program = public.path().join("ballast");
        if fs::hard_link(PROGRAM, &program).is_err() {
            fs::copy(PROGRAM, &program).unwrap();
        }

        let own_uid = geteuid();
        Self {
            world,
            public,
            program,
            server_uid: if own_uid.is_root() {
                NOBODY
            } else {
                own_uid.as_raw()
            },
        }
    }

    /// A cut-over that a shell starts in the public folder, after it has run `prelude`.
    fn spawn_cutover(&self, prelude: &str, server_flags: &str, flags: &[&str]) -> Tool {
        let server = server(&self.world, self.program.to_str().unwrap(), server_flags);
        let user = format!("--server-user={}", self.server_uid);
        let flags = [&[server.as_str(), &user], flags].concat();
        let cutover = self.world.cutover_command(&self.world.endpoints(), &flags);

        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-ec", &format!("{prelude}; exec \"$@\""), "sh"])
            .arg(cutover.get_program())
            .args(cutover.get_args())
            .env_clear()
            .current_dir(self.public.path());
        Tool::spawn(&mut shell)
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[tokio::test]
async fn the_server_gets_its_folders_whatever_the_umask_and_the_temporary_folder_are() {
    let mut machine = Machine::new().await;
    let wal_dir = machine.public.path().join("log/of/ballast");
    let prelude = "umask 077; mkdir private; export TMPDIR=$PWD/private";

    let flags = format!("--wal-dir={}", wal_dir.display());
    let mut cutover = machine.spawn_cutover(prelude, &flags, &[]);
    machine.world.wait_until_sealed(&mut cutover).await;
    machine.world.stop_source();
    cutover.succeeds().await;

    for folder in [&wal_dir, &machine.world.copy_dir().join("member")] {
        assert_eq!(folder.metadata().unwrap().uid(), machine.server_uid);
    }
    for parent in wal_dir.ancestors().skip(1).take(2) {
        assert_eq!(parent.metadata().unwrap().mode() & 0o777, 0o755);
    }
}

#[tokio::test]
async fn a_rehearsal_from_a_private_folder_passes_and_leaves_the_copy_to_its_owner() {
    let machine = Machine::new().await;
    let owner = || machine.world.copy_dir().metadata().unwrap().uid();
    let before = owner();

    // `sudo -u` leaves a process in a folder that its user could not enter.
    let prelude = "mkdir -m 700 home; cd home";
    let dry_run = machine.spawn_cutover(prelude, "--log-outputs=/dev/stdout", &["--dry-run"]);
    let plan = dry_run.succeeds().await;

    assert!(plan.contains("served a client"), "{plan}");
    assert_eq!(owner(), before);
}
