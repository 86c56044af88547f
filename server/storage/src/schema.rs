//! Defines the tables and the byte layout of their keys.
//!
//! All tables share one engine key space, so that a batch is atomic across them. An engine key is a
//! prefix byte followed by the key within the table.
//!
//!     'k' | revision, 17 bytes [, 't']   -> mvccpb.KeyValue          (as etcd's bucket "key")
//!     'm' | name                         -> see the `meta` constants
//!     'l' | lease id, u64 big-endian     -> leasepb.Lease            (as etcd's bucket "lease")
//!     'a' | AlarmMember message          -> empty                    (as etcd's bucket "alarm")
//!     'n' | member id, u64 big-endian    -> etcdserverpb.Member
//!     'r' | member id, u64 big-endian    -> empty: a removed member; ids are never reused
//!     'A' | name                         -> see the `auth` constants
//!     'U' | user name, 'R' | role name   -> authpb.User, authpb.Role
//!
//! See also docs/internals/format.md.

use bytes::Bytes;

use crate::revision::Revision;

/// The newest format of a database that this release reads and writes.
pub const FORMAT_VERSION: u64 = 3;
/// The format of the first release, and the oldest that can be opened.
pub const FIRST_FORMAT: u64 = 2;

/// A table of the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Table {
    /// Revisioned records.
    Key,
    Meta,
    Lease,
    Alarm,
    Member,
    MemberRemoved,
    Auth,
    AuthUser,
    AuthRole,
}

impl Table {
    /// The small tables: all but the revisioned records.
    pub const SMALL: [Table; 8] = [
        Table::Meta,
        Table::Lease,
        Table::Alarm,
        Table::Member,
        Table::MemberRemoved,
        Table::Auth,
        Table::AuthUser,
        Table::AuthRole,
    ];

    pub const fn prefix(self) -> u8 {
        match self {
            Table::Key => b'k',
            Table::Meta => b'm',
            Table::Lease => b'l',
            Table::Alarm => b'a',
            Table::Member => b'n',
            Table::MemberRemoved => b'r',
            Table::Auth => b'A',
            Table::AuthUser => b'U',
            Table::AuthRole => b'R',
        }
    }

    /// Whether an engine key belongs to this table.
    pub fn has(self, key: &[u8]) -> bool {
        key.first() == Some(&self.prefix())
    }

    /// The engine's key for `key` of this table.
    pub fn key(self, key: &[u8]) -> Vec<u8> {
        let mut full = Vec::with_capacity(key.len() + 1);
        full.push(self.prefix());
        full.extend_from_slice(key);
        full
    }
}

/// Formats an engine key for an error message. A record is named by its revision.
pub fn name_of(key: &[u8]) -> String {
    match key.split_first() {
        Some((prefix, rest)) if *prefix == Table::Key.prefix() => {
            match Revision::from_bytes(rest) {
                Some((revision, _)) => format!("{}_{}", revision.main, revision.sub),
                None => key.escape_ascii().to_string(),
            }
        }
        _ => key.escape_ascii().to_string(),
    }
}

/// Names and values in [`Table::Auth`], as in etcd.
pub mod auth {
    /// [`ON`] or [`OFF`].
    pub const ENABLED: &[u8] = b"authEnabled";
    pub const ON: &[u8] = &[1];
    pub const OFF: &[u8] = &[0];
    /// u64 big-endian.
    pub const REVISION: &[u8] = b"authRevision";
}

/// The value of [`meta::FORMAT`] for a database in the layout of `format`. With authentication
/// enabled it is at least 3: release 0.1.0 opens format 2, and would serve it to every client.
pub(crate) fn declared_format(format: u64, auth_enabled: bool) -> Bytes {
    let format = if auth_enabled { format.max(3) } else { format };
    Bytes::copy_from_slice(&format.to_le_bytes())
}

/// Names in [`Table::Meta`].
pub mod meta {
    /// A database with any other name is refused.
    pub const ALL: &[&[u8]] = &[
        FORMAT,
        APPLIED,
        CURRENT_REVISION,
        SCHEDULED_COMPACT,
        FINISHED_COMPACT,
        RAFT_MEMBERSHIP,
        CLUSTER_ID,
        MEMBER_ID,
        LIVE_BYTES,
        INSTALLED,
        CLUSTER_VERSION,
        DOWNGRADE,
    ];

    /// u64 little-endian: the database format. A newer format is refused.
    pub const FORMAT: &[u8] = b"format";
    /// Index and term of the last entry in the engine, two u64 big-endian. In every batch.
    pub const APPLIED: &[u8] = b"applied";
    /// Revision (i64 big-endian) of the last write in the engine. In every batch that has one.
    pub const CURRENT_REVISION: &[u8] = b"currentRevision";
    /// i64 big-endian: history before it is gone for readers.
    pub const SCHEDULED_COMPACT: &[u8] = b"scheduledCompactRev";
    /// i64 big-endian: history before it is gone from the engine.
    pub const FINISHED_COMPACT: &[u8] = b"finishedCompactRev";
    /// The current Raft membership, encoded by the Raft layer.
    pub const RAFT_MEMBERSHIP: &[u8] = b"raftMembership";
    /// u64 big-endian each.
    pub const CLUSTER_ID: &[u8] = b"clusterId";
    pub const MEMBER_ID: &[u8] = b"memberId";
    /// u64 big-endian: the total length of all stored keys and values.
    pub const LIVE_BYTES: &[u8] = b"liveBytes";
    /// The position of the last snapshot installed from another member, encoded like `APPLIED`. The
    /// log may end before it if no entry has arrived since.
    pub const INSTALLED: &[u8] = b"installed";
    /// The cluster version, as "3.7.0".
    pub const CLUSTER_VERSION: &[u8] = b"clusterVersion";
    /// The downgrade in progress, as etcd's JSON; absent if there is none.
    pub const DOWNGRADE: &[u8] = b"downgrade";
}
