//! Imports a stopped etcd's data directory: its database, then the log entries that are not in it.
//!
//! The whole log is replayed, also beyond the stored commit index. etcd acknowledges a write before
//! that index is on disk, and a single member would commit those entries at its next start too.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::mvcc::Store;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::Import;
use super::old_state::OldState;
use crate::migrate::etcd_snap;
use crate::migrate::etcd_wal::{Logged, Tail};
use crate::offline::replay::Replay;
use crate::progress::Progress;
use crate::raft::entry::decode_command;

/// etcd's default `--bcrypt-cost`.
const BCRYPT_COST: u32 = 10;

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
    let snapshot = etcd_snap::read_newest(&dir.join("member/snap"), applied.max(tail.snapshot));
    let mut members = member_ids(&database, etcd::MEMBERS)?;
    // A restore by etcd 3.4 names the new members only in the `.snap` file.
    let in_snapshot = snapshot.iter().flatten().flat_map(|it| it.members.clone());
    let mut known = &members | &member_ids(&database, etcd::MEMBERS_REMOVED)?;
    known.extend(in_snapshot);
    ensure!(
        known.is_empty() || known.contains(&tail.member_id),
        "{} is the log of member {}, which is not in this database's cluster",
        wal_dir.display(),
        MemberId(tail.member_id)
    );
    let received = dir.join(format!("member/snap/{:016x}.snap.db", tail.snapshot));
    ensure!(
        tail.snapshot <= applied || !received.exists(),
        "etcd stopped while it installed {}: import another member",
        received.display()
    );
    let store = import.load(&database)?;
    let replay = Replay::new(&store)?;
    let progress = Progress::items("replaying", "log entries", Some(tail.len() as u64));
    tail.replay(|index, logged| {
        progress.advance(1);
        logged.change(&mut members);
        if let Logged::V3(command) = logged {
            replay.apply(&translate(command).with_context(|| format!("log entry {index}"))?);
        }
        Ok(())
    })?;
    drop(progress);

    let (entries, term, index) = (tail.len(), tail.last.term, tail.last.index);
    import.notes.push(format!(
        "replayed {entries} log entries; the log ends at term {term}, index {index}"
    ));
    if let Some(place) = &tail.torn {
        import.notes.push(format!(
            "warning: ignored the rest of the log after an incomplete record in {place}"
        ));
    }
    // Release 3.6 added this key, and refuses to start with data in the v2 store.
    if meta_value(&database, etcd::meta_key::STORAGE_VERSION)?.is_none() {
        match snapshot.and_then(|snapshot| OldState::read(snapshot, &wal_dir)) {
            Ok(old) => {
                import.notes.extend(old.warnings());
                members = &members & &old.members;
            }
            Err(error) => import.notes.push(format!(
                "warning: keys of the v2 API are not imported, and there may be some: {error:#}"
            )),
        }
    }
    if let members @ 2.. = members.len() {
        import.notes.push(format!(
            "warning: this was one of {members} members; if the log of another ends at a later \
             term or index, import that one instead"
        ));
    }
    Ok(store)
}

/// The keys of a bucket of members.
fn member_ids(database: &BoltFile, bucket: &str) -> Result<BTreeSet<u64>> {
    let id = |(key, _): &(Bytes, Bytes)| u64::from_str_radix(str::from_utf8(key).ok()?, 16).ok();
    Ok(database.entries(bucket)?.iter().filter_map(id).collect())
}

/// Decodes one of etcd's commands into one that has the same effect here. An unknown command or
/// field is an error.
fn translate(command: Bytes) -> Result<InternalRaftRequest> {
    let mut request = Arc::unwrap_or_clone(decode_command(command)?.0);
    // Auth revision 0 marks an anonymous client in etcd's log, but the server itself in Ballast's.
    let header = request.header.get_or_insert_default();
    header.auth_revision = header.auth_revision.max(1);
    let id = header.id;
    if let Some(add) = &mut request.auth_user_add {
        hash_password(id, &mut add.password, &mut add.hashed_password)?;
    }
    if let Some(change) = &mut request.auth_user_change_password {
        hash_password(id, &mut change.password, &mut change.hashed_password)?;
    }
    Ok(request)
}

/// Before release 3.5, etcd hashed a password only when it applied the command. The salt comes
/// from the request's unique ID, so that every new member gets the same data.
fn hash_password(request_id: u64, password: &mut String, hash: &mut String) -> Result<()> {
    let password = std::mem::take(password);
    if hash.is_empty() && !password.is_empty() {
        let salt = Sha256::digest(request_id.to_be_bytes())[..16].try_into()?;
        let parts = bcrypt::hash_with_salt(password, BCRYPT_COST, salt)?;
        *hash = BASE64_STANDARD.encode(parts.format_for_version(bcrypt::Version::TwoA));
    }
    Ok(())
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

fn meta_value(database: &BoltFile, name: &[u8]) -> Result<Option<Bytes>> {
    let mut meta = database.entries(etcd::META)?.into_iter();
    Ok(meta.find(|(key, _)| key == name).map(|(_, value)| value))
}

/// The last log entry that the database holds.
fn consistent_index(database: &BoltFile) -> Result<u64> {
    let Some(value) = meta_value(database, etcd::meta_key::CONSISTENT_INDEX)? else {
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
