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
use ballast_api::leasepb::Lease;
use ballast_api::mvccpb::event::EventType;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::mvcc::{HashKv, RestoreOptions, Store, restore};
use ballast_storage::schema::Table;
use ballast_storage::space;
use ballast_text::mirror::Phase;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use prost::Message as _;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::Inward;
use super::feed::{Feed, WholeRevision};
use crate::client::{ClientError, Connection};
use crate::config::data_dir::MIRRORING;
use crate::runtime::clock;
use crate::tools::migrate::mirror::journal::Journal;
use crate::tools::migrate::mirror::report::{self, AuthState, Check, Report};
use crate::tools::migrate::mirror::write_block::WriteBlock;
use crate::tools::migrate::mirror::{CURRENT_REVISION, read_header};
use crate::tools::offline::staging::{self, Staging};
use crate::tools::offline::{database, snapshot_file};

/// How long a comparison waits for the source to finish a compaction that affects its hash.
const COMPACTION_WAIT_SECS: u32 = 60;
/// The database's folder, within the mirror's.
const DATABASE: &str = "db";

/// A mirror's locked directory.
pub(super) struct Mirror<'a> {
    /// The database is None until the first snapshot is loaded, and after it is closed.
    pub(super) store: Option<Arc<Store>>,
    pub(super) staging: Staging,
    pub(super) report: Report,
    pub(super) inward: Inward<'a>,
}

impl<'a> Mirror<'a> {
    /// Opens the directory, or creates one that lasts only if the source gets copied to it.
    pub(super) fn open(data_dir: &Path, inward: Inward<'a>) -> Result<Self> {
        let staging = Staging::resumable(data_dir, MIRRORING)?;
        let report_path = staging.join(report::FILE);
        let report = if report_path.exists() {
            Report::load(&report_path)?
        } else {
            Report::new()
        };
        let db_dir = staging.join(DATABASE);
        let store = if db_dir.exists() {
            Some(database::open(&db_dir)?)
        } else {
            None
        };

        // The monitor starts at `Copying`, which is true only of a mirror without a database. A
        // journal in this folder is that of an undecided cut-over: a decision renames the folder.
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

    /// Closes the database and saves the report. The directory stays locked.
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

    /// Fails with `why`, and counts a mismatch. The report would otherwise miss a difference that
    /// ends the mirror before any comparison of hashes.
    fn fail_as_diverged<T>(&mut self, why: String) -> Result<T> {
        self.report.mismatches += 1;
        self.save_report()?;
        bail!(why)
    }

    /// Fails unless this mirror may copy from the cluster behind `source`.
    async fn accept_source(&mut self, source: &Connection) -> Result<()> {
        // A new mirror belongs to the first cluster that answers.
        let cluster_id = read_header(source, CURRENT_REVISION).await?.cluster_id;
        if self.report.source_cluster_id.is_empty() {
            self.report.source_cluster_id = ClusterId(cluster_id).to_string();
        }
        self.report.require_source(cluster_id)?;

        // By hand, several new members may cut over from one source. A StoreCluster has only one
        // mirror, so another mirror's write block means that the store has moved elsewhere.
        if self.inward.owner.is_some() {
            let write_block = WriteBlock::new(source, self.report.alarm_id());
            write_block.refuse_abandoned_source().await?;
        }
        Ok(())
    }

    /// Returns the database if a watch of the source can continue it, and None if the mirror needs
    /// a snapshot. Fails if the source has lost revisions that the database has.
    async fn resumable_store(&mut self, source: &Connection) -> Result<Option<Arc<Store>>> {
        let Some(store) = &self.store else {
            return Ok(None);
        };
        if let Some(owner) = self.inward.owner {
            owner.refuse_own_copy(store)?;
        }

        // A source that can read the copy's revision has compacted nothing that came after it.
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
            Err(error) if error.is(EtcdError::FutureRev) => self.fail_as_diverged(format!(
                "the source is behind the mirror's revision {revision}: if it was restored from a \
                 backup, start a new mirror in an empty directory"
            )),
            Err(error) => Err(error.into()),
        }
    }

