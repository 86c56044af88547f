//! Applies committed commands to the replicated state.
//!
//! Promises: apply is deterministic, and reads no clock, randomness, configuration or network. Each
//! entry is one store transaction, committed even if the command is refused, so that the applied
//! position advances. Its events then go to the watch hub, and only then is the client answered.
//! What a response reads from the store never affects the state (`waiters.rs`).
//!
//! etcd: server/etcdserver/apply.

pub(crate) mod alarm;
mod cluster;
pub(crate) mod demand;
mod kv;
mod lease;
pub(crate) mod quota;
pub(crate) mod range;
pub(crate) mod selection;
pub(crate) mod txn;
pub(crate) mod waiters;

use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::{LeaseId, MemberId, etcdserverpb as pb};
use ballast_storage::mvcc::{Committed, Compaction, Store, WriteTxn};
use ballast_storage::schema::{Table, meta};
use ballast_storage::{LogPosition, ReadError, StorageError};
use bytes::Bytes;

use crate::command::Command;
use crate::runtime::threads::may_block;
use crate::state::auth::AuthStore;
use crate::state::cluster::Cluster;
use crate::state::insight::Insight;
use crate::state::lease::{GrantError, LeaseKeys, Lessor};
use crate::state::watch::Hub;
pub use alarm::Alarms;
use demand::{Part, Reach};
use waiters::{Reads, Waiters};

/// A command that reaches more takes over a millisecond, so Raft's other tasks go on beside it.
const BRIEF_KEYS_MAX: usize = 256;
const BRIEF_BYTES_MAX: u64 = 256 << 10;

/// Called by the Raft layer for each committed entry, in log order, from one thread at a time.
pub trait Apply: Send + Sync + std::fmt::Debug {
    /// Applies one command. The store's applied position is `at` afterwards, whatever the answer.
    fn apply(&self, at: LogPosition, request: &pb::InternalRaftRequest) -> Applied;
    /// Advances the position over an entry without a command, such as a new leader's first.
    fn apply_empty(&self, at: LogPosition);
    /// Replaces the member list. `stored` is Raft's own record of it, saved in the same
    /// transaction.
    fn apply_membership(&self, at: LogPosition, members: &[GroupMember], stored: Bytes);
    /// Called when no further entry is ready, to finish work that was batched across entries.
    fn finish_batch(&self) {}
}

/// A member as Raft's membership describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMember {
    pub id: MemberId,
    /// Empty if an older release wrote the membership. The stored URLs are then kept.
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
}

/// The answer to one command. It holds keys and values only on the member where a caller waits, and
/// is otherwise equal on all replicas.
#[derive(Debug, Clone)]
pub struct Applied {
    /// The store's revision after the command, for the response header.
    pub revision: i64,
    pub result: Result<Answer, ApplyError>,
}

/// The result of a successful command. `request/propose.rs` fills in the header.
#[derive(Debug, Clone)]
pub enum Answer {
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compaction(Compaction),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseCheckpoint(pb::LeaseCheckpointResponse),
    Alarm(pb::AlarmResponse),
    Auth,
    /// A no-op, a membership change, a cluster version or member attributes.
    Nothing,
}

impl Answer {
    /// A name for logs, which must not contain keys' values.
    pub fn kind(&self) -> &'static str {
        match self {
            Answer::Put(_) => "put",
            Answer::DeleteRange(_) => "delete_range",
            Answer::Txn(_) => "txn",
            Answer::Compaction(_) => "compaction",
            Answer::LeaseGrant(_) => "lease_grant",
            Answer::LeaseRevoke(_) => "lease_revoke",
            Answer::LeaseCheckpoint(_) => "lease_checkpoint",
            Answer::Alarm(_) => "alarm",
            Answer::Auth => "auth",
            Answer::Nothing => "nothing",
        }
    }
}

/// A refusal that is the same on every replica. `request/status.rs` maps it to etcd's error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Mvcc(#[from] ballast_storage::MvccError),
    #[error("requested lease not found")]
    LeaseNotFound,
    #[error("lease already exists")]
    LeaseExists,
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    /// ignore_value or ignore_lease on a key that does not exist.
    #[error("key not found")]
    KeyNotFound,
    #[error("database space exceeded")]
    NoSpace,
    #[error("corrupt cluster")]
    Corrupt,
    /// The user in the command's header may not do this.
    #[error(transparent)]
    Denied(Error),
    /// An auth command does not fit the users and roles that exist.
    #[error(transparent)]
    Auth(Error),
}

impl From<GrantError> for ApplyError {
    fn from(error: GrantError) -> Self {
        match error {
            GrantError::ZeroId => Self::LeaseNotFound,
            GrantError::TtlTooLarge => Self::LeaseTtlTooLarge,
            GrantError::Exists => Self::LeaseExists,
        }
    }
}

/// The ways in which a command or a read can fail.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The same on all replicas, and returned to the client.
    #[error(transparent)]
    Refused(#[from] ApplyError),
    /// Storage failed, and this member must stop.
    #[error(transparent)]
    Fatal(#[from] StorageError),
    /// A read exceeded the size limit that its caller gave.
    #[error("the answer holds {bytes} bytes")]
    TooLarge { bytes: u64 },
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Mvcc(error) => Failure::Refused(error.into()),
            ReadError::Storage(error) => Failure::Fatal(error),
            ReadError::TooLarge { bytes } => Failure::TooLarge { bytes },
        }
    }
}

/// Applies commands to the real store.
#[derive(Debug)]
pub struct Applier {
    pub store: Arc<Store>,
    pub lessor: Arc<Lessor>,
    pub alarms: Arc<Alarms>,
    pub auth: Arc<AuthStore>,
    pub cluster: Arc<Cluster>,
    pub hub: Arc<Hub>,
    pub insight: Arc<Insight>,
    pub waiters: Arc<Waiters>,
}

