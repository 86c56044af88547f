//! Brings a mirror up to date over one connection to its source, and compares the two.
//!
//!     keys           a snapshot, then a watch; versions are computed here, not copied
//!     compactions    from the compact revision in the source's HashKV
//!     leases         listed at each check
//!     users, roles   from a snapshot if they changed: no other call returns password hashes
//!
//! The database's own revision is the point to resume from, so no other record of it can be stale.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::ClusterId;
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::event::EventType;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::mvcc::{HashKv, RestoreOptions, Store, restore};
use ballast_storage::schema::Table;
use ballast_storage::space;
use ballast_text::mirror::Phase;
use pb::auth_client::AuthClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use prost::Message as _;
use tonic::Code;

use super::Inward;
use super::feed::Feed;
use crate::config::data_dir::MIRRORING;
use crate::consensus::client::{ClientError, Connection};
use crate::runtime::clock;
use crate::tools::migrate::mirror::journal::Journal;
use crate::tools::migrate::mirror::report::{self, AuthState, Check, Report};
use crate::tools::migrate::mirror::write_block::WriteBlock;
use crate::tools::migrate::mirror::{read_header, survey};
use crate::tools::offline::staging::{self, Staging};
use crate::tools::offline::{database, snapshot_file};

/// How long a comparison waits for the source to finish a compaction that affects its hash.
const COMPACTION_WAIT_SECS: u32 = 60;

/// A mirror's locked directory.
pub(super) struct Mirror<'a> {
    /// None until the first snapshot is loaded.
    pub(super) store: Option<Arc<Store>>,
    pub(super) staging: Staging,
    pub(super) report: Report,
    pub(super) inward: Inward<'a>,
}

impl<'a> Mirror<'a> {
    /// Opens the directory, or creates one that lasts only if the source gets copied to it.
    pub(super) fn open(data_dir: &Path, inward: Inward<'a>) -> Result<Self> {
        let staging = Staging::resumable(data_dir, MIRRORING)?;
        let (db, report) = (staging.join("db"), staging.join(report::FILE));
        let report = if report.exists() {
            Report::load(&report)?
        } else {
            Report::new()
        };
        let store = db.exists().then(|| database::open(&db)).transpose()?;
        inward.monitor.show(&report);
        if Journal::new(staging.path()).load()?.is_some() {
            let why = "an earlier cut-over has not succeeded";
            inward.monitor.fail(why.to_owned());
        } else if store.is_some() {
            inward.monitor.enter(Phase::Shadowing);
        }
        Ok(Self {
            store,
            staging,
            report,
            inward,
        })
    }

    pub(super) fn journal(&self) -> Journal {
        Journal::new(self.staging.path())
    }

    pub(super) fn close(&mut self) -> Result<()> {
        if let Some(store) = self.store.take() {
            store.close()?;
        }
        self.save_report()
    }

    fn save_report(&self) -> Result<()> {
        self.inward.monitor.show(&self.report);
        self.report.save(&self.staging.join(report::FILE))
    }

    /// Records a difference that no comparison of hashes will see.
    fn diverged<T>(&mut self, why: String) -> Result<T> {
        self.report.mismatches += 1;
        self.save_report()?;
        bail!(why)
    }

    /// The database, if the source still has the history that follows it.
    async fn resumable(&mut self, source: &Connection) -> Result<Option<Arc<Store>>> {
        let cluster_id = read_header(source, 0).await?.cluster_id;
        if self.report.source_cluster_id.is_empty() {
            self.report.source_cluster_id = ClusterId(cluster_id).to_string();
        }
        self.report.require_source(cluster_id)?;
        if self.inward.owner.is_some() {
            let write_block = WriteBlock::new(source, self.report.alarm_id());
            write_block.refuse_abandoned_source().await?;
        }
        let Some(store) = &self.store else {
            return Ok(None);
        };
        if let Some(owner) = self.inward.owner {
            owner.refuse_own_copy(store)?;
        }

        let revision = store.view().revision();
        match read_header(source, revision).await {
            Ok(_) => Ok(Some(Arc::clone(store))),
            Err(error) if error.is(EtcdError::Compacted) => {
                tracing::warn!(
                    revision,
                    "the source has compacted past the mirror; copying it again"
                );
                Ok(None)
            }
            Err(error) if error.is(EtcdError::FutureRev) => self.diverged(format!(
                "the source is behind the mirror's revision {revision}: if it was restored from a \
                 backup, start a new mirror in an empty directory"
            )),
            Err(error) => Err(error.into()),
        }
    }

