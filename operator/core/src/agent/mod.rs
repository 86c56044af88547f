//! The agent: takes, proves, restores and removes backups from inside helper pods.
//!
//! A store's image has one static binary and no shell. The agent is the operator's binary, copied
//! into the pod (`install`) and run in the store's image. There it calls the store's `snapshot`
//! commands, so the version that wrote the data also reads it. The agent makes those commands safe
//! to repeat: it looks for an earlier result, writes to a temporary name, verifies and renames.

mod archive;
mod backup;
mod bucket;
mod erase;
mod floor;
mod identity;
mod object;
mod restore;
mod snapshot;
mod source;
mod survey;
mod verify;

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

pub use archive::{ArchiveNote, newest as newest_archive};
pub use backup::BackupReport;
use ballast_archive::bucket::BucketError;
use clap::Subcommand;
pub use erase::{Erasure, LeftFolder, LeftFolders, is_uid};
pub use floor::revision_floor;
pub use object::{ObjectArgs, secrets_mount};
use sha2::{Digest, Sha256};
pub use survey::Inspection;

use self::archive::ArchiveArgs;
use self::backup::{BackupArgs, FindArgs};
use self::bucket::BucketArgs;
use self::erase::FolderArgs;
use self::restore::RestoreArgs;
use self::survey::SurveyArgs;
use self::verify::VerifyArgs;

/// Exit status of a restore that found other data on the volume.
pub const EXIT_NOT_EMPTY: u8 = 3;
/// The file from which the kubelet reads a container's termination message.
pub const TERMINATION_LOG: &str = "/dev/termination-log";
/// The termination message of a bucket test that passed in a bucket with versioning.
pub const VERSIONED: &str = "versioned";
/// The same, in a bucket whose retention policy protects new objects.
pub const LOCKED: &str = "locked";
/// The termination message of a pod that found no file. Otherwise it is the file's length.
pub const MISSING: &str = "missing";
/// Limit on the part of a command's stderr that an error quotes.
const STDERR_BYTES_MAX: usize = 800;
/// An etcd snapshot ends with the SHA-256 of its content.
const TRAILER_BYTES: u64 = 32;
/// The content is a whole number of sectors, so a file's length shows whether it has a trailer.
const SECTOR_BYTES: u64 = 512;

/// The subcommands of `ballast-operator agent`.
#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Copy this binary to where a container of another image can run it.
    Install {
        #[arg(long)]
        to: PathBuf,
    },
    /// Fetch a snapshot, verify it and report it in the termination message.
    Backup(BackupArgs),
    /// Report the length of a snapshot, or that it is missing, in the termination message.
    Find(FindArgs),
    /// Restore a snapshot into a data directory, unless that is already done.
    Restore(RestoreArgs),
    /// Restore a point of an archive, or a stopped member's data, unless that is already done.
    Archive(ArchiveArgs),
    /// Check a data directory, and report the findings in the termination message.
    Survey(SurveyArgs),
    /// Prove a snapshot by restoring it, and report the outcome in the termination message.
    Verify(VerifyArgs),
    /// Remove a snapshot and the temporary files of interrupted attempts.
    Remove {
        #[arg(long)]
        file: PathBuf,
        #[command(flatten)]
        object: ObjectArgs,
    },
    /// Print the folders that the stores of one name have left in a bucket.
    Leftovers(FolderArgs),
    /// Erase some of those folders, unless they have changed since, and print the outcome.
    Erase {
        #[command(flatten)]
        parent: FolderArgs,
        /// A folder, as `leftovers` has printed it. May be repeated.
        #[arg(long = "folder", value_name = "UID=FINGERPRINT", required = true)]
        folders: Vec<String>,
    },
    /// Test a bucket: write, read, list and delete an object.
    #[command(mut_arg("key", |arg| arg.required(true)))]
    Bucket(BucketArgs),
}