    /// Replaces the database with a snapshot of the source, and returns the new database.
    async fn load_snapshot(&mut self, source: &Connection) -> Result<Arc<Store>> {
        // The state of users and roles is read before the snapshot. If they change in between, the
        // next check copies them again; in the other order it would miss the change.
        let auth = auth_state(source).await?;

        // The new database is built aside, so a failure here leaves the present one as it is.
        let scratch = self.staging.scratch()?;
        let new_db_dir = scratch.join("new");
        self.inward.monitor.enter(Phase::Copying);
        let size = source.status().await?.db_size.cast_unsigned();
        space::check(&scratch, size).context("the disk is too small for the source's snapshot")?;
        let snapshot = download(source, &scratch).await?;
        if let Some(owner) = self.inward.owner {
            owner.refuse_own_store(&snapshot)?;
        }
        let restored = restore(&snapshot, &new_db_dir, &RestoreOptions::default())?;
        tracing::info!(revision = restored.revision, "copied the source");

        // Closing saves the report, so no database is ever on disk without its source's ID. A kill
        // between the two renames leaves no database, and the next run loads a snapshot again.
        self.close()?;
        let db_dir = self.staging.join(DATABASE);
        if db_dir.exists() {
            staging::rename(&db_dir, &scratch.join("old"))?;
        }
        staging::rename(&new_db_dir, &db_dir)?;
        self.staging.keep();
        self.staging.remove_scratch()?;

        self.report.auth = Some(auth);
        self.report.snapshots += 1;
        self.save_report()?;
        Ok(Arc::clone(self.store.insert(database::open(&db_dir)?)))
    }
}

/// A mirror that is connected to its source.
pub(super) struct Session<'a, 'm> {
    mirror: &'a mut Mirror<'m>,
    source: &'a Connection,
    pub(super) store: Arc<Store>,
    feed: Feed,
}

/// The answers of the source and of the copy to HashKV, at the same revision.
struct Hashes {
    source: pb::HashKvResponse,
    copy: HashKv,
}

impl Hashes {
    fn are_equal(&self) -> bool {
        self.source.hash == self.copy.hash
    }
}

impl<'a, 'm> Session<'a, 'm> {
    /// Loads a snapshot if the mirror needs one, and opens the watch that continues the database.
    pub(super) async fn start(mirror: &'a mut Mirror<'m>, source: &'a Connection) -> Result<Self> {
        mirror.accept_source(source).await?;
        let store = match mirror.resumable_store(source).await? {
            Some(store) => store,
            None => mirror.load_snapshot(source).await?,
        };

        // The watch starts one revision early, at a revision that the copy has already. A watch
        // from exactly the source's compact revision can lack events of that revision.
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
        Ok(read_header(self.source, CURRENT_REVISION).await?.revision)
    }

    pub(super) async fn show_lag(&self) -> Result<()> {
        let source_revision = self.source_revision().await?;
        let copy_revision = self.store.view().revision();
        self.mirror.inward.monitor.update(|state| {
            state.revision = copy_revision;
            state.lag_revisions = (source_revision - copy_revision).max(0);
        });
        Ok(())
    }

    /// Applies the source's revisions as they come, for this long.
    pub(super) async fn apply_for(&mut self, duration: Duration) -> Result<()> {
        match timeout(duration, self.apply_until(i64::MAX)).await {
            Ok(ended_early) => ended_early,
            Err(_elapsed) => Ok(()),
        }
    }

