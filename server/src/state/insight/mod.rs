//! Observes writes and applied entries for the `ballast.v1.Insight` service.
//!
//! Promises: nothing here affects the replicated state or waits for a client. While no client
//! measures or follows changes, each hook costs one atomic load and nothing is kept.
//!
//! Not here: sizes by prefix (`ballast_storage::mvcc::usage`), the handlers (`rpc/insight/`).

mod describe;
pub(crate) mod feed;
pub(crate) mod meter;

use std::net::IpAddr;
use std::sync::Arc;

use ballast_api::etcdserverpb as pb;
use ballast_storage::mvcc::Committed;
use ballast_storage::mvcc::usage::prefix_of;
use bytes::Bytes;
use prost::Message;
use tokio_util::sync::CancellationToken;

use crate::transport::caller::Caller;
use feed::{Entry, Feed};
use meter::Meters;

/// Groups the keys under `prefix` by `depth` further segments.
#[derive(Clone, Debug)]
pub struct Grouping {
    pub prefix: Bytes,
    pub depth: usize,
}

/// A client, over all its connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Writer {
    pub user: String,
    pub common_name: Option<Arc<str>>,
    pub host: Option<IpAddr>,
}

/// The change feed and the running measurements of one member.
#[derive(Debug, Default)]
pub struct Insight {
    pub feed: Arc<Feed>,
    pub prefixes: Meters<Grouping, Vec<u8>>,
    pub writers: Meters<(), Writer>,
    /// Cancelled when the member stops, which ends measurements and streams.
    pub stopping: CancellationToken,
}

impl Insight {
    /// Counts a request that a client proposes through this member.
    pub fn proposed(&self, caller: &Caller, user: &str, command: &pb::InternalRaftRequest) {
        self.writers.record(|(), tally| {
            let writer = Writer {
                user: user.to_owned(),
                common_name: caller.common_name.clone(),
                host: caller.host(),
            };
            tally.add(&writer, command.encoded_len());
        });
    }

    /// Observes a command that succeeded, after its commit.
    pub fn applied(&self, index: u64, request: &pb::InternalRaftRequest, committed: &Committed) {
        self.prefixes.record(|Grouping { prefix, depth }, tally| {
            let written = committed.events.iter().map(|event| &event.kv);
            for kv in written.filter(|kv| kv.key.starts_with(prefix)) {
                let group = prefix_of(&kv.key, prefix.len(), *depth);
                tally.add(group, kv.key.len() + kv.value.len());
            }
        });
        self.feed.record(|| Entry {
            index,
            revision: committed.revision,
            user: request
                .header
                .as_ref()
                .map_or_else(String::new, |it| it.username.clone()),
            keys: Arc::clone(&committed.events),
            others: describe::command(request).into_iter().collect(),
        });
    }

    /// Observes an entry that may have changed the member list, after its commit.
    pub fn members_changed(
        &self,
        index: u64,
        revision: i64,
        before: &[pb::Member],
        after: &[pb::Member],
    ) {
        self.feed.record(|| Entry {
            index,
            revision,
            others: describe::members(before, after),
            ..Entry::default()
        });
    }
}
