//! Tests the agent's commands, with a shell script in place of the `ballast` binary.

mod archive;
mod bucket;
mod encrypted;
mod packed;
mod revisions;
mod source;
mod verify;

use std::assert_matches;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use ballast_operator::agent::{AgentCommand, AgentError, BackupReport, run};
use clap::Parser;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: AgentCommand,
}

/// A temporary directory with a snapshot and a fake `ballast`.
struct Sandbox {
    folder: TempDir,
}

impl Sandbox {
    fn new(script: &str) -> Self {
        let folder = TempDir::new().unwrap();
        let me = Self { folder };
        me.set_script(script);
        fs::write(me.path("snapshot"), snapshot()).unwrap();
        me
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn set_script(&self, script: &str) {
        let path = self.path("script");
        let here = self.folder.path().display();
        fs::write(
            &path,
            format!("#!/bin/sh\nset -e\ncd {here}\necho \"$@\" >> calls\n{script}"),
        )
        .unwrap();
        // A child process writes the executable. If this process had it open for writing while
        // another test forks, running it would fail with "text file busy".
        let installed = Command::new("install")
            .arg(path)
            .arg(self.path("ballast"))
            .status();
        assert!(installed.unwrap().success());
    }

    fn calls(&self) -> String {
        fs::read_to_string(self.path("calls")).unwrap_or_default()
    }

    /// The words of a command line, in which `~` is the sandbox.
    fn words(&self, line: &str) -> Vec<String> {
        let here = self.folder.path().to_str().unwrap();
        line.split_whitespace()
            .map(|word| word.replace('~', here))
            .collect()
    }

    fn run(&self, line: &str) -> Result<(), AgentError> {
        run(Cli::try_parse_from(self.words(line)).unwrap().command)
    }

    /// Runs the agent as in a store's image: without root certificates or a proxy.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ballast-operator"));
        command
            .args(self.words(line))
            .current_dir(self.path(""))
            .env_clear()
            .env("SSL_CERT_FILE", "/dev/null");
        command
    }

    fn backup(&self) -> Result<BackupReport, AgentError> {
        self.run(BACKUP)?;
        Ok(serde_json::from_slice(&fs::read(self.path("report")).unwrap()).unwrap())
    }

    fn restore(&self) -> Result<(), AgentError> {
        self.restore_as("first")
    }

    fn restore_as(&self, mark: &str) -> Result<(), AgentError> {
        let sha256 = hash(&snapshot());
        let restore = RESTORE.replace("--mark=m", &format!("--mark={mark}"));
        self.run(&format!(
            "{restore} --sha256={sha256} -- --bump-revision=2000000000"
        ))
    }
}

const BACKUP: &str = "agent backup --ballast=~/ballast --endpoint=http://store:2379 \
                      --file=~/backups/uid/b.db --report=~/report";
const RESTORE: &str =
    "agent restore --ballast=~/ballast --snapshot=~/snapshot --data-dir=~/data --mark=m";

const SAVE: &str = r#"
case "$2" in
  save) cp snapshot "$3" ;;
  status) echo '{"hash":1,"revision":42,"totalKey":7,"totalSize":1024,"version":"3.7.0"}' ;;
esac
"#;

/// A `ballast` that runs `script` for `snapshot restore`.
fn restoring(script: &str) -> String {
    format!("{SAVE}[ \"$2\" = restore ] || exit 0\n{script}")
}

/// Two sectors of content, with the magic number of a database, and their hash.
fn snapshot() -> Vec<u8> {
    let mut bytes = vec![7_u8; 1024];
    bytes[16..20].copy_from_slice(&0xED0C_DAED_u32.to_le_bytes());
    let trailer = Sha256::digest(&bytes);
    bytes.extend_from_slice(&trailer);
    bytes
}

