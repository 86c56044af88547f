//! Writes one prefix of a snapshot into a running store.
//!
//! The store's revisions and lease IDs are shared with its other tenants, so the keys get new ones.
//!
//! Promises: no existing key is overwritten. Unless the user insists, no key gets a revision that
//! the snapshot's store has served. After a failure or a signal, the keys written so far are
//! deleted again. Memory holds the names of the keys and one transaction.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb as pb;
use ballast_api::leasepb::Lease;
use ballast_api::mvccpb::KeyValue;
use ballast_storage::Revision;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_text::counted;
use bytes::Bytes;
use futures::FutureExt as _;
use pb::compare::{CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::request_op::Request;
use prost::Message as _;

use crate::client::{ClientError, Connection, range_of};
use crate::runtime::signals;
use crate::tools::offline::snapshot_file::{open_verified, revision_of};

/// Within the defaults of `--max-txn-ops` and `--max-request-bytes`.
const TXN_KEYS_MAX: usize = 128;
const TXN_BYTES_MAX: usize = 512 << 10;

/// Which keys to restore, and where.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Order<'a> {
    /// The snapshot.
    pub(crate) path: &'a Path,
    pub(crate) prefix: &'a str,
    /// The prefix that the keys get in the store.
    pub(crate) dest: &'a str,
    /// Write even if the store is below the snapshot's revision.
    pub(crate) keeps_revision: bool,
}

/// Restores the keys under `prefix` as keys under `dest`. Returns a report for the user.
pub(crate) async fn restore(
    order: Order<'_>,
    connect: impl Future<Output = Result<Connection, ClientError>>,
) -> Result<String> {
    let Order {
        path,
        prefix,
        dest,
        keeps_revision,
    } = order;
    let file = open_verified(path)?;
    let newest = newest_revisions(&file, prefix)?;
    ensure!(
        !newest.is_empty(),
        "{} has no key with the prefix {prefix:?}",
        path.display()
    );
    let saved_at = revision_of(&file)?;
    let mut writer = Writer::new(connect.await?, &file)?;
    let count = pb::RangeRequest {
        count_only: true,
        ..range_of(dest)
    };
    let count = async |channel| KvClient::new(channel).range(count.clone()).await;
    let found = writer.store.call(count).await?;
    ensure!(
        found.count == 0,
        "the store has {} with the prefix {dest:?}: delete them, or pass --dest-prefix",
        counted(found.count, "key")
    );

    let revision = found.header.unwrap_or_default().revision;
    ensure!(
        revision >= saved_at || keeps_revision,
        "the snapshot is at revision {saved_at} and this store is at {revision}, so clients that \
         remember revisions would miss changes; nothing was restored. Make a new store from the \
         snapshot with `ballast restore --from FILE --data-dir DIR`, which raises the revision. \
         Or add --keep-revision, and restart every client of these keys"
    );

    signals::survive_hangup()?;
    // Checked between transactions, so that none is in flight during the rollback.
    let mut stop = std::pin::pin!(signals::stop_signal()?);
    let write_all = async {
        for record in records(&file)? {
            let (revision, _, mut kv) = record?;
            if newest.get(&kv.key) == Some(&revision) {
                ensure!(stop.as_mut().now_or_never().is_none(), "interrupted");
                kv.key = [dest.as_bytes(), &kv.key[prefix.len()..]].concat().into();
                writer.add(kv).await?;
            }
        }
        writer.flush().await
    };
    if let Err(error) = write_all.await {
        return Err(error.context(match writer.roll_back().await {
            Ok(()) => "nothing was restored".to_owned(),
            Err(why) => format!("delete the prefix {dest:?}, which may be partly restored ({why})"),
        }));
    }
    Ok(format!(
        "restored {} with the prefix {dest:?}\n",
        counted(newest.len(), "key")
    ))
}

/// Each record with its revision, and whether it is a tombstone.
fn records(file: &BoltFile) -> Result<impl Iterator<Item = Result<(Revision, bool, KeyValue)>>> {
    Ok(file.scan(etcd::KEY)?.map(|entry| {
        let (key, value) = entry?;
        let invalid = || {
            format!(
                "{}: invalid record {}",
                file.path().display(),
                key.escape_ascii()
            )
        };
        let (revision, tombstone) = Revision::from_bytes(&key).with_context(invalid)?;
        Ok((
            revision,
            tombstone,
            KeyValue::decode(value).with_context(invalid)?,
        ))
    }))
}

