//! Saves the current keys under a prefix of a running store, with their leases.
//!
//! The result is an ordinary snapshot that is compacted at its revision. A range returns keys by
//! name and a snapshot orders them by revision, so the values wait in a temporary file.
//!
//! Promises: all pages are read at one revision. Read permission on the prefix is enough. Memory
//! holds one page, and 24 bytes for each key.

use std::collections::BTreeSet;
use std::io::{BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::RangeRequest;
use ballast_storage::Revision;
use ballast_storage::bolt::KeysSnapshot;
use ballast_text::counted;
use prost::Message as _;

use crate::client::{Connection, FIRST_PAGE_KEYS, range_of};
use crate::runtime::progress::Progress;
use crate::tools::offline::staging::parent;

/// Writes and syncs the file at `path`, and returns a summary.
pub(crate) async fn save(member: &Connection, prefix: &str, path: &Path) -> Result<String> {
    let failed = || format!("use a temporary file in {}", parent(path).display());
    let mut spool = BufWriter::new(tempfile::tempfile_in(parent(path)).with_context(failed)?);
    let (mut records, mut offset, mut lease_ids) = (Vec::new(), 0, BTreeSet::new());
    let mut request = RangeRequest {
        limit: FIRST_PAGE_KEYS,
        ..range_of(prefix)
    };
    let progress = Progress::items("downloading", "keys", None);
    loop {
        let mut page = match member.read_page(&mut request).await {
            Err(error) if error.is(EtcdError::Compacted) => {
                return Err(error).context("a compaction overtook the snapshot; save it again");
            }
            page => page?,
        };
        if request.revision == 0 {
            request.revision = page.header.unwrap_or_default().revision;
            progress.set_total(page.count as u64);
        }
        progress.advance(page.kvs.len() as u64);
        for kv in &mut page.kvs {
            // kine counts no versions, and version 0 would mean that the key does not exist.
            if kv.version == 0 {
                kv.version = 1 + i64::from(kv.create_revision < kv.mod_revision);
            }
            let record = kv.encode_to_vec();
            spool.write_all(&record).with_context(failed)?;
            records.push((kv.mod_revision, offset, record.len()));
            offset += record.len() as u64;
            lease_ids.insert(kv.lease);
        }
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], b"\0"].concat().into(),
            _ => break,
        }
    }
    ensure!(!records.is_empty(), "no key has the prefix {prefix:?}");
    spool.flush().with_context(failed)?;
    let mut leases = member
        .leases(lease_ids.into_iter().filter(|id| *id != 0))
        .await?;
    for lease in &mut leases {
        // A lease that has ended meanwhile ends right after a restore too.
        lease.ttl = lease.ttl.max(1);
    }

    records.sort_unstable();
    let mut snapshot = KeysSnapshot::create(path)?;
    for of_one_revision in records.chunk_by(|a, b| a.0 == b.0) {
        for (sub, (main, offset, len)) in (0..).zip(of_one_revision) {
            let mut record = vec![0; *len];
            spool
                .get_ref()
                .read_exact_at(&mut record, *offset)
                .with_context(failed)?;
            snapshot.put(Revision::new(*main, sub), record)?;
        }
    }
    snapshot.finish(&leases, request.revision, true)?;
    let (keys, leases) = (records.len(), leases.len());
    Ok(format!(
        "{} and {} at revision {}\n",
        counted(keys, "key"),
        counted(leases, "lease"),
        request.revision
    ))
}
