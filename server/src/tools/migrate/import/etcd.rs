//! Imports a stopped etcd's data directory: its database, then the log entries that are not in it.
//!
//! The whole log is replayed, also beyond the stored commit index. etcd acknowledges a write before
//! that index is on disk, and a single member would commit those entries at its next start too.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::mvcc::Store;
use ballast_storage::wal::foreign;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::Import;
use super::old_state::OldState;
use crate::config::nesting;
use crate::consensus::raft::entry::decode_command;
use crate::runtime::progress::Progress;
use crate::tools::migrate::etcd_db::{consistent_index, meta_value, open_locked};
use crate::tools::migrate::etcd_snap;
use crate::tools::migrate::etcd_wal::{Logged, Tail};
use crate::tools::offline::replay::Replay;

/// etcd's default `--bcrypt-cost`.
const BCRYPT_COST: u32 = 10;

/// A stopped etcd's directory, on which etcd cannot start meanwhile.
pub(super) struct EtcdDir {
    pub(super) database: BoltFile,
    pub(super) tail: Tail,
    /// The IDs of the cluster's members at the end of the log.
    pub(super) members: BTreeSet<u64>,
    notes: Vec<String>,
}

impl EtcdDir {
    pub(super) fn open(dir: &Path, wal_dir: Option<&Path>) -> Result<Self> {
        nesting::check_before_reading(dir)?;
        let member = dir.join("member");
        ensure!(
            !foreign::has_own_database(&member),
            "{} holds a database of ballast: start ballast on it, which also says what to do if \
             etcd has written there too",
            dir.display()
        );
        let database = open_locked(dir)?;
        let applied = consistent_index(&database)?;
        let wal_dir = wal_dir.map_or_else(|| member.join("wal"), Path::to_owned);
        ensure!(
            wal_dir.is_dir(),
            "{} is missing: pass etcd's --wal-dir as --source-wal-dir",
            wal_dir.display()
        );
        let tail = Tail::read(&wal_dir, applied)?;
        let snapshot = etcd_snap::read_newest(&member.join("snap"), applied.max(tail.snapshot));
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
        let received = member.join(format!("snap/{:016x}.snap.db", tail.snapshot));
        ensure!(
            tail.snapshot <= applied || !received.exists(),
            "etcd stopped while it installed {}: import another member",
            received.display()
        );
        tail.replay(|_, logged| {
            logged.change(&mut members);
            Ok(())
        })?;

        let (entries, term, index) = (tail.len(), tail.last.term, tail.last.index);
        let mut notes = vec![format!(
            "replayed {entries} log entries; the log ends at term {term}, index {index}"
        )];
        notes.extend(tail.torn.iter().map(|place| {
            format!("warning: ignored the rest of the log after an incomplete record in {place}")
        }));
        // Release 3.6 added this key, and refuses to start with data in the v2 store.
        if meta_value(&database, etcd::meta_key::STORAGE_VERSION)?.is_none() {
            match snapshot.and_then(|snapshot| OldState::read(snapshot, &wal_dir)) {
                Ok(old) => {
                    notes.extend(old.warnings());
                    members = &members & &old.members;
                }
                Err(error) => notes.push(format!(
                    "warning: keys of the v2 API are not imported, and there may be some: {error:#}"
                )),
            }
        }
        Ok(Self {
            database,
            tail,
            members,
            notes,
        })
    }

    pub(super) fn load(&self, import: &mut Import) -> Result<Arc<Store>> {
        let store = import.load(&self.database)?;
        let replay = Replay::new(&store)?;
        let progress = Progress::items("replaying", "log entries", Some(self.tail.len() as u64));
        self.tail.replay(|index, logged| {
            progress.advance(1);
            if let Logged::V3(command) = logged {
                replay.apply(&translate(command).with_context(|| format!("log entry {index}"))?);
            }
            Ok(())
        })?;
        import.notes.extend(self.notes.iter().cloned());
        if let members @ 2.. = self.members.len() {
            import.notes.push(format!(
                "warning: this was one of {members} members; if the log of another ends at a later \
                 term or index, import that one instead"
            ));
        }
        Ok(store)
    }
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
