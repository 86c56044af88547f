//! Turns the stream of `Archive.Follow` into entries of etcd's log.
//!
//!     for each mark:  lease grants, one Txn for each revision, revocations, the compaction
//!
//! Only a mark tells the TTL of a lease that its revisions use. So the revisions wait for their
//! mark, on disk if there are many.
//!
//! A revocation in etcd's log deletes no key, and so makes no revision. The store's own revocation
//! has deleted the lease's keys, and those deletions are among the transactions before it.
//!
//! Promises: cancelling a read loses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, Read, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_api::ballast::v1::{Chunk, FollowResponse, FollowStart, Mark};
use ballast_api::etcdserverpb::{self as pb, InternalRaftRequest, request_op};
use ballast_api::mvccpb::Event;
use ballast_api::mvccpb::event::EventType;
use ballast_archive::segment::{RevisionDigest, revision_of};
use ballast_archive::tables::Tables;
use ballast_storage::schema::Table;
use bytes::Bytes;
use prost::Message as _;
use tempfile::SpooledTempFile;
use tonic::{Code, Status, Streaming};

use super::etcd_folder::{self, EtcdFolder};
use crate::client::{ClientError, Connection};
use crate::tools::migrate::mirror::Report;

/// Transactions that wait for their mark go to a file when they exceed this size.
const SPOOL_MEMORY_BYTES: usize = 8 << 20;
/// The TTL for a lease that ended before the mark, so that the mark does not list it. The same
/// append revokes the lease, so this TTL matters only if a kill tears that append.
const ENDED_LEASE_TTL: i64 = 60;
/// A member sends a mark each second, unless it has lost its quorum.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// A mark of the store that the copy has reached.
pub(super) struct ReachedMark {
    pub(super) revision: i64,
    /// The index of the store's log at the mark.
    pub(super) index: u64,
    /// The digest of that revision's events, or nothing if it is unknown.
    pub(super) digest: Bytes,
    /// Whether the copy also has the store's users and TTLs. Only a new base cures a difference.
    pub(super) is_exact: bool,
}

/// Reads one stream of the store, and extends the log of one [`EtcdFolder`] from it.
pub(super) struct Follower {
    responses: Streaming<FollowResponse>,
    endpoint: String,
    spool_dir: PathBuf,
    /// The events of a revision that may be incomplete.
    events: Vec<Event>,
    /// The last complete revision, and its digest.
    revision: i64,
    digest: Bytes,
    /// The transactions since the last mark, and the leases that they use.
    spool: Spool,
    used_leases: BTreeSet<i64>,
    /// The store's leases, users and roles at the last mark.
    tables: Tables,
}

/// A stream of `Archive.Follow` whose first response has been read.
pub(super) struct Opened {
    pub(super) start: FollowStart,
    responses: Streaming<FollowResponse>,
}

/// Opens the stream of the revisions after `revision`, where 0 is the current one.
pub(super) async fn open(source: &Connection, revision: i64) -> Result<Opened> {
    let mut responses = match source.follow(revision).await {
        Err(ClientError::Call { endpoint, status }) if status.code() == Code::Unimplemented => {
            bail!("{endpoint} is etcd, or a release of Ballast without archives")
        }
        answer => answer?,
    };

    let first = responses
        .message()
        .await
        .map_err(|status| source.error(status))?;
    let start = first
        .and_then(|response| response.start)
        .context("the member sent no start")?;
    Ok(Opened { start, responses })
}

impl Follower {
    /// Continues the log of `folder`. Returns none if a new base is needed, because there is no
    /// folder or the store has compacted past it.
    ///
    /// Fails if the store is not the one that was copied, or has lost what was copied. The copy may
    /// then be the last one of that data, and no base must replace it.
    pub(super) async fn resume(
        source: &Connection,
        report: &mut Report,
        folder: Option<&EtcdFolder>,
        spool_dir: &Path,
    ) -> Result<Option<Self>> {
        // A kill can leave the log ahead of the report. The stream then starts at the report's
        // revision, because only that one has a digest to compare.
        let copied = folder.map_or(0, |folder| folder.revision);
        let is_report_behind = (1..copied).contains(&report.revision);
        let from = if is_report_behind {
            report.revision
        } else {
            copied
        };
        let opened = open(source, from).await?;
        let start = &opened.start;

        // A store that was wiped or restored can have the same cluster ID as before, so its
        // revisions are checked too.
        let advice = "the copy is kept, so give another --data-dir to follow this store";
        report.require_source(start.cluster_id).context(advice)?;
        report.has_diverged = start.revision < copied || has_other_past(start, report, from);
        ensure!(
            !report.has_diverged,
            "the store no longer has the copy's revision {copied}, so it has lost its data or was \
             restored; {advice}"
        );

        let continues = start.continues && folder.is_some();
        Ok(continues.then(|| Self::new(source, from, opened, spool_dir)))
    }

