//! Warns of a ResourceQuota that has no room for the volumes of a restore in place.

use ballast_operator_core::quantity;
use k8s_openapi::api::core::v1::ResourceQuota;
use kube::ResourceExt as _;

use super::session::{Session, Store};

/// The old claims stay until the restored store has all its members. Someone who may not read the
/// quotas learns of them from the restore.
pub(super) async fn shortage(session: &Session<'_>, store: &Store) -> Option<String> {
    let spec = &store.object.spec;
    let (members, bytes) = (
        i64::from(spec.replicas),
        quantity::bytes(&spec.storage.size).ok()?,
    );
    let quotas = session.objects.list::<ResourceQuota>("").await.ok()?;
    quotas.iter().find_map(|quota| {
        let status = quota.status.as_ref()?;
        let (hard, used) = status.hard.as_ref().zip(status.used.as_ref())?;
        let room = hard.iter().filter_map(|(name, hard)| {
            let each = match name.rsplit('/').next()? {
                _ if name.contains(".storageclass.") => return None,
                "persistentvolumeclaims" => 1,
                "requests.storage" => bytes.max(1),
                _ => return None,
            };
            let left = quantity::bytes(hard).ok()? - quantity::bytes(used.get(name)?).ok()?;
            Some(left.max(0) / each)
        });
        let room = room.min().filter(|room| *room < members)?;
        Some(format!(
            "The quota {} has room for {room} of the {members} new volumes. Raise it, or the store \
             stays short of members until you delete old claims.",
            quota.name_any()
        ))
    })
}