    /// Applies the source's revisions up to `last`, each as one transaction. The caller may cancel
    /// this at any time, because nothing is awaited between taking a revision and committing it.
    pub(super) async fn apply_until(&mut self, last: i64) -> Result<()> {
        let mut current = self.store.view().revision();
        while current < last {
            let next = self.feed.next().await;
            let WholeRevision { revision, events } =
                next.map_err(|status| self.source.error(status))?;
            // The watch starts with a revision that the copy has already.
            if revision <= current {
                continue;
            }

            let mut txn = self.store.begin(self.store.applied());
            for event in events {
                let kind = event.r#type();
                let record = event.kv.unwrap_or_default();
                match kind {
                    EventType::Put => drop(txn.put(record.key, record.value, record.lease)?),
                    EventType::Delete => drop(txn.delete_range(&record.key, &[])?),
                }
            }

            // The copy numbers its revisions itself. Another number than the source's means that a
            // revision was skipped, or that the source deleted only keys which the copy lacks.
            if txn.revision() != revision {
                return self.mirror.fail_as_diverged(format!(
                    "the source's revision {revision} does not follow from the mirror's {current}"
                ));
            }
            current = txn.commit().revision;
            self.mirror.report.revisions += 1;

            // A commit reaches the disk in the background, so its failure shows only here.
            if let Some(failure) = self.store.failure() {
                return Err(failure.into());
            }
            // Signals and timeouts must get a turn while events keep coming.
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Catches up with keys, leases and users, syncs the database, and records a comparison in the
    /// report. Returns the copy's hash, and fails unless it equals the source's.
    pub(super) async fn check(&mut self) -> Result<HashKv> {
        let began = clock::now();
        let hashes = self.settled_hashes().await?;
        let revision = hashes.source.header.unwrap_or_default().revision;

        // Neither the watch nor the hash covers leases and users, so they are copied instead.
        self.copy_leases().await?;
        self.copy_auth().await?;
        // The report must not name a revision that a crash could take from the database.
        self.store.flush()?;

        // The comparison is saved before it is judged, so that a mismatch stays in the report.
        let check = Check {
            time: report::now(),
            revision,
            compact_revision: hashes.source.compact_revision,
            source_hash: hashes.source.hash,
            mirror_hash: hashes.copy.hash,
            seconds: (clock::now() - began).as_secs_f64(),
        };
        let report = &mut self.mirror.report;
        report.revision = revision;
        report.bytes = self.store.sizes().in_use;
        report.current_time = Some(check.time.clone());
        report.add(check.clone());
        self.mirror.save_report()?;

        ensure!(
            hashes.are_equal(),
            "the mirror differs from its source: {check}"
        );
        tracing::info!(
            revision,
            hash = hashes.copy.hash,
            "the mirror equals its source"
        );
        Ok(hashes.copy)
    }

    /// Takes both hashes, and repeats that for a while if a difference may still go away.
    ///
    /// In a store without a live key, etcd also hashes the records that a compaction has yet to
    /// delete. Its hash then equals the copy's only once that compaction has finished.
    async fn settled_hashes(&mut self) -> Result<Hashes> {
        let mut hashes = self.catch_up_and_hash().await?;
        for _ in 0..COMPACTION_WAIT_SECS {
            let has_no_live_key = self.store.view().usage(b"\0", b"\0").live == 0;
            let may_await_compaction = has_no_live_key && hashes.source.compact_revision > 0;
            if hashes.are_equal() || !may_await_compaction {
                break;
            }
            sleep(Duration::from_secs(1)).await;
            hashes = self.catch_up_and_hash().await?;
        }
        Ok(hashes)
    }

    /// Takes the source's hash, brings the copy to the state that it covers, and hashes the copy.
    async fn catch_up_and_hash(&mut self) -> Result<Hashes> {
        // HashKV is not linearizable, so this read makes the member catch up with its leader.
        self.source_revision().await?;
        let request = pb::HashKvRequest {
            revision: CURRENT_REVISION,
        };
        let call = async |channel| MaintenanceClient::new(channel).hash_kv(request).await;
        let source = self.source.call(call).await?;
        refuse_stale_hash(&source)?;

        // The hash covers the history from the compact revision to the current revision, so the
        // copy needs the same two. A watch does not report compactions.
        let revision = source.header.unwrap_or_default().revision;
        self.apply_until(revision).await?;
        if source.compact_revision > self.store.view().compact_revision() {
            let mut txn = self.store.begin(self.store.applied());
            txn.compact(source.compact_revision)?;
            txn.commit();
        }

        let copy = database::current_hash(&self.store)?;
        Ok(Hashes { source, copy })
    }

    /// Replaces the copy's leases with the source's, each with the TTL that it was granted.
    async fn copy_leases(&mut self) -> Result<()> {
        let list = async |channel| {
            let mut client = LeaseClient::new(channel).max_decoding_message_size(usize::MAX);
            client.lease_leases(pb::LeaseLeasesRequest {}).await
        };
        let listed = self.source.call(list).await?.leases;
        let ids = listed.iter().map(|lease| lease.id);
        let mut leases = self.source.leases(ids).await?;
        // A lease that has ended since it was listed has a TTL of 0.
        leases.retain(|lease| lease.ttl > 0);

        self.mirror.report.leases = leases.len();
        let table_entry = |lease: &Lease| {
            let key = lease.id.to_be_bytes().to_vec();
            (key.into(), lease.encode_to_vec().into())
        };
        database::replace_table(&self.store, Table::Lease, leases.iter().map(table_entry))
    }

    /// Copies the source's users and roles if they have changed. They can change again during the
    /// download, even under a write block, so this repeats until it finds them unchanged.
    async fn copy_auth(&mut self) -> Result<()> {
        loop {
            let state = auth_state(self.source).await?;
            if self.mirror.report.auth == Some(state) {
                return Ok(());
            }

            // Only a snapshot has the hashes of the passwords.
            let snapshot = download(self.source, &self.mirror.staging.scratch()?).await?;
            for table in database::AUTH_TABLES {
                let bucket = etcd::bucket_of(table).expect("etcd has a bucket for each auth table");
                database::replace_table(&self.store, table, snapshot.entries(bucket)?)?;
            }

            // The tables must be on disk before the report says that they were copied.
            self.store.flush()?;
            self.mirror.report.auth = Some(state);
            self.mirror.staging.remove_scratch()?;
        }
    }
}

/// Fails if etcd has answered with the stored hash of a compaction at revision 0.
///
/// etcd looks the requested revision up among the hashes of its compactions, before it takes 0 to
/// mean the current revision. That stale hash would count as a mismatch for good.
fn refuse_stale_hash(response: &pb::HashKvResponse) -> Result<()> {
    // A hash begins with the bucket's name. A store that has been written to and never compacted
    // has records, so its true hash cannot end there.
    let covers_no_record = response.hash == crc32c::crc32c(etcd::KEY.as_bytes());
    let has_been_written_to = response.header.unwrap_or_default().revision > 1;
    let claims_no_compaction = response.compact_revision < 0;
    ensure!(
        !(covers_no_record && has_been_written_to && claims_no_compaction),
        "etcd repeats the hash of a compaction at revision 0: restart that member"
    );
    Ok(())
}

/// Downloads a snapshot of the source into `dir`, and opens it once its checksum is verified.
async fn download(source: &Connection, dir: &Path) -> Result<BoltFile> {
    tracing::info!("downloading a snapshot of the source");
    let path = dir.join("snapshot.db");
    source.download_snapshot(&path).await?;
    snapshot_file::open_verified(&path)
}

/// Asks whether the source's authentication is enabled, and for the revision of its users and
/// roles. A source that lacks this call cannot be mirrored.
async fn auth_state(source: &Connection) -> Result<AuthState> {
    let status = match source.auth_status().await {
        Err(ClientError::Call { status, .. }) if status.code() == Code::Unimplemented => {
            bail!(
                "a mirror needs etcd 3.5 or later: stop an older etcd and use `ballast import`; \
                 for kine, use `ballast snapshot save --prefix=/ FILE` and import that file"
            );
        }
        answer => answer?,
    };
    Ok(AuthState {
        enabled: status.enabled,
        revision: status.auth_revision,
    })
}
