//! Turns the stream of `Archive.Follow` into entries of etcd's log.
//!
//!     for each mark:  lease grants, one Txn for each revision, revocations, the compaction
//!
//! Only a mark tells the TTL of a lease that its revisions use, so they wait for it, on disk if
//! there are many. No revocation deletes a key: the store's own has, in one of the revisions.
//!
//! Promises: cancelling a read loses nothing.

use std::collections::BTreeSet;
use std::io::{BufReader, Read, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::ballast::v1::{FollowRequest, FollowResponse, FollowStart, Mark};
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

use super::standby::{self, Standby};
use crate::consensus::client::{Channel, ClientError, Connection};
use crate::tools::migrate::mirror::Report;

const SPOOL_MEMORY_BYTES: usize = 8 << 20;
/// For a lease that ended before the mark. It lasts only in a log that is torn before its end.
const ENDED_LEASE_TTL: i64 = 60;
/// A member sends a mark each second, unless it has lost its quorum.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The copy has reached a mark.
pub(super) struct Marked {
    pub(super) revision: i64,
    /// Of the store's log.
    pub(super) index: u64,
    /// Of that revision's events; empty if it is unknown.
    pub(super) digest: Bytes,
    /// False if the store's users or TTLs differ from the copy's, which only a new base cures.
    pub(super) is_exact: bool,
}

pub(super) struct Follower {
    responses: Streaming<FollowResponse>,
    endpoint: String,
    dir: PathBuf,
    /// The events of a revision that may be incomplete.
    events: Vec<Event>,
    /// The last complete revision, and its digest.
    revision: i64,
    digest: Bytes,
    /// The transactions since the last mark, each behind its length, and the leases that they use.
    spool: SpooledTempFile,
    spooled: u64,
    used: BTreeSet<i64>,
    tables: Tables,
}

pub(super) fn client(channel: Channel) -> ArchiveClient<Channel> {
    ArchiveClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// Opens the stream of the revisions after `revision`, where 0 is the current one.
pub(super) async fn open(
    source: &Connection,
    revision: i64,
) -> Result<(FollowStart, Streaming<FollowResponse>)> {
    let format = ballast_archive::FORMAT;
    let request = FollowRequest { revision, format };
    let opened = source
        .call(async |it| client(it).follow(request).await)
        .await;
    let mut responses = match opened {
        Err(ClientError::Call { endpoint, status }) if status.code() == Code::Unimplemented => {
            bail!("{endpoint} is etcd, or a release of Ballast without archives")
        }
        opened => opened?,
    };
    let first = responses.message().await.map_err(|it| source.error(it))?;
    let start = first.and_then(|it| it.start);
    Ok((start.context("the member sent no start")?, responses))
}

impl Follower {
    /// Follows from the revision in the report. None if there is no copy or the store has compacted
    /// past it. Fails if the store is not the one that was copied.
    pub(super) async fn resume(
        source: &Connection,
        report: &mut Report,
        standby: Option<&Standby>,
        dir: &Path,
    ) -> Result<Option<Self>> {
        // A kill can leave the log ahead of the report.
        let copied = standby.map_or(0, |it| it.revision);
        let from = Some(report.revision).filter(|it| (1..copied).contains(it));
        let from = from.unwrap_or(copied);
        let (start, responses) = open(source, from).await?;
        let kept = "the copy is kept, so give another --data-dir to follow this store";
        report.require_source(start.cluster_id).context(kept)?;
        let is_known = from == report.revision && !report.digest.is_empty();
        let is_same = if start.digest.is_empty() {
            // An entry of the log makes at most one revision, but a restore raises them at once.
            let entries = start.index.saturating_sub(report.index).cast_signed();
            let has_jumped = report.index > 0 && start.revision - report.revision > entries;
            !has_jumped && !report.has_diverged
        } else {
            !is_known || hex::encode(&start.digest) == report.digest
        };
        report.has_diverged = start.revision < copied || !is_same;
        ensure!(
            !report.has_diverged,
            "the store no longer has the copy's revision {copied}, so it has lost its data or was \
             restored; {kept}"
        );
        let continues = start.continues && standby.is_some();
        Ok(continues.then(|| Self::new(source, from, start, responses, dir)))
    }

    /// Follows from a base that was just built.
    pub(super) async fn after(source: &Connection, base: &Standby, dir: &Path) -> Result<Self> {
        let (start, responses) = open(source, base.revision).await?;
        if !start.continues {
            bail!(source.error(Status::unavailable("a compaction overtook the new base")));
        }
        Ok(Self::new(source, base.revision, start, responses, dir))
    }

    fn new(
        source: &Connection,
        revision: i64,
        start: FollowStart,
        responses: Streaming<FollowResponse>,
        dir: &Path,
    ) -> Self {
        Self {
            responses,
            endpoint: source.endpoint().to_owned(),
            dir: dir.to_owned(),
            events: Vec::new(),
            revision,
            digest: start.digest,
            spool: tempfile::spooled_tempfile_in(SPOOL_MEMORY_BYTES, dir),
            spooled: 0,
            used: BTreeSet::new(),
            tables: Tables::default(),
        }
    }

    pub(super) async fn next_mark(&mut self, standby: &mut Standby) -> Result<Marked> {
        loop {
            let received = tokio::time::timeout(SILENCE_MAX, self.responses.message()).await;
            let chunk = match received {
                Ok(Ok(Some(response))) => response.chunk.unwrap_or_default(),
                // The next connection finds out whether there is a gap, or a missing right.
                Ok(Err(status)) => bail!(self.ended(status.message())),
                Ok(Ok(None)) => bail!(self.ended("the stream was closed")),
                Err(_) => bail!(self.ended("the member has fallen silent")),
            };
            for event in chunk.events {
                if self
                    .events
                    .first()
                    .is_some_and(|it| revision_of(it) != revision_of(&event))
                {
                    self.complete_revision(standby)?;
                }
                self.events.push(event);
            }
            if !chunk.partial {
                self.complete_revision(standby)?;
            }
            if let Some(mark) = chunk.mark
                && let Some(changes) = &mark.tables
            {
                self.tables.apply(changes).map_err(|why| anyhow!(why))?;
                self.append(&mark, standby)?;
                return Ok(Marked {
                    revision: mark.revision,
                    index: changes.index,
                    digest: self.digest.clone(),
                    is_exact: self.is_exact(standby),
                });
            }
        }
    }

    /// Whether the copy had the store's users and TTLs at the last mark.
    pub(super) fn is_exact(&self, standby: &Standby) -> bool {
        let leases = standby::leases_of(self.tables.table(Table::Lease.prefix()));
        standby.auth == standby::auth_of(self.tables.table(Table::Auth.prefix()))
            && leases.is_ok_and(|leases| leases == standby.leases)
    }

    fn ended(&self, why: &str) -> ClientError {
        ClientError::Call {
            endpoint: self.endpoint.clone(),
            status: Status::unavailable(why),
        }
    }

    fn complete_revision(&mut self, standby: &Standby) -> Result<()> {
        let Some(revision) = self.events.first().map(revision_of) else {
            return Ok(());
        };
        ensure!(
            revision == self.revision + 1,
            "the store sent revision {revision} after {}",
            self.revision
        );
        let mut digest = RevisionDigest::default();
        self.events.iter().for_each(|event| digest.add(event));
        (self.revision, self.digest) = (revision, digest.finish());
        let events = std::mem::take(&mut self.events);
        if revision <= standby.revision {
            return Ok(());
        }
        let leases = events.iter().filter_map(|it| Some(it.kv.as_ref()?.lease));
        self.used.extend(leases.filter(|id| *id != 0));
        let txn = pb::TxnRequest {
            success: events.into_iter().map(operation).collect(),
            ..pb::TxnRequest::default()
        };
        let encoded = txn.encode_to_vec();
        self.spool
            .write_all(&(encoded.len() as u64).to_le_bytes())?;
        self.spool.write_all(&encoded)?;
        self.spooled += 1;
        Ok(())
    }

    fn append(&mut self, mark: &Mark, standby: &mut Standby) -> Result<()> {
        let command = InternalRaftRequest::default;
        let live = standby::leases_of(self.tables.table(Table::Lease.prefix()))?;
        let mut known = std::mem::take(&mut self.used);
        known.extend(live.keys().chain(standby.leases.keys()));
        let grant = |&id: &i64| InternalRaftRequest {
            lease_grant: Some(pb::LeaseGrantRequest {
                id,
                ttl: live.get(&id).copied().unwrap_or(ENDED_LEASE_TTL),
            }),
            ..command()
        };
        let new = known.iter().filter(|id| !standby.leases.contains_key(id));
        let new: Vec<i64> = new.copied().collect();
        let revoke = |&id: &i64| InternalRaftRequest {
            lease_revoke: Some(pb::LeaseRevokeRequest { id }),
            ..command()
        };
        let ended = known.iter().filter(|id| !live.contains_key(id));
        let compaction = (mark.compact_revision > standby.compact_revision)
            .then(|| compact(mark.compact_revision));

        let empty = tempfile::spooled_tempfile_in(SPOOL_MEMORY_BYTES, &self.dir);
        let mut spool = std::mem::replace(&mut self.spool, empty);
        spool.rewind()?;
        let mut spool = BufReader::new(spool);
        let txns = (0..std::mem::take(&mut self.spooled)).map(|_| {
            Ok(InternalRaftRequest {
                txn: Some(read_txn(&mut spool)?),
                ..command()
            })
        });
        let last = ended.map(revoke).chain(compaction).map(Ok);
        standby.append(new.iter().map(grant).map(Ok).chain(txns).chain(last))?;
        ensure!(
            standby.revision == mark.revision,
            "the copy is at revision {}, and the store's mark at {}",
            standby.revision,
            mark.revision
        );
        Ok(())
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

fn read_txn(spool: &mut impl Read) -> Result<pb::TxnRequest> {
    let mut length = [0; 8];
    spool.read_exact(&mut length)?;
    let mut encoded = vec![0; u64::from_le_bytes(length) as usize];
    spool.read_exact(&mut encoded)?;
    Ok(pb::TxnRequest::decode(Bytes::from(encoded))?)
}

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
