//! Notices that the files of the log or of the database were deleted or replaced.
//!
//! The kernel keeps a deleted file for as long as it is open, so reads, writes and syncs all still
//! succeed, and everything is lost when the process ends. The member therefore keeps running, so
//! that a snapshot can save the data. It has a disk fault meanwhile (`disk.rs`).
//!
//! Promises: the leader takes no write while the voters with intact files are no quorum.
//!
//! etcd: exits when its next purge finds no directory.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::mvcc::Store;
use ballast_storage::wal::Wal;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::consensus::raft::roster::Roster;
use crate::runtime::clock;
use crate::runtime::tasks::blocking;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REPEAT_AFTER: Duration = Duration::from_mins(1);

/// Compares the names of the open files with what the directories hold.
pub(crate) struct FileGuard {
    wal: Arc<Wal>,
    store: Arc<Store>,
    roster: Roster,
    /// The inode that each name had when it was first seen. It is locked for a whole check.
    inodes: Arc<tokio::sync::Mutex<HashMap<PathBuf, u64>>>,
    gone: Mutex<Option<PathBuf>>,
    /// Signalled by each check that finds a file missing.
    pub(super) found_gone: Notify,
    /// Some voters have lost their files, and the others are no quorum.
    lacks_quorum: AtomicBool,
}

impl FileGuard {
    pub(crate) fn new(wal: Arc<Wal>, store: Arc<Store>, roster: Roster) -> Self {
        Self {
            wal,
            store,
            roster,
            inodes: Arc::default(),
            gone: Mutex::default(),
            found_gone: Notify::new(),
            lacks_quorum: AtomicBool::default(),
        }
    }

    /// Whether the last check found a file missing.
    pub(crate) fn are_gone(&self) -> bool {
        self.gone.lock().is_some()
    }

    /// Whether the leader refuses this command. An administrator must still be able to log in, and
    /// to replace members.
    pub(crate) fn refuses(&self, request: &InternalRaftRequest) -> bool {
        self.lacks_quorum.load(Ordering::Acquire)
            && request.authenticate.is_none()
            && request.cluster_member_attr_set.is_none()
    }

    fn open_files(&self) -> Vec<PathBuf> {
        let mut files = self.wal.open_files();
        files.push(self.store.open_file());
        files
    }

    /// Returns a file that is no longer under its name. Blocking.
    fn find_gone(&self, inodes: &mut HashMap<PathBuf, u64>) -> Option<PathBuf> {
        let files = self.open_files();
        inodes.retain(|path, _| files.contains(path));

        let mut is_gone = |path: &PathBuf| match path.metadata() {
            Ok(found) => *inodes.entry(path.clone()).or_insert(found.ino()) != found.ino(),
            // A failing disk shows in the next write.
            Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
        };
        // A purge or a defragmentation may have removed a file since it was listed.
        let mut files = files.into_iter();
        files.find(|path| is_gone(path) && self.open_files().contains(path))
    }

    /// Looks for the files now. However many callers give up on a disk that hangs, only one thread
    /// waits for it.
    pub(crate) async fn check(self: &Arc<Self>) {
        let mut inodes = Arc::clone(&self.inodes).lock_owned().await;
        let guard = Arc::clone(self);
        // It fails only when the runtime shuts down.
        let _ = blocking(move || {
            let gone = guard.find_gone(&mut inodes);
            if gone.is_some() {
                guard.found_gone.notify_one();
            }
            *guard.gone.lock() = gone;
        })
        .await;

        let lacks_quorum = self.lacks_quorum_of_files();
        self.lacks_quorum.store(lacks_quorum, Ordering::Release);
    }

    fn lacks_quorum_of_files(&self) -> bool {
        // None for a member that does not answer.
        let are_gone = |id: MemberId| {
            if id == self.roster.own_id() {
                return Some(self.are_gone());
            }
            Some(self.roster.peers().probed(id)?.files_gone)
        };
        let mut voters = self
            .roster
            .other_voters()
            .into_iter()
            .chain([self.roster.own_id()]);
        voters.any(|id| are_gone(id) == Some(true))
            && !self.roster.is_quorum(|id| are_gone(id) == Some(false))
    }

    pub(crate) async fn watch(self: Arc<Self>) {
        let mut logged_at = None;
        loop {
            self.check().await;
            self.log_gone_files(&mut logged_at);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn log_gone_files(&self, logged_at: &mut Option<Instant>) {
        let (gone, now) = (self.gone.lock().clone(), clock::now());
        let Some(path) = gone else {
            if logged_at.take().is_some() {
                tracing::info!("this member's files are back in place");
            }
            return;
        };

        if logged_at.is_none_or(|logged_at| now - logged_at >= REPEAT_AFTER) {
            *logged_at = Some(now);
            tracing::error!(
                path = %path.display(),
                advice = "do not stop or restart this member, which still holds the files open; move them back, or save the data with \
                    `etcdctl snapshot save` from this member's endpoint; then replace the member, or restore that snapshot if a majority has lost its files",
                "this member's files were deleted or replaced; its data ends with its process"
            );
        }
    }
}
