//! Removes the operator's finalizers from all objects after an uninstall.
//!
//! Deletions would otherwise wait for an operator that is gone. Stores keep running, and a
//! reinstalled operator adds the finalizers again. Until then a deleted store leaves its volumes.

use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt};

use crate::cluster::cleanup::disown_data;
use crate::crd::labels::{BACKUP_FINALIZER, CLUSTER_FINALIZER};
use crate::crd::{StoreBackup, StoreCluster};
use crate::objects::{Kind, Objects};

/// Removes the finalizers in these namespaces; None means all namespaces.
pub async fn release(client: &Client, scopes: &[Option<&str>]) -> anyhow::Result<()> {
    for scope in scopes {
        for object in list::<StoreCluster>(client, *scope).await? {
            let namespace = &object.namespace().unwrap_or_default();
            let objects = Objects { client, namespace };
            disown_data(&objects, &object.uid().unwrap_or_default(), &[]).await?;
            objects
                .set_finalizer::<StoreCluster>(&object.metadata, CLUSTER_FINALIZER, false)
                .await?;
        }
        for object in list::<StoreBackup>(client, *scope).await? {
            let namespace = &object.namespace().unwrap_or_default();
            Objects { client, namespace }
                .set_finalizer::<StoreBackup>(&object.metadata, BACKUP_FINALIZER, false)
                .await?;
        }
    }
    Ok(())
}

async fn list<K: Kind>(client: &Client, scope: Option<&str>) -> kube::Result<Vec<DynamicObject>> {
    let resource = ApiResource::erase::<K>(&());
    let api = match scope {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
        None => Api::all_with(client.clone(), &resource),
    };
    match api.list(&ListParams::default()).await {
        // The CRD is already deleted, and its objects with it.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        listed => Ok(listed?.items),
    }
}
