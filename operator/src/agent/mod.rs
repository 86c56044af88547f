//! The agent: takes, restores and removes backups from inside helper pods.
//!
//! A store's image has one static binary and no shell. The agent is the operator's binary, copied
//! into the pod (`install`) and run in the store's image. There it calls the store's `snapshot`
//! commands, so the version that wrote the data also reads it. The agent makes those commands safe
//! to repeat: it looks for an earlier result, writes to a temporary name, verifies and renames.

mod backup;
mod floor;
mod restore;
mod s3;
mod s3_client;
mod s3_error;
mod s3_retry;
mod source;
mod unpack;
mod zip;

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

pub use backup::BackupReport;
use clap::{Args, Subcommand};
pub use floor::revision_floor;
pub use s3_client::{CA_KEY, CREDENTIAL_KEYS, PROXY_KEYS};
use sha2::{Digest, Sha256};

use self::backup::{BackupArgs, FindArgs};
use self::restore::RestoreArgs;
use self::s3::Object;
use crate::crd::S3Target;

/// Exit status of a restore that found other data on the volume.
pub const EXIT_NOT_EMPTY: u8 = 3;
/// Where a pod mounts the keys of a bucket's Secrets.
pub const S3_SECRETS_MOUNT: &str = "/etc/ballast/s3";
/// The file from which the kubelet reads a container's termination message.
pub const TERMINATION_LOG: &str = "/dev/termination-log";
/// The termination message of a bucket test that passed in a bucket with versioning.
pub const VERSIONED: &str = "versioned";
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
    /// Remove a snapshot and the temporary files of interrupted attempts.
    Remove {
        #[arg(long)]
        file: PathBuf,
        #[command(flatten)]
        object: ObjectArgs,
    },
    /// Test a bucket: write, read, list and delete an object.
    #[command(mut_arg("s3", |arg| arg.required(true)))]
    Bucket {
        #[command(flatten)]
        object: ObjectArgs,
        /// Write "versioned" to this file, if it exists and the bucket keeps versions.
        #[arg(long, default_value = TERMINATION_LOG)]
        report: PathBuf,
    },
}

/// The object that holds a backup. With these flags, the local file is only a working copy.
#[derive(Debug, Args)]
pub struct ObjectArgs {
    /// The bucket: `spec.backup.storage.s3` as JSON.
    #[arg(long, requires = "s3_key", value_parser = |json: &str| serde_json::from_str::<Box<S3Target>>(json))]
    s3: Option<Box<S3Target>>,
    /// The object's whole key.
    #[arg(long, requires = "s3")]
    s3_key: Option<String>,
    /// The directory with one file for each key of the bucket's Secrets.
    #[arg(long, default_value = S3_SECRETS_MOUNT)]
    s3_secrets: PathBuf,
}

impl ObjectArgs {
    fn open(&self) -> Result<Option<Object>, AgentError> {
        let named = self.s3.as_ref().zip(self.s3_key.as_ref());
        named
            .map(|(target, key)| Object::new(target, key, &self.s3_secrets))
            .transpose()
    }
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
    #[error("cannot {what} {uri}: {why}")]
    Bucket {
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
        AgentCommand::Remove { file, object } => match object.open()? {
            Some(object) => object.delete(),
            None => remove(&file),
        },
        AgentCommand::Bucket { object, report } => match object.open()? {
            Some(object) if object.check()? && report.exists() => {
                fs::write(&report, VERSIONED).map_err(io_error("write", &report))
            }
            _ => Ok(()),
        },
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
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let words: Vec<&str> = args.iter().take(2).copied().collect();
    let command = format!("{} {}", program.display(), words.join(" "));
    Err(AgentError::Command {
        command,
        status: output.status.to_string(),
        stderr,
    })
}

/// The end of a command's stderr, where it reports why it failed.
fn tail(stderr: &str) -> String {
    let stderr = stderr.trim();
    let mut start = stderr.len().saturating_sub(STDERR_BYTES_MAX);
    while !stderr.is_char_boundary(start) {
        start += 1;
    }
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
    let mut content = Sha256::new();
    let mut rest = length - TRAILER_BYTES;
    let mut buffer = vec![0_u8; 1 << 20];
    while rest > 0 {
        let want = usize::try_from(rest)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        file.read_exact(&mut buffer[..want])
            .map_err(io_error("read", path))?;
        content.update(&buffer[..want]);
        rest -= want as u64;
    }
    file.seek(SeekFrom::End(-(TRAILER_BYTES as i64)))
        .map_err(io_error("seek in", path))?;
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
