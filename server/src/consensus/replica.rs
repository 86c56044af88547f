//! Loads the replicated state from the store: leases, alarms, users, members and the watch hub.

use std::sync::Arc;

use ballast_api::{MemberId, etcdserverpb as pb, leasepb};
use ballast_storage::StorageError;
use ballast_storage::mvcc::Store;
use ballast_storage::runner::{Runner, Threads};
use ballast_storage::schema::{Table, meta};
use prost::Message;

use crate::consensus::bootstrap::Identity;
use crate::runtime::version::{TooOld, Version};
use crate::state::apply::waiters::Waiters;
use crate::state::apply::{Alarms, Applier};
use crate::state::auth::{Accounts, AuthStore};
use crate::state::cluster::Cluster;
use crate::state::insight::Insight;
use crate::state::lease::Lessor;
use crate::state::watch::{Hub, WatchMetrics};
use crate::telemetry::metrics;

/// Why the stored state cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("cannot decode a record of table {table:?}: {error}")]
    Unreadable {
        table: Table,
        error: prost::DecodeError,
    },
    #[error("cannot decode a record of table Auth: the revision is not 8 bytes long")]
    AuthRevision,
    #[error("cannot decode a record of table MemberRemoved: the ID {0} is not 8 bytes long")]
    RemovedMember(String),
    #[error("cannot decode the downgrade record of table Meta: {0}")]
    Downgrade(String),
    #[error(transparent)]
    TooOld(#[from] TooOld),
}

/// This member's copy of the replicated state.
#[derive(Debug)]
pub struct Replica {
    pub store: Arc<Store>,
    pub lessor: Arc<Lessor>,
    pub alarms: Arc<Alarms>,
    pub auth: Arc<AuthStore>,
    pub cluster: Arc<Cluster>,
    pub hub: Arc<Hub>,
    pub insight: Arc<Insight>,
    pub waiters: Arc<Waiters>,
}

impl Replica {
    pub fn load(identity: &Identity, store: Arc<Store>, lessor: Lessor) -> Result<Self, LoadError> {
        Self::load_on(identity, store, lessor, &Threads)
    }

    /// Like [`Self::load`], with `runner` driving the watch hub.
    pub fn load_on(
        identity: &Identity,
        store: Arc<Store>,
        lessor: Lessor,
        runner: &dyn Runner,
    ) -> Result<Self, LoadError> {
        lessor.load(
            decode::<leasepb::Lease>(&store, Table::Lease)?,
            store.leased_keys(),
        );
        let table = Table::Alarm;
        let alarms = Alarms::load(&store.table(table)?)
            .map_err(|error| LoadError::Unreadable { table, error })?;
        alarms.set_pace_of(&store);
        let (users, roles) = (
            decode(&store, Table::AuthUser)?,
            decode(&store, Table::AuthRole)?,
        );
        let accounts = Accounts::load(&store.table(Table::Auth)?, users, roles)
            .ok_or(LoadError::AuthRevision)?;
        let cluster = Cluster::new(identity.cluster_id, identity.member_id);
        let meta_table = store.table(Table::Meta)?;
        let meta_value = |name: &[u8]| {
            let found = meta_table.iter().find(|(key, _)| key == name);
            found.map(|(_, value)| value)
        };
        let version = meta_value(meta::CLUSTER_VERSION)
            .map(|version| String::from_utf8_lossy(version).into_owned());
        let removed = store
            .table(Table::MemberRemoved)?
            .into_iter()
            .map(|(id, _)| removed_id(&id))
            .collect::<Result<_, _>>()?;
        let members = decode::<pb::Member>(&store, Table::Member)?;
        let downgrade = meta_value(meta::DOWNGRADE).map_or(Ok(None), |it| downgrade_target(it))?;
        cluster.load(members, removed, version, downgrade);
        if let Some(determined) = cluster
            .version_parsed()
            .filter(|known| *known > Version::own())
        {
            return Err(TooOld(determined).into());
        }
        let watch_metrics = WatchMetrics::default();
        metrics::register(|registry| watch_metrics.register(registry));
        Ok(Self {
            hub: Hub::new(Arc::clone(&store), watch_metrics, runner),
            insight: Arc::default(),
            waiters: Arc::default(),
            lessor: Arc::new(lessor),
            alarms: Arc::new(alarms),
            auth: Arc::new(AuthStore::new(accounts)),
            cluster: Arc::new(cluster),
            store,
        })
    }

    /// The applier, through which log entries change this state.
    pub fn applier(&self) -> Applier {
        Applier {
            store: Arc::clone(&self.store),
            lessor: Arc::clone(&self.lessor),
            alarms: Arc::clone(&self.alarms),
            auth: Arc::clone(&self.auth),
            cluster: Arc::clone(&self.cluster),
            hub: Arc::clone(&self.hub),
            insight: Arc::clone(&self.insight),
            waiters: Arc::clone(&self.waiters),
        }
    }
}

fn decode<M: Message + Default>(store: &Store, table: Table) -> Result<Vec<M>, LoadError> {
    store
        .table(table)?
        .into_iter()
        .map(|(_, value)| M::decode(value).map_err(|error| LoadError::Unreadable { table, error }))
        .collect()
}

fn removed_id(key: &[u8]) -> Result<MemberId, LoadError> {
    let id = key.try_into().map(u64::from_be_bytes).map(MemberId);
    id.map_err(|_| LoadError::RemovedMember(hex::encode(key)))
}

/// None for the disabled record that etcd keeps after a downgrade.
fn downgrade_target(json: &[u8]) -> Result<Option<String>, LoadError> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "kebab-case")]
    struct Record {
        target_version: String,
        enabled: bool,
    }
    let record: Record =
        serde_json::from_slice(json).map_err(|error| LoadError::Downgrade(error.to_string()))?;
    let target = record.target_version;
    if record.enabled && Version::parse(&target).is_none() {
        return Err(LoadError::Downgrade(format!("{target:?} is not a version")));
    }
    Ok(record.enabled.then_some(target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_removed_member_or_downgrade_record_is_an_error() {
        assert_eq!(removed_id(&7_u64.to_be_bytes()).unwrap(), MemberId(7));
        assert!(
            removed_id(&[0xab, 1])
                .unwrap_err()
                .to_string()
                .contains("ab01")
        );
        let target = |version: &str, enabled: bool| {
            let json = format!(r#"{{"target-version":"{version}","enabled":{enabled}}}"#);
            downgrade_target(json.as_bytes())
        };
        assert_eq!(target("3.6.0", true).unwrap().unwrap(), "3.6.0");
        assert_eq!(target("", false).unwrap(), None);
        assert!(target("soon", true).is_err());
        assert!(downgrade_target(b"{}").is_err() && downgrade_target(b"{").is_err());
    }
}
