//! Imports a stopped etcd's data directory: its database, then the log entries that are not in it.
//!
//! The whole log is replayed, also beyond the stored commit index. etcd acknowledges a write before
//! that index is on disk, and a single member would commit those entries at its next start too.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::mvcc::Store;
use bytes::Bytes;

use super::Import;
use crate::cli::etcd_wal::Tail;
use crate::cli::offline::{self, Replay};

pub(super) fn load(dir: &Path, wal_dir: Option<&Path>, import: &mut Import) -> Result<Arc<Store>> {
    let database = open_locked(dir)?;
    let applied = consistent_index(&database)?;
    let wal_dir = wal_dir.map_or_else(|| dir.join("member/wal"), Path::to_owned);
    ensure!(
        wal_dir.is_dir(),
        "{} is missing: pass etcd's --wal-dir as --source-wal-dir",
        wal_dir.display()
    );
    let tail = Tail::read(&wal_dir, applied)?;
    let owner = format!("{:x}", tail.member_id);
    let known = [
        database.entries(etcd::MEMBERS)?,
        database.entries(etcd::MEMBERS_REMOVED)?,
    ]
    .concat();
    ensure!(
        known.is_empty() || known.iter().any(|(id, _)| id == owner.as_bytes()),
        "{} is the log of member {owner}, which is not in this database's cluster",
        wal_dir.display()
    );
    let received = dir.join(format!("member/snap/{:016x}.snap.db", tail.snapshot));
    ensure!(
        tail.snapshot <= applied || !received.exists(),
        "etcd stopped while it installed {}: import another member",
        received.display()
    );
    let store = import.load(&database)?;
    let replay = Replay::new(&store)?;
    tail.replay(|index, command| translate(index, command).map(|request| replay.apply(&request)))?;

    let (entries, term, index) = (tail.len(), tail.last.term, tail.last.index);
    import.notes.push(format!(
        "replayed {entries} log entries; the log ends at term {term}, index {index}"
    ));
    if let Some(place) = &tail.torn {
        import.notes.push(format!(
            "warning: ignored the rest of the log after an incomplete record in {place}"
        ));
    }
    if let members @ 2.. = database.entries(etcd::MEMBERS)?.len() {
        import.notes.push(format!(
            "warning: this was one of {members} members; if the log of another ends at a later \
             term or index, import that one instead"
        ));
    }
    Ok(store)
}

/// Decodes one of etcd's commands into one that has the same effect here.
fn translate(index: u64, command: Bytes) -> Result<InternalRaftRequest> {
    let mut request = offline::decode(index, command)?;
    // Auth revision 0 marks an anonymous client in etcd's log, but the server itself in Ballast's.
    let header = request.header.get_or_insert_default();
    header.auth_revision = header.auth_revision.max(1);
    // Before release 3.5, etcd hashed passwords only when it applied them.
    let added = request.auth_user_add.iter().map(|it| &it.password);
    let changed = request
        .auth_user_change_password
        .iter()
        .map(|it| &it.password);
    ensure!(
        added.chain(changed).all(String::is_empty),
        "log entry {index} holds a password without its hash: import a snapshot instead"
    );
    Ok(request)
}

/// Takes the lock that bbolt takes, so etcd cannot start during the import either.
fn open_locked(dir: &Path) -> Result<BoltFile> {
    let path = dir.join("member/snap/db");
    let file = File::open(&path).with_context(|| {
        let path = path.display();
        format!("pass etcd's --data-dir, a snapshot or kine's state.db: open {path}")
    })?;
    match file.try_lock_shared() {
        Err(TryLockError::WouldBlock) => bail!(
            "{} is in use: stop etcd first, or copy it while it runs with `ballast mirror`",
            dir.display()
        ),
        locked => locked.with_context(|| format!("lock {}", path.display()))?,
    }
    Ok(BoltFile::from_file(file, &path)?)
}

/// The last log entry that the database holds.
fn consistent_index(database: &BoltFile) -> Result<u64> {
    let meta = database.entries(etcd::META)?;
    let Some((_, value)) = meta
        .iter()
        .find(|(key, _)| key == etcd::meta_key::CONSISTENT_INDEX)
    else {
        return Ok(0);
    };
    let index = value[..].try_into().ok().map(i64::from_be_bytes);
    let index = index.and_then(|index| u64::try_from(index).ok());
    index.with_context(|| {
        format!(
            "{} has an invalid consistent index",
            database.path().display()
        )
    })
}