/// A failure of an agent command.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("cannot {what} {path}: {source}")]
    Io {
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Archive(#[from] ballast_archive::Error),
    #[error(
        "cannot download {uri}: {code}: the object does not exist; give the object's whole key: \
         {section}.prefix is not added to it"
    )]
    NoObject {
        uri: String,
        code: &'static str,
        section: &'static str,
    },
    #[error("cannot {what} {uri}: {why}")]
    Object {
        what: &'static str,
        uri: String,
        why: String,
    },
    #[error("cannot back up {endpoint}: {why}")]
    Source { endpoint: String, why: String },
    #[error("{command} failed with {status}: {stderr}")]
    Command {
        command: String,
        status: String,
        stderr: String,
    },
    #[error("{0}")]
    Snapshot(String),
    /// The backup itself is at fault.
    #[error("{0}")]
    Damaged(String),
    #[error("cannot encrypt the backup: {0}")]
    Key(String),
    #[error(
        "{path} is not a snapshot: its length {length} leaves no room for a trailing hash; it is \
         truncated, or was not saved with `snapshot save`"
    )]
    NoTrailer { path: PathBuf, length: u64 },
    #[error("{path} is corrupt: its content has hash {found}, its trailer has {wanted}")]
    Trailer {
        path: PathBuf,
        found: String,
        wanted: String,
    },
    #[error("{path} is not the recorded backup: its hash is {found}, expected {wanted}")]
    HashMismatch {
        path: PathBuf,
        found: String,
        wanted: String,
    },
    #[error("{0} already holds data that this restore did not write")]
    NotEmpty(PathBuf),
    #[error("cannot parse the snapshot status of {path}: {source}")]
    Status {
        path: PathBuf,
        source: serde_json::Error,
    },
}

impl AgentError {
    /// Whether the failure shows that a backup cannot be restored, on any node and with any key.
    fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Damaged(_)
                | Self::NoTrailer { .. }
                | Self::Trailer { .. }
                | Self::HashMismatch { .. }
        )
    }
}

/// Runs the command. An error also becomes the container's termination message, so that a status
/// can quote one sentence instead of a JSON log line.
pub fn run(command: AgentCommand) -> Result<(), AgentError> {
    let message_file = match &command {
        AgentCommand::Backup(args) => Some(args.report.clone()),
        // Outside a container the file does not exist and must not be created.
        _ => Some(PathBuf::from(TERMINATION_LOG)).filter(|path| path.exists()),
    };
    let done = execute(command);
    if let (Err(error), Some(path)) = (&done, message_file) {
        // The error is also returned, so a failed write loses nothing.
        let _ = fs::write(path, error.to_string());
    }
    done
}

fn execute(command: AgentCommand) -> Result<(), AgentError> {
    match command {
        AgentCommand::Install { to } => install(&to),
        AgentCommand::Backup(args) => backup::run(&args),
        AgentCommand::Find(args) => backup::find(&args),
        AgentCommand::Restore(args) => restore::run(&args),
        AgentCommand::Archive(args) => archive::run(&args),
        AgentCommand::Survey(args) => survey::run(&args),
        AgentCommand::Verify(args) => verify::run(&args),
        AgentCommand::Remove { file, object } => match object.open()? {
            Some(object) => object.delete(),
            None => remove(&file),
        },
        AgentCommand::Leftovers(args) => erase::list(&args),
        AgentCommand::Erase { parent, folders } => erase::erase(&parent, &folders),
        AgentCommand::Bucket(args) => bucket::run(&args),
    }
}

fn install(to: &Path) -> Result<(), AgentError> {
    let binary = std::env::current_exe().map_err(io_error("find", Path::new("/proc/self/exe")))?;
    fs::copy(&binary, to).map_err(io_error("copy to", to))?;
    fs::set_permissions(to, fs::Permissions::from_mode(0o755)).map_err(io_error("chmod", to))
}

fn remove(file: &Path) -> Result<(), AgentError> {
    // `snapshot save` writes to a temporary name of its own, which remains if it is killed.
    for path in [
        file.to_owned(),
        part_path(file),
        part_path(&part_path(file)),
    ] {
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other.map_err(io_error("remove", &path))?,
        }
    }
    if let Some(folder) = file.parent().filter(|p| p.exists()) {
        // Removes the store's directory with its last backup; fails harmlessly if it is not empty.
        let _ = fs::remove_dir(folder);
        if folder.exists() {
            sync_dir(folder)?;
        }
    }
    Ok(())
}

