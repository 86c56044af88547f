//! Takes the steps of a start on data that is not the member's yet, so that they fail in time.
//!
//! Promises: no peer and no client is served, and the database gets no log entry.
//!
//! Not here: the ports for clients and the certificates, which the caller holds (`resources.rs`).

use std::path::Path;
use std::sync::Arc;

use ballast_storage::StorageError;
use ballast_storage::mvcc::{Pace, Store};
use ballast_storage::wal::{Identity, Wal, WalOptions};

use super::listeners::Listeners;
use super::{Resources, StartError, open_store};
use crate::config::Config;
use crate::consensus::bootstrap;
use crate::consensus::replica::Replica;
use crate::runtime::tasks::blocking;
use crate::state::lease::Lessor;

/// Creates a log of the real size in the new folder `scratch`. The caller removes that folder.
pub(crate) fn rehearse_log(scratch: &Path) -> Result<(), StorageError> {
    let nobody = Identity {
        cluster_id: 0,
        member_id: 0,
    };
    Wal::open(WalOptions::new(scratch, nobody)).map(drop)
}

/// Opens the database in `db` as a start does, checks that it could take a write, and closes it.
pub(crate) async fn rehearse_data(
    config: &Config,
    resources: &Resources,
    db: &Path,
) -> Result<(), StartError> {
    let host = &*resources.host;
    let store = open_store(config, db, host.runner()).await?;
    let dial = resources.security.dial(config, host);
    let identity = bootstrap::identity(config, &dial, &store, db).await?;
    let lessor = Lessor::new(config.lease_checkpoint_interval());
    Replica::load(&identity, Arc::clone(&store), lessor)?;

    let quota = config.quota_bytes;
    let closing = blocking(move || {
        let checked = quota.map_or(Ok(()), |quota| check_quota(&store, quota));
        store.close()?;
        checked
    });
    closing
        .await
        .map_err(|error| StartError::Stopped(error.to_string()))??;

    // Nothing holds the peer ports yet. Another program may have taken one meanwhile, or this
    // member's own listener for clients.
    Listeners::check_peer_ports(config, host)
}

/// A running member defragments before it refuses a write, so this check does that too.
fn check_quota(store: &Store, quota: u64) -> Result<(), StartError> {
    if store.sizes().allocated >= quota {
        store.defragment(Pace::Urgent)?;
    }

    let bytes = store.sizes().allocated;
    if bytes >= quota {
        return Err(StartError::OverQuota { bytes, quota });
    }
    Ok(())
}