/// The keys under the prefix that exist at the snapshot's revision.
fn newest_revisions(file: &BoltFile, prefix: &str) -> Result<HashMap<Bytes, Revision>> {
    let mut newest = HashMap::new();
    for record in records(file)? {
        let (revision, tombstone, kv) = record?;
        if tombstone {
            newest.remove(&kv.key);
        } else if kv.key.starts_with(prefix.as_bytes()) {
            // A slice would keep its whole page in memory.
            newest.insert(Bytes::copy_from_slice(&kv.key), revision);
        }
    }
    Ok(newest)
}

/// Creates keys in batches.
struct Writer {
    store: Connection,
    /// The TTLs of the snapshot's leases, and the leases that replace them, by the old ID.
    ttls: HashMap<i64, i64>,
    granted: HashMap<i64, i64>,
    batch: Vec<KeyValue>,
    batch_bytes: usize,
    /// The keys that were created, or may have been.
    written: Vec<Bytes>,
}

impl Writer {
    fn new(store: Connection, file: &BoltFile) -> Result<Self> {
        let mut ttls = HashMap::new();
        for entry in file.scan(etcd::LEASE)? {
            let lease = Lease::decode(entry?.1).context("the snapshot has an invalid lease")?;
            ttls.insert(lease.id, lease.ttl);
        }
        Ok(Self {
            store,
            ttls,
            granted: HashMap::new(),
            batch: Vec::new(),
            batch_bytes: 0,
            written: Vec::new(),
        })
    }

    async fn add(&mut self, kv: KeyValue) -> Result<()> {
        let is_full =
            self.batch.len() == TXN_KEYS_MAX || self.batch_bytes + kv.encoded_len() > TXN_BYTES_MAX;
        if is_full && !self.batch.is_empty() {
            self.flush().await?;
        }
        self.batch_bytes += kv.encoded_len();
        self.batch.push(kv);
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        let mut created = self.create(&batch).await;
        if created
            .as_ref()
            .is_err_and(|error| error.is(EtcdError::LeaseNotFound))
        {
            // A short lease has expired since an earlier batch.
            for kv in &batch {
                self.granted.remove(&kv.lease);
            }
            created = self.create(&batch).await;
        }
        // etcd can answer NOSPACE to a write that it has applied.
        let in_doubt = |error: &ClientError| error.is_transient() || error.is(EtcdError::NoSpace);
        if created.as_ref().map_or_else(in_doubt, |created| *created) {
            self.written.extend(batch.into_iter().map(|kv| kv.key));
        }
        ensure!(created?, "another client is writing under the prefix");
        Ok(())
    }

    /// Returns false, and writes nothing, if one of the keys exists.
    async fn create(&mut self, batch: &[KeyValue]) -> Result<bool, ClientError> {
        let (mut absent, mut puts) = (Vec::new(), Vec::new());
        for kv in batch {
            absent.push(pb::Compare {
                key: kv.key.clone(),
                target: CompareTarget::Create.into(),
                target_union: Some(TargetUnion::CreateRevision(0)),
                ..pb::Compare::default()
            });
            puts.push(Request::RequestPut(pb::PutRequest {
                key: kv.key.clone(),
                value: kv.value.clone(),
                lease: self.lease_for(kv.lease).await?,
                ..pb::PutRequest::default()
            }));
        }
        self.txn(absent, puts).await
    }

    async fn lease_for(&mut self, old: i64) -> Result<i64, ClientError> {
        let request = match (self.granted.get(&old), self.ttls.get(&old)) {
            (Some(id), _) => return Ok(*id),
            (None, Some(ttl)) => pb::LeaseGrantRequest { ttl: *ttl, id: 0 },
            (None, None) => return Ok(0),
        };
        let grant = async |channel| LeaseClient::new(channel).lease_grant(request).await;
        let id = self.store.call(grant).await?.id;
        self.granted.insert(old, id);
        Ok(id)
    }

    /// Deletes the written keys. Their leases are left to expire.
    async fn roll_back(&self) -> Result<(), ClientError> {
        let delete = |key: &Bytes| {
            Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key.clone(),
                ..pb::DeleteRangeRequest::default()
            })
        };
        for keys in self.written.chunks(TXN_KEYS_MAX) {
            self.txn(Vec::new(), keys.iter().map(delete).collect())
                .await?;
        }
        Ok(())
    }

    async fn txn(
        &self,
        compare: Vec<pb::Compare>,
        requests: Vec<Request>,
    ) -> Result<bool, ClientError> {
        let ops = requests.into_iter().map(|request| pb::RequestOp {
            request: Some(request),
        });
        let request = pb::TxnRequest {
            compare,
            success: ops.collect(),
            failure: Vec::new(),
        };
        let call = async |channel| KvClient::new(channel).txn(request.clone()).await;
        Ok(self.store.call_to_the_end(call).await?.succeeded)
    }
}