/// The temporary name of a file that is still being written.
fn part_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".part");
    PathBuf::from(name)
}

/// Runs a command and returns its stdout.
fn call(program: &Path, args: &[&str]) -> Result<String, AgentError> {
    let output = Command::new(program)
        .args(args)
        .output()
        .map_err(io_error("run", program))?;
    let stderr = tail(&String::from_utf8_lossy(&output.stderr));
    if output.status.success() {
        return Ok(String::from_utf8_lossy_owned(output.stdout));
    }
    let words: Vec<&str> = args.iter().take(2).copied().collect();
    let command = format!("{} {}", program.display(), words.join(" "));
    Err(AgentError::Command {
        command,
        status: output.status.to_string(),
        stderr,
    })
}

/// Runs a command that prints its result as JSON, also when it exits with an error.
fn ask<T: serde::de::DeserializeOwned>(mut command: Command, name: &str) -> Result<T, AgentError> {
    let program = PathBuf::from(command.get_program());
    let output = command.output().map_err(io_error("run", &program))?;
    serde_json::from_slice(&output.stdout).map_err(|_| AgentError::Command {
        command: format!("{} {name}", program.display()),
        status: output.status.to_string(),
        stderr: tail(&String::from_utf8_lossy(&output.stderr)),
    })
}

/// The end of a command's stderr, where it reports why it failed.
fn tail(stderr: &str) -> String {
    let stderr = stderr.trim();
    let start = stderr.ceil_char_boundary(stderr.len().saturating_sub(STDERR_BYTES_MAX));
    stderr[start..].trim().to_owned()
}

/// Checks the trailer against the content. Returns the hash and the length of the whole file.
fn verified_hash(path: &Path) -> Result<(String, u64), AgentError> {
    let mut file = File::open(path).map_err(io_error("open", path))?;
    let length = file.metadata().map_err(io_error("stat", path))?.len();
    if length <= TRAILER_BYTES || !(length - TRAILER_BYTES).is_multiple_of(SECTOR_BYTES) {
        return Err(AgentError::NoTrailer {
            path: path.to_owned(),
            length,
        });
    }
    let (content, _) = hash_all(file.by_ref().take(length - TRAILER_BYTES), path)?;
    let mut trailer = [0_u8; TRAILER_BYTES as usize];
    file.read_exact(&mut trailer)
        .map_err(io_error("read", path))?;
    let mut whole = content.clone();
    whole.update(trailer);
    let found = hex::encode(content.finalize());
    let wanted = hex::encode(trailer);
    if found != wanted {
        return Err(AgentError::Trailer {
            path: path.to_owned(),
            found,
            wanted,
        });
    }
    Ok((hex::encode(whole.finalize()), length))
}

/// The hash and the length of any file.
fn file_hash(path: &Path) -> Result<(String, u64), AgentError> {
    let file = File::open(path).map_err(io_error("open", path))?;
    let (hash, length) = hash_all(file, path)?;
    Ok((hex::encode(hash.finalize()), length))
}

/// Hashes and counts all that is read from the file at `path`.
fn hash_all(mut file: impl Read, path: &Path) -> Result<(Sha256, u64), AgentError> {
    let (mut hash, mut length, mut buffer) = (Sha256::new(), 0, vec![0_u8; 1 << 20]);
    loop {
        let read = file.read(&mut buffer).map_err(io_error("read", path))?;
        if read == 0 {
            return Ok((hash, length));
        }
        hash.update(&buffer[..read]);
        length += read as u64;
    }
}

/// Makes a rename or a removal in the directory durable.
fn sync_dir(folder: &Path) -> Result<(), AgentError> {
    // The parent of a bare file name is the empty path.
    File::open(Path::new(".").join(folder))
        .and_then(|f| f.sync_all())
        .map_err(io_error("sync", folder))
}

fn io_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> AgentError + use<> {
    let path = path.to_owned();
    move |source| AgentError::Io { what, path, source }
}