    /// Replaces the database with a snapshot of the source.
    async fn copy(&mut self, source: &Connection) -> Result<Arc<Store>> {
        let auth = auth_state(source).await?;
        let (scratch, db) = (self.staging.scratch()?, self.staging.join("db"));
        self.inward.monitor.enter(Phase::Copying);
        let size = survey::status(source).await?.db_size.cast_unsigned();
        space::check(&scratch, size).context("the disk is too small for the source's snapshot")?;
        let file = download(source, &scratch).await?;
        if let Some(owner) = self.inward.owner {
            owner.refuse_own_store(&file)?;
        }
        let restored = restore(&file, &scratch.join("new"), &RestoreOptions::default())?;
        tracing::info!(revision = restored.revision, "copied the source");
        self.close()?;
        if db.exists() {
            staging::rename(&db, &scratch.join("old"))?;
        }
        staging::rename(&scratch.join("new"), &db)?;
        self.staging.keep();
        self.staging.remove_scratch()?;
        self.report.auth = Some(auth);
        self.report.snapshots += 1;
        self.save_report()?;
        Ok(Arc::clone(self.store.insert(database::open(&db)?)))
    }
}

/// A mirror that is connected to its source.
pub(super) struct Session<'a, 'm> {
    mirror: &'a mut Mirror<'m>,
    source: &'a Connection,
    pub(super) store: Arc<Store>,
    feed: Feed,
}

impl<'a, 'm> Session<'a, 'm> {
    pub(super) async fn start(mirror: &'a mut Mirror<'m>, source: &'a Connection) -> Result<Self> {
        let store = match mirror.resumable(source).await? {
            Some(store) => store,
            None => mirror.copy(source).await?,
        };
        // One revision early, because a watch from exactly the compact revision can lack events.
        let feed = Feed::open(source, store.view().revision()).await?;
        Ok(Self {
            mirror,
            source,
            store,
            feed,
        })
    }

    /// The revision of the last write that the source has acknowledged, or a later one.
    pub(super) async fn source_revision(&self) -> Result<i64> {
        Ok(read_header(self.source, 0).await?.revision)
    }

    pub(super) async fn show_lag(&self) -> Result<()> {
        let (theirs, ours) = (self.source_revision().await?, self.store.view().revision());
        self.mirror.inward.monitor.update(|state| {
            (state.revision, state.lag_revisions) = (ours, (theirs - ours).max(0));
        });
        Ok(())
    }

