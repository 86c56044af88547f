//! Holds what this member knows of mismatches with its peers' data, and whether it serves keys.
//!
//! Promises: a verdict survives a restart. Otherwise the wrong side would serve again while the
//! right one is down. Release 0.4.0 heeds the file too, and earlier ones ignore it.
//!
//! Not here: finding them (`jobs/corruption_check`).

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::ballast::v1::{Mismatch, Mismatches};
use ballast_storage::{StorageError, dirs};
use ballast_text::mismatch::describe;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tonic::Status;

/// The mismatches between this member and its peers.
#[derive(Debug, Default)]
pub(crate) struct KnownMismatches {
    known: watch::Sender<Mismatches>,
    /// The client port is open only so that the member can be examined and saved.
    is_open_early: AtomicBool,
    /// See `outvotes` in peer.proto.
    pub(crate) outvoted_processes: Mutex<Vec<u64>>,
}

impl KnownMismatches {
    pub(crate) fn get(&self) -> Mismatches {
        self.known.borrow().clone()
    }

    /// The first one explains why a member has stopped.
    pub(crate) fn set(&self, mismatches: Mismatches) {
        self.known.send_replace(mismatches);
    }

    /// Takes the same mismatches with later figures, without waking every open stream.
    pub(crate) fn refresh(&self, mismatches: Mismatches) {
        self.known.send_if_modified(|known| {
            *known = mismatches;
            false
        });
    }

    pub(crate) fn set_open_early(&self, is_open_early: bool) {
        self.is_open_early.store(is_open_early, Ordering::Release);
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Mismatches> {
        self.known.subscribe()
    }

    /// The error for calls that concern keys, while this member serves none.
    pub(crate) fn refusal(&self) -> Option<Status> {
        refusal(&self.known.borrow()).or_else(|| {
            let is_open_early = self.is_open_early.load(Ordering::Acquire);
            is_open_early
                .then(|| Status::unavailable("ballast: this member is not ready; see its log"))
        })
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

/// Whether the mismatch may keep `member` from becoming ready. It does not if only the peer is
/// outvoted, or if the members merely warn.
pub(crate) fn holds_up(mismatch: &Mismatch, member: MemberId) -> bool {
    mismatch.blames(member) || !(mismatch.by_majority || mismatch.kind() == Kind::Content)
}

/// The mismatches that [`save`] has written. Blocking.
pub(crate) fn load(path: &Path) -> Result<Vec<Mismatch>, StorageError> {
    Ok(load_file(path)?.mismatches)
}

/// All that [`save`] has written. Blocking.
pub(crate) fn load_file(path: &Path) -> Result<Mismatches, StorageError> {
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