    /// Follows from a base that was just built.
    pub(super) async fn after(
        source: &Connection,
        base: &EtcdFolder,
        spool_dir: &Path,
    ) -> Result<Self> {
        let opened = open(source, base.revision).await?;
        if !opened.start.continues {
            // This error counts as transient, so the mirror tries again with another base.
            bail!(source.error(Status::unavailable("a compaction overtook the new base")));
        }
        Ok(Self::new(source, base.revision, opened, spool_dir))
    }

    fn new(source: &Connection, revision: i64, opened: Opened, spool_dir: &Path) -> Self {
        Self {
            responses: opened.responses,
            endpoint: source.endpoint().to_owned(),
            spool_dir: spool_dir.to_owned(),
            events: Vec::new(),
            revision,
            digest: opened.start.digest,
            spool: Spool::new(spool_dir),
            used_leases: BTreeSet::new(),
            tables: Tables::default(),
        }
    }

    /// Reads up to the store's next mark, and appends all that came before it to the folder's log.
    ///
    /// Callers cancel this. That is safe because it waits only for the next chunk, and keeps all
    /// that it has read in `self`.
    pub(super) async fn next_mark(&mut self, folder: &mut EtcdFolder) -> Result<ReachedMark> {
        loop {
            let chunk = self.next_chunk().await?;

            // A revision is complete when the next one begins, or when a chunk ends with it.
            for event in chunk.events {
                let pending_revision = self.events.first().map(revision_of);
                if pending_revision.is_some_and(|pending| pending != revision_of(&event)) {
                    self.complete_revision(folder)?;
                }
                self.events.push(event);
            }
            if !chunk.partial {
                self.complete_revision(folder)?;
            }

            // A mark without tables only notes a time. It tells no TTLs, so it is passed over.
            if let Some(mark) = chunk.mark
                && let Some(changes) = &mark.tables
            {
                self.tables.apply(changes).map_err(|why| anyhow!(why))?;
                self.append(&mark, folder)?;
                return Ok(ReachedMark {
                    revision: mark.revision,
                    index: changes.index,
                    digest: self.digest.clone(),
                    is_exact: self.is_exact(folder),
                });
            }
        }
    }

    /// Whether the copy had the store's users and TTLs at the last mark. The log carries no change
    /// to a user or a role, and misses a lease that is granted again with another TTL between two
    /// marks.
    pub(super) fn is_exact(&self, folder: &EtcdFolder) -> bool {
        let leases = self.live_leases();
        let auth = etcd_folder::auth_of(self.tables.table(Table::Auth.prefix()));
        auth == folder.auth && leases.is_ok_and(|leases| leases == folder.leases)
    }

    /// The granted TTL of each lease that the store had at the last mark.
    fn live_leases(&self) -> Result<BTreeMap<i64, i64>> {
        etcd_folder::leases_of(self.tables.table(Table::Lease.prefix()))
    }

    /// Reports every end of the stream as a transient error. The next connection finds out whether
    /// the cause is a gap or a missing permission.
    async fn next_chunk(&mut self) -> Result<Chunk> {
        match tokio::time::timeout(SILENCE_MAX, self.responses.message()).await {
            Ok(Ok(Some(response))) => Ok(response.chunk.unwrap_or_default()),
            Ok(Err(status)) => bail!(self.unavailable(status.message())),
            Ok(Ok(None)) => bail!(self.unavailable("the stream was closed")),
            Err(_) => bail!(self.unavailable("the member has fallen silent")),
        }
    }

    fn unavailable(&self, why: &str) -> ClientError {
        ClientError::Call {
            endpoint: self.endpoint.clone(),
            status: Status::unavailable(why),
        }
    }

    /// Turns the gathered events, if there are any, into a transaction that waits for its mark.
    fn complete_revision(&mut self, folder: &EtcdFolder) -> Result<()> {
        let Some(revision) = self.events.first().map(revision_of) else {
            return Ok(());
        };
        // etcd numbers the revisions itself, so a missing one would shift all that follow.
        ensure!(
            revision == self.revision + 1,
            "the store sent revision {revision} after {}",
            self.revision
        );

        let events = std::mem::take(&mut self.events);
        let mut digest = RevisionDigest::default();
        for event in &events {
            digest.add(event);
        }
        self.revision = revision;
        self.digest = digest.finish();

        // A resumed stream may begin with revisions that the log has already.
        if revision <= folder.revision {
            return Ok(());
        }

        let leases = events
            .iter()
            .filter_map(|event| Some(event.kv.as_ref()?.lease));
        self.used_leases.extend(leases.filter(|id| *id != 0));
        self.spool.push(&pb::TxnRequest {
            success: events.into_iter().map(operation).collect(),
            ..pb::TxnRequest::default()
        })
    }