    /// Applies the source's revisions up to `last`. May be cancelled at any time.
    pub(super) async fn apply_until(&mut self, last: i64) -> Result<()> {
        let mut current = self.store.view().revision();
        while current < last {
            let next = self.feed.next().await;
            let (revision, events) = next.map_err(|status| self.source.error(status))?;
            if revision <= current {
                continue;
            }
            let mut txn = self.store.begin(self.store.applied());
            for event in events {
                match (event.r#type(), event.kv.unwrap_or_default()) {
                    (EventType::Put, kv) => drop(txn.put(kv.key, kv.value, kv.lease)?),
                    (EventType::Delete, kv) => drop(txn.delete_range(&kv.key, &[])?),
                }
            }
            if txn.revision() != revision {
                return self.mirror.diverged(format!(
                    "the source's revision {revision} does not follow from the mirror's {current}"
                ));
            }
            current = txn.commit().revision;
            self.mirror.report.revisions += 1;
            if let Some(failure) = self.store.failure() {
                return Err(failure.into());
            }
            // Signals and timeouts must get a turn while events keep coming.
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Catches up with the source's keys, and returns its hash and the mirror's.
    async fn hashes(&mut self) -> Result<(pb::HashKvResponse, HashKv)> {
        // HashKV is not linearizable, so this read makes the member catch up with its leader.
        self.source_revision().await?;
        let request = pb::HashKvRequest { revision: 0 };
        let call = async |channel| MaintenanceClient::new(channel).hash_kv(request).await;
        let theirs = self.source.call(call).await?;
        let revision = theirs.header.unwrap_or_default().revision;
        let covers_nothing = theirs.hash == crc32c::crc32c(etcd::KEY.as_bytes());
        ensure!(
            !(covers_nothing && revision > 1 && theirs.compact_revision < 0),
            "etcd repeats the hash of a compaction at revision 0: restart that member"
        );
        self.apply_until(revision).await?;
        if theirs.compact_revision > self.store.view().compact_revision() {
            let mut txn = self.store.begin(self.store.applied());
            txn.compact(theirs.compact_revision)?;
            txn.commit();
        }
        Ok((theirs, database::current_hash(&self.store)?))
    }

    /// Catches up in everything, syncs the database, and fails unless the hashes are equal.
    pub(super) async fn check(&mut self) -> Result<HashKv> {
        let began = clock::now();
        let (mut theirs, mut ours) = self.hashes().await?;
        // Without a live key, etcd also hashes the records that a compaction has yet to delete.
        for _ in 0..COMPACTION_WAIT_SECS {
            let is_empty = self.store.view().usage(b"\0", b"\0").live == 0;
            if ours.hash == theirs.hash || !is_empty || theirs.compact_revision <= 0 {
                break;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            (theirs, ours) = self.hashes().await?;
        }
        let revision = theirs.header.unwrap_or_default().revision;
        self.copy_leases().await?;
        self.copy_auth().await?;
        self.store.flush()?;
        let check = Check {
            time: report::now(),
            revision,
            compact_revision: theirs.compact_revision,
            source_hash: theirs.hash,
            mirror_hash: ours.hash,
            seconds: (clock::now() - began).as_secs_f64(),
        };
        let report = &mut self.mirror.report;
        (report.revision, report.bytes) = (revision, self.store.sizes().in_use);
        report.current_time = Some(check.time.clone());
        report.add(check.clone());
        self.mirror.save_report()?;
        ensure!(
            ours.hash == theirs.hash,
            "the mirror differs from its source: {check}"
        );
        tracing::info!(revision, hash = ours.hash, "the mirror equals its source");
        Ok(ours)
    }

    async fn copy_leases(&mut self) -> Result<()> {
        let list = async |channel| {
            let mut client = LeaseClient::new(channel).max_decoding_message_size(usize::MAX);
            client.lease_leases(pb::LeaseLeasesRequest {}).await
        };
        let listed = self.source.call(list).await?.leases;
        let mut leases = self
            .source
            .leases(listed.iter().map(|lease| lease.id))
            .await?;
        leases.retain(|lease| lease.ttl > 0);
        self.mirror.report.leases = leases.len();
        let entries = leases.iter().map(|lease| {
            (
                lease.id.to_be_bytes().to_vec().into(),
                lease.encode_to_vec().into(),
            )
        });
        database::replace_table(&self.store, Table::Lease, entries)
    }

    /// Returns once the copy is current: the fence does not stop changes to users and roles.
    async fn copy_auth(&mut self) -> Result<()> {
        loop {
            let state = Some(auth_state(self.source).await?);
            if state == self.mirror.report.auth {
                return Ok(());
            }
            let file = download(self.source, &self.mirror.staging.scratch()?).await?;
            for table in database::AUTH_TABLES {
                let bucket = etcd::bucket_of(table).expect("etcd has a bucket for each auth table");
                database::replace_table(&self.store, table, file.entries(bucket)?)?;
            }
            self.store.flush()?;
            self.mirror.report.auth = state;
            self.mirror.staging.remove_scratch()?;
        }
    }
}

async fn download(source: &Connection, dir: &Path) -> Result<BoltFile> {
    tracing::info!("downloading a snapshot of the source");
    let path = dir.join("snapshot.db");
    source.download_snapshot(&path).await?;
    snapshot_file::open_verified(&path)
}

async fn auth_state(source: &Connection) -> Result<AuthState> {
    let call = async |channel| {
        AuthClient::new(channel)
            .auth_status(pb::AuthStatusRequest {})
            .await
    };
    let status = match source.call(call).await {
        Err(ClientError::Call { status, .. }) if status.code() == Code::Unimplemented => {
            bail!(
                "a mirror needs etcd 3.5 or later: stop an older etcd and use `ballast import`; \
                 for kine, use `ballast snapshot save --prefix=/` and import that file"
            );
        }
        answer => answer?,
    };
    Ok(AuthState {
        enabled: status.enabled,
        revision: status.auth_revision,
    })
}
