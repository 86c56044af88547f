//! Applies log entries to a database that no server has open.
//!
//! Promises: entries take effect through the server's own applier. The database's log position
//! stays as it is.

use std::sync::Arc;

use anyhow::Result;
use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_api::{ClusterId, MemberId};
use ballast_storage::mvcc::Store;

use crate::command::Command;
use crate::consensus::bootstrap::Identity;
use crate::consensus::replica::Replica;
use crate::state::apply::{Applier, Apply as _};
use crate::state::lease::Lessor;

/// Applies the entries of a log that its database did not hold yet.
#[derive(Debug)]
pub(crate) struct Replay(Applier);

impl Replay {
    pub(crate) fn new(store: &Arc<Store>) -> Result<Self> {
        let no_member = Identity {
            cluster_id: ClusterId(0),
            member_id: MemberId(0),
            founds: false,
            known: Vec::new(),
        };
        let lessor = Lessor::new(None);
        Ok(Self(
            Replica::load(&no_member, Arc::clone(store), lessor)?.applier(),
        ))
    }

    /// Applies a command. One that its cluster refused is refused here too.
    pub(crate) fn apply(&self, request: &InternalRaftRequest) {
        match Command::of(request) {
            // These describe the old cluster.
            Command::MemberAttributes(_) | Command::ClusterVersion(_) | Command::Downgrade(_) => {}
            _ => drop(self.0.apply(self.0.store.applied(), request)),
        }
    }
}