impl Apply for Applier {
    fn apply(&self, at: LogPosition, request: &pb::InternalRaftRequest) -> Applied {
        if self.may_take_long(Command::of(request)) {
            may_block(|| self.apply_request(at, request))
        } else {
            self.apply_request(at, request)
        }
    }

    fn apply_empty(&self, at: LogPosition) {
        self.publish(self.store.begin(at));
    }

    fn apply_membership(&self, at: LogPosition, members: &[GroupMember], stored: Bytes) {
        let mut txn = self.store.begin(at);
        txn.table_put(Table::Meta, meta::RAFT_MEMBERSHIP, stored);
        let before = self.cluster.members();
        cluster::set_members(&mut txn, &self.cluster, members);
        self.report_members(at, &self.publish(txn), &before);
    }

    fn finish_batch(&self) {
        self.hub.wake();
    }
}

impl Applier {
    fn may_take_long(&self, command: Command<'_>) -> bool {
        if let Command::LeaseRevoke(revoke) = command {
            let keys = self.lessor.with_keys(LeaseId(revoke.id), LeaseKeys::count);
            return keys > Some(BRIEF_KEYS_MAX);
        }
        Part::of(command).is_some_and(|write| {
            write.reach() == Reach::Many
                && write.reached_bytes(&self.store.view()) > BRIEF_BYTES_MAX
        })
    }

    fn apply_request(&self, at: LogPosition, request: &pb::InternalRaftRequest) -> Applied {
        let mut txn = self.store.begin(at);
        let attributes = request.cluster_member_attr_set.as_ref();
        let members_before = attributes.map(|_| self.cluster.members());
        let result = match self.run(&mut txn, request) {
            Ok(answer) => Ok(answer),
            Err(Failure::Refused(refusal)) => Err(refusal),
            Err(Failure::Fatal(error)) => crate::runtime::fatal::stop_on_damage(&error),
            Err(Failure::TooLarge { .. }) => {
                unreachable!("apply measures a read before it makes it")
            }
        };
        let committed = self.publish(txn);
        if let Some(before) = members_before {
            self.report_members(at, &committed, &before);
        } else if result.is_ok() {
            self.insight.applied(at.index, request, &committed);
        }
        Applied {
            revision: committed.revision,
            result,
        }
    }

    /// Makes the transaction visible to readers, then to watchers.
    fn publish(&self, txn: WriteTxn<'_>) -> Committed {
        let committed = txn.commit();
        self.hub.notify(&committed);
        committed
    }

    fn report_members(&self, at: LogPosition, committed: &Committed, before: &[pb::Member]) {
        let after = self.cluster.members();
        self.insight
            .members_changed(at.index, committed.revision, before, &after);
    }

    fn run(
        &self,
        txn: &mut WriteTxn<'_>,
        request: &pb::InternalRaftRequest,
    ) -> Result<Answer, Failure> {
        let command = Command::of(request);
        quota::check_alarms(&self.alarms, command)?;
        let allowed = self
            .auth
            .check_entry(request.header.as_ref(), command, &self.lessor);
        allowed.map_err(ApplyError::Denied)?;
        let reads = &mut Reads::of(&self.waiters, request);
        Ok(match command {
            Command::Put(put) => {
                if put.lease != 0 || put.ignore_value || put.ignore_lease {
                    kv::check_put(&self.store.view(), &self.lessor, put)?;
                }
                Answer::Put(kv::put(txn, &self.lessor, put, reads)?)
            }
            Command::Txn(request) => {
                let view = self.store.view();
                Answer::Txn(txn::apply(&view, txn, &self.lessor, request, reads)?)
            }
            Command::DeleteRange(delete) => {
                reads.keep_store(&self.store);
                Answer::DeleteRange(kv::delete_range(txn, &self.lessor, delete, reads)?)
            }
            Command::Compaction(request) => {
                Answer::Compaction(txn.compact(request.revision).map_err(ApplyError::from)?)
            }
            Command::LeaseGrant(grant) => {
                Answer::LeaseGrant(lease::grant(txn, &self.lessor, grant)?)
            }
            Command::LeaseRevoke(revoke) => {
                Answer::LeaseRevoke(lease::revoke(txn, &self.lessor, *revoke)?)
            }
            Command::LeaseCheckpoint(checkpoint) => {
                lease::checkpoint(txn, &self.lessor, checkpoint);
                Answer::LeaseCheckpoint(pb::LeaseCheckpointResponse::default())
            }
            Command::Alarm(alarm) => {
                let response = self.alarms.apply(txn, alarm);
                self.alarms.set_pace_of(&self.store);
                Answer::Alarm(response)
            }
            Command::MemberAttributes(attributes) => {
                cluster::set_attributes(txn, &self.cluster, attributes);
                Answer::Nothing
            }
            Command::ClusterVersion(version) => {
                cluster::stop_if_too_old(version);
                cluster::set_version(txn, &self.cluster, version);
                Answer::Nothing
            }
            Command::Downgrade(downgrade) => {
                cluster::set_downgrade(txn, &self.cluster, downgrade);
                Answer::Nothing
            }
            Command::DowngradeVersionTest => Answer::Nothing,
            Command::Auth(command) => {
                self.auth.apply(txn, command).map_err(ApplyError::Auth)?;
                Answer::Auth
            }
            Command::Unknown => unreachable!("the decoder refuses it, and no service proposes it"),
        })
    }
}

/// The header of a response nested in a transaction, which in etcd holds only the revision.
fn header_at(revision: i64) -> pb::ResponseHeader {
    pb::ResponseHeader {
        revision,
        ..Default::default()
    }
}
