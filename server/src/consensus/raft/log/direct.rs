//! Helps to write to the WAL at a start, before openraft runs.

use ballast_storage::StorageError;
use ballast_storage::wal::{Done, WalVote};
use tokio::sync::oneshot;

use crate::consensus::raft::options::RaftOptions;

/// The member votes for itself so that it cannot vote for another candidate in a term whose
/// election is over. It still follows the leader of that term.
pub(crate) const fn self_vote(term: u64, options: &RaftOptions) -> WalVote {
    WalVote {
        term,
        voted_for: Some(options.member_id.0),
        committed: false,
    }
}

/// Starts a WAL operation and waits until it is synced.
pub(crate) async fn synced(
    options: &RaftOptions,
    op: &'static str,
    act: impl FnOnce(Done),
) -> Result<(), StorageError> {
    let (sender, synced) = oneshot::channel();
    act(Box::new(move |result| {
        // Fails only if the caller was cancelled.
        let _ = sender.send(result);
    }));
    let failed = |error: String| {
        let source = std::io::Error::other(error);
        StorageError::io(op, &options.wal_dir, source)
    };
    match synced.await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(error) => Err(failed(error.to_string())),
    }
}
