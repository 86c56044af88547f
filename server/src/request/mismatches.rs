//! Refuses the calls for keys that the verdict forbids, and keeps verdicts in the data directory.
//!
//! Promises: a verdict survives a restart. Otherwise the wrong side would serve again while the
//! right one is down.
//!
//! Not here: reaching the verdict (`verdict/`), and putting it in force (`jobs/corruption_check`).

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::Ordering;

use ballast_api::ballast::v1::Mismatches;
use ballast_storage::{StorageError, dirs};
use ballast_text::mismatch::describe;
use prost::Message;
use tonic::Status;

use super::Context;
use crate::verdict::Verdict;

impl Context {
    pub(crate) fn set_open_early(&self, is_open_early: bool) {
        self.is_open_early.store(is_open_early, Ordering::Release);
    }

    /// The error for calls that concern keys, while this member serves none.
    pub(crate) fn mismatch_refusal(&self) -> Option<Status> {
        refusal(&self.raft.verdict()).or_else(|| {
            let is_open_early = self.is_open_early.load(Ordering::Acquire);
            is_open_early
                .then(|| Status::unavailable("ballast: this member is not ready; see its log"))
        })
    }

    /// Resolves with the error for those calls as soon as a verdict forbids them.
    pub(crate) fn next_mismatch_refusal(&self) -> impl Future<Output = Status> + Send + use<> {
        let mut changes = self.raft.verdicts().subscribe();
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
fn refusal(verdict: &Verdict) -> Option<Status> {
    let cause = (verdict.mismatches.first()).filter(|_| !verdict.serves_keys())?;
    Some(Status::unavailable(format!(
        "ballast: this member serves no keys because of a data mismatch: {}",
        describe(cause)
    )))
}

/// What [`save`] has written. Blocking.
pub(crate) fn load(path: &Path) -> Result<Mismatches, StorageError> {
    let read = || match std::fs::read(path) {
        Ok(bytes) => Ok(Mismatches::decode(&bytes[..])?),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Mismatches::default()),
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

    dirs::replace_file(path, &known.encode_to_vec()).map_err(io::Error::other)
}
