//! The calls that the operator makes to the members of a store, its archiver and its mirror.
//!
//! None of them reads or writes a key. The operator's certificate permits no others, and not those
//! about accounts either.

pub mod accounts;
mod grpc;
mod pool;
mod progress;
pub mod release;
pub mod slow;
mod tool_state;
mod usage;

use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use ballast_api::ballast::v1::{Loss, Mismatch, Slowness};
pub use ballast_api::etcdserverpb::AlarmType;
use ballast_api::{ClusterId, MemberId};
use ballast_archive::report::State;
use ballast_text::mirror::is_of_mirror;
pub use ballast_text::mirror::{Phase as MirrorStage, State as MirrorState};
pub use ballast_text::mismatch;
pub use grpc::{GrpcStoreClient, root_cause};
pub use pool::endpoint;
pub use progress::Progress;
pub use usage::{History, Usage};

use self::accounts::{AccountChange, Accounts};
use crate::crd::StoreSizes;
use crate::tls::Credentials;

/// Whether a URL leads to plain text or to TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

impl Scheme {
    pub fn of(url: &str) -> Self {
        if url.starts_with("https:") {
            Self::Https
        } else {
            Self::Http
        }
    }

    pub fn url(self, host: &str, port: u16) -> String {
        match self {
            Self::Http => format!("http://{host}:{port}"),
            Self::Https => format!("https://{host}:{port}"),
        }
    }
}

/// How to reach one member. It is dialled by address, because DNS is late for a new pod.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    pub address: SocketAddr,
    /// The name that the member's certificate must have.
    pub host: String,
    /// None for plain text.
    pub credentials: Option<Arc<Credentials>>,
    /// The multiple of its usual time that a call may take.
    pub timeout_factor: u32,
}

/// A failed call to a member.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{0}")]
    Unreachable(String),
    /// The store refuses the change for now, as it does for seconds after a member has started.
    #[error("{0}")]
    NotYet(String),
    #[error("{0}")]
    Refused(String),
}

/// Which clients a member serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    All,
    ByPermission,
    /// Only root and the store's own certificates, until the operator has confirmed the accounts.
    Closed,
}

/// A member's response to Status. A member answers once it has caught up with a leader, and from
/// then on also without a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent observations")]
pub struct MemberReport {
    pub cluster_id: ClusterId,
    pub id: MemberId,
    pub leader: Option<MemberId>,
    pub learner: bool,
    pub term: u64,
    pub applied: u64,
    pub revision: i64,
    /// API version.
    pub version: String,
    pub db_size: i64,
    pub db_size_in_use: i64,
    pub quota: i64,
    pub release: String,
    pub defragmenting: bool,
    pub disk_full: bool,
    /// Bytes available on the database's file system. None if that does not answer.
    pub disk_free: Option<i64>,
    /// Bytes of those that the write-ahead log will take at the store's present size.
    pub log_growth: Option<i64>,
    /// The size of all keys and values before compression, and the size at which that raises
    /// NOSPACE. A store without a quota has no such limit.
    pub data_bytes: Option<i64>,
    pub data_limit: Option<i64>,
    pub history: Option<History>,
    /// Digest of the certificate that the member serves.
    pub certificate: Option<String>,
    /// Digest of the authorities that the member trusts.
    pub trust: Option<String>,
    /// The memory of the member's keys, and the size from which it refuses new ones.
    pub index_memory: Option<(i64, i64)>,
    /// What the member finds slow.
    pub slow: Vec<Slowness>,
    /// How the member's data differs from its peers'.
    pub mismatches: Vec<Mismatch>,
    /// The member serves no keys because of a mismatch. It still votes if it has a leader.
    pub stopped: bool,
    /// The losses of writes that nobody has accepted.
    pub losses: Vec<Loss>,
    /// None if a member below the floor does not say.
    pub admission: Option<Admission>,
}

impl MemberReport {
    /// Whether the member itself says that its data is wrong, or may be.
    pub fn is_in_doubt(&self) -> bool {
        self.stopped || self.mismatches.iter().any(|found| found.doubts(self.id))
    }

    pub fn sizes(&self) -> StoreSizes {
        StoreSizes {
            db_size: self.db_size,
            db_size_in_use: self.db_size_in_use,
            quota: self.quota,
        }
    }
}

/// One entry of the member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: MemberId,
    pub peer_url: String,
    pub learner: bool,
}

impl Member {
    pub fn scheme(&self) -> Scheme {
        Scheme::of(&self.peer_url)
    }
}

/// A raised alarm. It may name a former member, or none if it concerns the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alarm {
    pub member: Option<MemberId>,
    pub kind: AlarmType,
}

impl Alarm {
    /// Whether this is the write block of a move's cut-over, which no member has raised.
    pub fn is_write_block(&self) -> bool {
        self.kind == AlarmType::Corrupt && self.member.is_some_and(|id| is_of_mirror(id.0))
    }
}

/// The state that a majority of the voters agrees on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub cluster_id: ClusterId,
    pub leader: Option<MemberId>,
    pub members: Vec<Member>,
    pub alarms: Vec<Alarm>,
    /// At least the revision of every write that was acknowledged before the group was read. None
    /// if the data of the member that answered is in doubt.
    pub revision: Option<i64>,
}

impl Group {
    pub fn voters(&self) -> usize {
        self.members.len() - self.learners()
    }

    pub fn learners(&self) -> usize {
        self.members.iter().filter(|member| member.learner).count()
    }

    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub fn has_alarm(&self, kind: AlarmType) -> bool {
        self.alarms.iter().any(|alarm| alarm.kind == kind)
    }
}

/// A change to the group. One that turns out to have been made already succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    AddLearner {
        peer_url: String,
    },
    Promote(MemberId),
    Remove(MemberId),
    SetPeerUrl {
        id: MemberId,
        peer_url: String,
    },
    /// Must be sent to the leader.
    MoveLeader(MemberId),
    Disarm(Alarm),
    Compact(i64),
    /// Tells the members that the store lacks writes up to this revision.
    ReportLoss {
        cluster_id: ClusterId,
        seen_revision: i64,
    },
    AcceptLoss,
}

/// A client for the members of any store. A trait, so that tests can use model members.
#[async_trait]
pub trait StoreClient: Send + Sync {
    async fn status(&self, member: &Target) -> Result<MemberReport, StoreError>;
    /// Reads how far a member has caught up from its metrics port, which answers from its start.
    async fn progress(&self, metrics: SocketAddr) -> Result<Progress, StoreError>;
    /// Reads the group linearizably from a voter, so success proves a quorum.
    async fn group(&self, voter: &Target) -> Result<Group, StoreError>;
    async fn change(&self, voter: &Target, change: Change) -> Result<(), StoreError>;
    /// Reads the users and roles linearizably. The target must have the certificate of root.
    async fn accounts(&self, voter: &Target) -> Result<Accounts, StoreError>;
    async fn change_account(&self, voter: &Target, change: AccountChange)
    -> Result<(), StoreError>;
    /// Returns the database's free space to the file system, and waits for the end.
    async fn defragment(&self, member: &Target) -> Result<(), StoreError>;
    /// Reads which resources fill the store.
    async fn usage(&self, voter: &Target) -> Result<Usage, StoreError>;
    /// Reads what a store's archiver reports about itself and its archive.
    async fn archiver_state(&self, address: SocketAddr) -> Result<State, StoreError>;
    /// Reads what the pod of a move reports.
    async fn mirror_state(&self, address: SocketAddr) -> Result<MirrorState, StoreError>;
}
