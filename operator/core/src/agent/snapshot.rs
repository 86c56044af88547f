//! Turns a backup into a checked snapshot file: downloads, decrypts and unpacks it if need be.

use std::fs;
use std::path::{Path, PathBuf};

use ballast_archive::unpack::{FileError, is_packed, unpack};
use clap::Args;

use super::identity::IdentityArgs;
use super::{AgentError, ObjectArgs, file_hash, verified_hash};

#[derive(Debug, Args)]
pub(super) struct SnapshotArgs {
    /// The backup's file, or the place for the copy of its object.
    #[arg(long)]
    snapshot: PathBuf,
    #[command(flatten)]
    object: ObjectArgs,
    /// The recorded hash of the whole file. The snapshot's own hash is always verified.
    #[arg(long)]
    sha256: Option<String>,
    #[command(flatten)]
    identity: IdentityArgs,
    /// The directory for the unpacked copy. Defaults to that of the file.
    #[arg(long)]
    pub scratch_dir: Option<PathBuf>,
}

impl SnapshotArgs {
    /// Calls `work` with the snapshot. Errors name the user's file, not its copies.
    pub(super) fn with_snapshot<T>(
        &self,
        work: impl FnOnce(&Path) -> Result<T, AgentError>,
    ) -> Result<T, AgentError> {
        let (packed, object) = (&self.snapshot, self.object.open()?);
        let unpacked = match &self.scratch_dir {
            Some(folder) => folder.join("unpacked.db"),
            None => packed.with_added_extension("unpacked"),
        };
        let mut name = packed.display().to_string();
        if let Some(object) = &object {
            object.download(packed)?;
            name.clone_from(&object.uri);
        }
        let done = self.check(&unpacked).and_then(|snapshot| {
            if object.is_some() && snapshot != packed {
                // Only makes room.
                let _ = fs::remove_file(packed);
            }
            work(snapshot)
        });
        // Most backups have no such file.
        let _ = fs::remove_file(&unpacked);
        done.map_err(|error| {
            let [packed, unpacked] = [packed, &unpacked].map(|path| path.display().to_string());
            let text = error.to_string();
            let parts = text
                .split(&unpacked)
                .map(|part| part.replace(&packed, &name));
            let text = parts
                .collect::<Vec<_>>()
                .join(&format!("the file in {name}"));
            if error.is_damage() {
                AgentError::Damaged(text)
            } else {
                AgentError::Snapshot(text)
            }
        })
    }

    /// Checks every hash. Returns the backup's file, or `unpacked` if that file was packed.
    fn check<'a>(&'a self, unpacked: &'a Path) -> Result<&'a Path, AgentError> {
        let file = &self.snapshot;
        let compare = |found: String| match self.sha256.clone() {
            Some(wanted) if wanted != found => Err(AgentError::HashMismatch {
                path: file.clone(),
                found,
                wanted,
            }),
            _ => Ok(()),
        };
        if !is_packed(file)? {
            compare(verified_hash(file)?.0)?;
            return Ok(file);
        }
        // First, so that a damaged header is not taken for a wrong key.
        if self.sha256.is_some() {
            compare(file_hash(file)?.0)?;
        }
        unpack(
            file,
            unpacked,
            &|| self.identity.keys_for(file),
            &self.identity.name(),
            // Kubernetes itself says so if this pod runs out of memory.
            None,
        )?;
        verified_hash(unpacked)?;
        Ok(unpacked)
    }
}

impl From<FileError> for AgentError {
    fn from(error: FileError) -> Self {
        match error {
            FileError::Damaged(why) => Self::Damaged(why),
            FileError::Lacking(why) | FileError::NoRoom(why) => Self::Snapshot(why),
        }
    }
}
