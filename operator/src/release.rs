//! Takes the operator's finalizers off all objects, so that no deletion waits for an operator that
//! was uninstalled. Stores keep running, and an operator that is installed again puts them back.

use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt};

use crate::crd::{StoreBackup, StoreCluster};
use crate::objects::{Kind, Objects};
use crate::{backup, cluster};

/// Releases everything in these namespaces; None stands for all.
pub async fn release(client: &Client, scopes: &[Option<&str>]) -> anyhow::Result<()> {
    for scope in scopes {
        for object in list::<StoreCluster>(client, *scope).await? {
            let namespace = &object.namespace().unwrap_or_default();
            let objects = Objects { client, namespace };
            cluster::cleanup::keep_volume(&objects, &object).await?;
            objects
                .set_finalizer::<StoreCluster>(&object.metadata, cluster::FINALIZER, false)
                .await?;
        }
        for object in list::<StoreBackup>(client, *scope).await? {
            let namespace = &object.namespace().unwrap_or_default();
            Objects { client, namespace }
                .set_finalizer::<StoreBackup>(&object.metadata, backup::FINALIZER, false)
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
        // The CRD was removed first, and its objects with it.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        listed => Ok(listed?.items),
    }
}