    /// Appends the commands that take the folder from the last mark to this one.
    fn append(&mut self, mark: &Mark, folder: &mut EtcdFolder) -> Result<()> {
        // A lease that began and ended between the two marks shows only in the puts that used it.
        // etcd would refuse those puts without the lease, so it is granted and revoked too.
        let live = self.live_leases()?;
        let mut lease_ids = std::mem::take(&mut self.used_leases);
        lease_ids.extend(live.keys().chain(folder.leases.keys()));

        let is_new = |id: &i64| !folder.leases.contains_key(id);
        let new_ids: Vec<i64> = lease_ids.iter().copied().filter(is_new).collect();
        let ttl_of = |id| live.get(&id).copied().unwrap_or(ENDED_LEASE_TTL);
        let grants = new_ids.into_iter().map(|id| grant(id, ttl_of(id)));

        let ended_ids = lease_ids
            .iter()
            .copied()
            .filter(|id| !live.contains_key(id));
        let revocations = ended_ids.map(revoke);

        let compaction = (mark.compact_revision > folder.compact_revision)
            .then(|| compact(mark.compact_revision));

        // The compaction comes after the transactions, because it may name one of their revisions.
        let spool = std::mem::replace(&mut self.spool, Spool::new(&self.spool_dir));
        let commands = grants
            .map(Ok)
            .chain(spool.into_commands()?)
            .chain(revocations.map(Ok))
            .chain(compaction.map(Ok));
        folder.append(commands)?;

        ensure!(
            folder.revision == mark.revision,
            "the copy is at revision {}, and the store's mark at {}",
            folder.revision,
            mark.revision
        );
        Ok(())
    }
}

/// Whether the start of a stream from the revision `from` shows that the store's past is not the
/// one that the report describes.
fn has_other_past(start: &FollowStart, report: &Report, from: i64) -> bool {
    // While the store has that revision's events, their digest decides, if the report has it too.
    if !start.digest.is_empty() {
        let has_digest = from == report.revision && !report.digest.is_empty();
        return has_digest && hex::encode(&start.digest) != report.digest;
    }

    // Without the events, a restore must be told from an ordinary compaction. An entry of the log
    // makes at most one revision, but a restore raises the revision without any entries.
    let new_entries = start.index.saturating_sub(report.index).cast_signed();
    let has_jumped = report.index > 0 && start.revision - report.revision > new_entries;

    // A store that has diverged can write and compact until nothing shows it any more, so an
    // earlier finding stands.
    has_jumped || report.has_diverged
}

/// Transactions that wait for their mark. Each is stored behind its length.
struct Spool {
    file: SpooledTempFile,
    count: u64,
}

impl Spool {
    fn new(dir: &Path) -> Self {
        Self {
            file: tempfile::spooled_tempfile_in(SPOOL_MEMORY_BYTES, dir),
            count: 0,
        }
    }

    fn push(&mut self, txn: &pb::TxnRequest) -> Result<()> {
        let encoded = txn.encode_to_vec();
        self.file.write_all(&(encoded.len() as u64).to_le_bytes())?;
        self.file.write_all(&encoded)?;
        self.count += 1;
        Ok(())
    }

    /// Reads the transactions back in order, one at a time.
    fn into_commands(mut self) -> Result<impl Iterator<Item = Result<InternalRaftRequest>>> {
        self.file.rewind()?;
        let mut reader = BufReader::new(self.file);
        Ok((0..self.count).map(move |_| {
            Ok(InternalRaftRequest {
                txn: Some(read_txn(&mut reader)?),
                ..InternalRaftRequest::default()
            })
        }))
    }
}

fn read_txn(spool: &mut impl Read) -> Result<pb::TxnRequest> {
    let mut length = [0; 8];
    spool.read_exact(&mut length)?;
    let mut encoded = vec![0; u64::from_le_bytes(length) as usize];
    spool.read_exact(&mut encoded)?;
    Ok(pb::TxnRequest::decode(Bytes::from(encoded))?)
}

fn grant(id: i64, ttl: i64) -> InternalRaftRequest {
    InternalRaftRequest {
        lease_grant: Some(pb::LeaseGrantRequest { id, ttl }),
        ..InternalRaftRequest::default()
    }
}

fn revoke(id: i64) -> InternalRaftRequest {
    InternalRaftRequest {
        lease_revoke: Some(pb::LeaseRevokeRequest { id }),
        ..InternalRaftRequest::default()
    }
}

pub(super) fn compact(revision: i64) -> InternalRaftRequest {
    InternalRaftRequest {
        compaction: Some(pb::CompactionRequest {
            revision,
            physical: false,
        }),
        ..InternalRaftRequest::default()
    }
}

/// The put or the deletion that makes etcd record the same event.
fn operation(event: Event) -> pb::RequestOp {
    let request = match (event.r#type(), event.kv.unwrap_or_default()) {
        (EventType::Put, kv) => request_op::Request::RequestPut(pb::PutRequest {
            key: kv.key,
            value: kv.value,
            lease: kv.lease,
            ..pb::PutRequest::default()
        }),
        (EventType::Delete, kv) => {
            request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: kv.key,
                ..pb::DeleteRangeRequest::default()
            })
        }
    };
    pb::RequestOp {
        request: Some(request),
    }
}