fn hash(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn exists(path: &Path) -> bool {
    path.exists()
}

/// Reported in etcd-backup-restore#583.
#[test]
fn a_complete_backup_gets_its_final_name_and_the_revision_in_its_file() {
    let sandbox = Sandbox::new(SAVE);
    let report = sandbox.backup().unwrap();
    assert_eq!(
        (report.revision, report.total_keys, report.size_bytes),
        (42, 7, 1056)
    );
    assert_eq!(report.sha256, hash(&snapshot()));
    assert!(exists(&sandbox.path("backups/uid/b.db")));
    assert!(!exists(&sandbox.path("backups/uid/b.db.part")));
    assert!(sandbox.calls().contains("--endpoints=http://store:2379"));
    assert_eq!(sandbox.calls().matches("snapshot status").count(), 1);
}

#[test]
fn a_second_run_verifies_what_the_first_left_and_fetches_nothing() {
    let sandbox = Sandbox::new(SAVE);
    assert!(sandbox.backup().unwrap().snapshot_time.is_some());
    // The data is not of the second run's time.
    assert_eq!(sandbox.backup().unwrap().snapshot_time, None);
    assert_eq!(sandbox.calls().matches("snapshot save").count(), 1);
}

#[test]
fn a_damaged_snapshot_never_gets_its_name() {
    let sandbox = Sandbox::new(SAVE);
    let mut bytes = snapshot();
    bytes[100] ^= 1;
    fs::write(sandbox.path("snapshot"), &bytes).unwrap();
    assert_matches!(sandbox.backup(), Err(AgentError::Trailer { .. }));
    assert!(!exists(&sandbox.path("backups/uid/b.db")));

    fs::write(sandbox.path("snapshot"), &bytes[..1024]).unwrap();
    assert_matches!(sandbox.backup(), Err(AgentError::NoTrailer { .. }));
}

#[test]
fn the_error_quotes_the_stderr_of_the_command() {
    let sandbox = Sandbox::new("echo 'etcdserver: no leader' >&2; exit 1");
    let error = sandbox.backup().unwrap_err().to_string();
    assert!(error.contains("etcdserver: no leader"), "{error}");
    let termination_message = fs::read_to_string(sandbox.path("report")).unwrap();
    assert_eq!(termination_message, error);
}

/// Reported in etcd-backup-restore#1045.
#[test]
fn a_restore_is_one_offline_command_that_runs_once() {
    let sandbox = Sandbox::new(&restoring("mkdir \"$5\"; echo restored > \"$5/db\""));
    sandbox.restore().unwrap();
    sandbox.restore().unwrap();
    assert_eq!(sandbox.calls().matches("snapshot restore").count(), 1);
    assert!(exists(&sandbox.path("data/db")));
}

#[test]
fn data_that_this_restore_did_not_write_is_refused_and_kept() {
    let sandbox = Sandbox::new(&restoring("mkdir \"$5\"; echo old > \"$5/db\""));
    sandbox.restore_as("another").unwrap();
    assert_matches!(sandbox.restore(), Err(AgentError::NotEmpty(_)));

    fs::remove_file(sandbox.path("data/restored-from")).unwrap();
    assert_matches!(sandbox.restore(), Err(AgentError::NotEmpty(_)));
    assert_eq!(sandbox.calls().matches("snapshot restore").count(), 1);
    assert!(exists(&sandbox.path("data/db")));
}

#[test]
fn an_interrupted_restore_begins_again() {
    let sandbox = Sandbox::new(&restoring("mkdir \"$5\"; echo half > \"$5/half\"; exit 1"));
    assert!(sandbox.restore().is_err());
    assert!(!exists(&sandbox.path("data")));
    sandbox.set_script(&restoring("mkdir \"$5\"; echo whole > \"$5/db\""));
    sandbox.restore().unwrap();
    assert!(exists(&sandbox.path("data/db")) && !exists(&sandbox.path("data/half")));
}

#[test]
fn a_file_with_the_wrong_hash_is_not_restored() {
    let sandbox = Sandbox::new(SAVE);
    let error = sandbox.run(&format!("{RESTORE} --sha256=00")).unwrap_err();
    assert!(error.to_string().contains("is not the recorded backup"));
    assert!(!sandbox.calls().contains("snapshot restore"));
}

#[test]
fn removal_deletes_only_the_backup_its_temporary_files_and_an_empty_directory() {
    let sandbox = Sandbox::new("exit 0");
    let file = sandbox.path("backups/uid/b.db");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    for name in ["b.db", "b.db.part", "b.db.part.part", "other.db"] {
        fs::write(file.with_file_name(name), "x").unwrap();
    }
    let remove = |name| sandbox.run(&format!("agent remove --file=~/backups/uid/{name}"));
    remove("b.db").unwrap();
    assert!(!exists(&file) && exists(&file.with_file_name("other.db")));
    remove("other.db").unwrap();
    assert!(!exists(file.parent().unwrap()));
    remove("b.db").unwrap();
}

#[test]
fn the_installed_agent_is_executable() {
    let folder = TempDir::new().unwrap();
    let to = folder.path().join("agent");
    run(AgentCommand::Install { to: to.clone() }).unwrap();
    assert_eq!(
        fs::metadata(&to).unwrap().permissions().mode() & 0o777,
        0o755
    );
}
