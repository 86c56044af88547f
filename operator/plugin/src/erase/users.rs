//! Finds out who still uses what a deleted store has left.
//!
//! Stores and restores are read as JSON, so that one which this release cannot parse counts too.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use ballast_operator_core::cluster::build::backup_file::BackupFile;
use ballast_operator_core::crd::labels::{CLUSTER_LABEL, CLUSTER_UID_LABEL};
use ballast_operator_core::crd::{RestorePhase, StoreBackup, StoreCluster, StoreRestore};
use ballast_operator_core::objects::{
    Kind, Objects, RequestError, has_label, is_terminating, request,
};
use ballast_operator_core::pod_state;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, ResourceExt};
use serde_json::Value;

use super::folders::Folder;
use super::leftovers::file_of;
use crate::session::Session;

/// The stores, restores, backups and pods that may need something of the deleted store.
#[derive(Default)]
pub(super) struct Users {
    all: Vec<User>,
    /// A sentence for each place where further users may be.
    pub unseen: BTreeSet<String>,
}

#[derive(Default)]
struct User {
    /// Its kind, name and perhaps namespace.
    title: String,
    /// The names by which it may refer to objects of the deleted store's namespace.
    names: BTreeSet<String>,
    /// The keys or URIs of the files and folders from which it restores.
    sources: Vec<String>,
    /// Whether it restores from the archives of the deleted store's name, in whatever bucket.
    restores_by_name: bool,
}

impl Users {
    /// Fails unless the store is gone, with all its pods.
    pub(super) async fn find(session: &Session<'_>, store: &str) -> Result<Self> {
        let mut users = Self::default();
        let is_local = |object: &DynamicObject| {
            object.metadata.namespace.as_deref() == Some(session.objects.namespace)
        };

        for live in users.visible::<StoreCluster>(session).await? {
            let name = live.name_any();
            if is_local(&live) && name == store {
                ensure!(
                    !is_terminating(&live),
                    "{store} is still being deleted: run the command again when it is gone"
                );
                bail!(
                    "StoreCluster {store} exists, and only a deleted store can be erased. To end \
                     it, first run `kubectl delete stc {store}`"
                );
            }
            let source = &live.data["spec"]["bootstrap"]["restore"];
            users.add(session, store, &live, &name, source).await?;
        }

        for restore in users.visible::<StoreRestore>(session).await? {
            let (spec, status) = (&restore.data["spec"], &restore.data["status"]);
            let target = spec["clusterRef"]["name"].as_str().unwrap_or_default();
            let phase = serde_json::from_value::<RestorePhase>(status["phase"].clone());
            let is_of_deleted_store = is_local(&restore) && target == store;
            if !is_of_deleted_store && !phase.is_ok_and(RestorePhase::is_final) {
                let source = &spec["source"];
                users.add(session, store, &restore, target, source).await?;
            }
        }

        users.add_pods(session, store).await?;
        users.add_backups(session, store).await?;
        Ok(users)
    }

    /// The objects of this namespace, and of all others if the user may list them.
    async fn visible<K: Kind>(&mut self, session: &Session<'_>) -> Result<Vec<DynamicObject>> {
        let Objects { client, namespace } = session.objects;
        let (resource, params) = (ApiResource::erase::<K>(&()), ListParams::default());

        let here = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);
        let mut objects = match request::<K, _>("list", "objects", here.list(&params)).await {
            // Without its CRD, no object of the kind exists.
            Err(error) if error.is_stale() => return Ok(Vec::new()),
            listed => listed?.items,
        };

        let everywhere = Api::<DynamicObject>::all_with(client.clone(), &resource);
        let listed = request::<K, _>("list", "objects", everywhere.list(&params)).await;
        let others = self.unless_refused(listed)?.into_iter().flatten();
        objects.extend(others.filter(|other| other.namespace().as_deref() != Some(namespace)));

