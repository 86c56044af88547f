//! Holds what this member knows of mismatches with its peers' data, and whether it serves keys.
//!
//! Promises: a mismatch survives a restart. Otherwise the wrong side would serve again while the
//! right one is down. Earlier releases ignore the file.
//!
//! Not here: finding them (`jobs/corruption_check`).

use std::io::{self, ErrorKind};
use std::path::Path;

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::ballast::v1::{Mismatch, Mismatches};
use ballast_storage::{StorageError, dirs};
use ballast_text::mismatch::{describe, sides};
use prost::Message;
use tokio::sync::watch;
use tonic::Status;

/// The mismatches between this member and its peers.
#[derive(Debug, Default)]
pub(crate) struct KnownMismatches(watch::Sender<Mismatches>);

impl KnownMismatches {
    pub(crate) fn get(&self) -> Mismatches {
        self.0.borrow().clone()
    }

    /// The first one explains why a member has stopped.
    pub(crate) fn set(&self, mismatches: Mismatches) {
        self.0.send_replace(mismatches);
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Mismatches> {
        self.0.subscribe()
    }

    /// The error for calls that concern keys, while this member serves none.
    pub(crate) fn refusal(&self) -> Option<Status> {
        refusal(&self.0.borrow())
    }

    /// Resolves with [`Self::refusal`] as soon as there is one.
    pub(crate) fn next_refusal(&self) -> impl Future<Output = Status> + Send + use<> {
        let mut changes = self.changes();
        async move {
            loop {
                if let Some(status) = refusal(&changes.borrow_and_update()) {
                    return status;
                }
                if changes.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        }
    }
}

/// Unavailable, because etcd's clients then repeat a read at another member.
fn refusal(known: &Mismatches) -> Option<Status> {
    let cause = known.mismatches.first().filter(|_| known.stopped)?;
    Some(Status::unavailable(format!(
        "ballast: this member serves no keys because of a data mismatch: {}",
        describe(cause)
    )))
}

/// Whether the mismatch says that `member` holds the wrong data.
pub(crate) fn blames(mismatch: &Mismatch, member: MemberId) -> bool {
    let wrong = mismatch.wrong.as_ref();
    !mismatch.undecided && wrong.is_some_and(|side| side.member_id == member.0)
}

/// The mismatch by which `lower` lacks writes that `higher` has.
pub(crate) fn lacks_writes_of(
    known: &[Mismatch],
    lower: MemberId,
    higher: MemberId,
) -> Option<&Mismatch> {
    known.iter().find(|mismatch| {
        let (wrong, other) = sides(mismatch);
        mismatch.kind() == Kind::Revision
            && (wrong.member_id, other.member_id) == (lower.0, higher.0)
    })
}

/// Reads what [`save`] has written. Blocking.
pub(crate) fn load(path: &Path) -> Result<Vec<Mismatch>, StorageError> {
    let read = || match std::fs::read(path) {
        Ok(bytes) => Ok(Mismatches::decode(&bytes[..])?.mismatches),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    };
    read().map_err(|error| StorageError::io("read", path, error))
}

/// Replaces the file atomically, or removes it if there are no mismatches. Blocking.
pub(crate) fn save(path: &Path, known: &Mismatches) -> io::Result<()> {
    if known.mismatches.is_empty() {
        return std::fs::remove_file(path).or_else(|error| match error.kind() {
            ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        });
    }

    let part = path.with_extension("part");
    std::fs::write(&part, known.encode_to_vec())?;
    dirs::sync(&part).map_err(io::Error::other)?;
    std::fs::rename(&part, path)?;
    dirs::sync(&path.with_file_name("")).map_err(io::Error::other)
}