        // Some API servers leave the kind out of a list's items.
        for object in &mut objects {
            let types = object.types.get_or_insert_default();
            types.kind.clone_from(&resource.kind);
        }
        Ok(objects)
    }

    fn unless_refused<T>(&mut self, read: Result<T, RequestError>) -> Result<Option<T>> {
        match read {
            Err(error) if error.is_refusal() => {
                let remark = "NOT SEEN: whether a store of another namespace restores from this \
                              store's backups, because you may not read all namespaces.";
                self.unseen.insert(remark.to_owned());
                Ok(None)
            }
            read => Ok(Some(read?)),
        }
    }

    /// Adds a StoreCluster or a StoreRestore, which fills the store `target` from `source`.
    async fn add(
        &mut self,
        session: &Session<'_>,
        deleted_store: &str,
        object: &DynamicObject,
        target: &str,
        source: &Value,
    ) -> Result<()> {
        let namespace = &object.namespace().unwrap_or_default();
        let kind = object.types.as_ref().map_or("", |types| &types.kind);
        let mut user = User {
            title: format!("{kind} {namespace}/{}", object.name_any()),
            ..User::default()
        };

        // Any text counts, so that no field which refers to an object can be forgotten.
        add_texts(&object.data["spec"], &mut user.names);
        user.names.extend(object.uid());

        let archive = &source["archive"];
        let named = source["key"].as_str().or(archive["folder"].as_str());
        user.sources.extend(named.map(str::to_owned));
        user.restores_by_name = archive.is_object()
            && named.is_none()
            && archive["storeName"].as_str().unwrap_or(target) == deleted_store
            && archive["storeNamespace"].as_str().unwrap_or(namespace) == session.objects.namespace;

        if let Some(name) = source["backupRef"]["name"].as_str() {
            let client = session.objects.client;
            let read = Objects { client, namespace }.get::<StoreBackup>(name).await;
            let backup = self.unless_refused(read)?.flatten();
            match backup.as_ref().and_then(file_of) {
                Some(BackupFile::Claim(location)) => user.names.extend([location.claim_name]),
                Some(file) => user.sources.push(file.uri()),
                None => {}
            }
        }

        if namespace != session.objects.namespace {
            user.names.clear();
        }
        self.all.push(user);
        Ok(())
    }

    /// Adds the pods that mount a claim, other than those that remove the store's own backups.
    async fn add_pods(&mut self, session: &Session<'_>, store: &str) -> Result<()> {
        for pod in session.objects.list::<Pod>("").await? {
            let name = pod.name_any();
            if has_label(&pod, CLUSTER_LABEL, store) {
                // After `--cascade=orphan` the members go on serving.
                ensure!(
                    !pod.labels().contains_key(CLUSTER_UID_LABEL)
                        || pod_state::has_terminated(&pod),
                    "the pod {name} of {store} still runs, so nothing is erased: see `kubectl get \
                     pods -l {CLUSTER_LABEL}={store}`"
                );
                continue;
            }

            let volumes = pod.spec.into_iter().filter_map(|spec| spec.volumes);
            let claims = (volumes.flatten()).filter_map(|volume| volume.persistent_volume_claim);
            self.all.push(User {
                title: format!("Pod {name}"),
                names: claims.map(|claim| claim.claim_name).collect(),
                ..User::default()
            });
        }
        Ok(())
    }

    /// Adds other stores' backups on claims. Their stores may have changed their specs since.
    async fn add_backups(&mut self, session: &Session<'_>, store: &str) -> Result<()> {
        let backups = match session.objects.list::<StoreBackup>("").await {
            Err(error) if error.is_stale() => Vec::new(),
            listed => listed?,
        };
        for backup in backups {
            if let Some(BackupFile::Claim(location)) = file_of(&backup)
                && backup.spec.cluster_ref.name != store
            {
                self.all.push(User {
                    title: format!("StoreBackup {}", backup.name_any()),
                    names: [location.claim_name].into(),
                    ..User::default()
                });
            }
        }
        Ok(())
    }

    /// Says who uses a claim, a Secret or a StoreBackup, if somebody does.
    pub(super) fn of_object<K: Kind>(&self, object: &K) -> Option<String> {
        let (name, store_uid) = (object.name_any(), object.labels().get(CLUSTER_UID_LABEL));
        let user = self.all.iter().find(|user| {
            user.names.contains(&name) || store_uid.is_some_and(|uid| user.names.contains(uid))
        })?;
        Some(format!("{} uses it", user.title))
    }

    /// Says who restores from a folder, if somebody does.
    pub(super) fn of_folder(&self, folder: &Folder) -> Option<String> {
        let user = self.all.iter().find(|user| {
            user.restores_by_name || user.sources.iter().any(|source| folder.overlaps(source))
        })?;
        Some(format!("the spec of {} restores from it", user.title))
    }
}

fn add_texts(value: &Value, texts: &mut BTreeSet<String>) {
    let parts: Vec<&Value> = match value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(fields) => fields.values().collect(),
        _ => return texts.extend(value.as_str().map(str::to_owned)),
    };
    for part in parts {
        add_texts(part, texts);
    }
}
