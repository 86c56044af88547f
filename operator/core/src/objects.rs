//! Reads and writes Kubernetes objects for the StoreCluster and StoreBackup controllers.
//!
//! Every request has a timeout. Patches are conditional on the `resourceVersion` that was read and
//! deletions on the UID, so a pass that works from stale data changes nothing.

use std::fmt::Debug;
use std::time::Duration;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Event, PersistentVolume, Pod};
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, EvictParams, ListParams, LogParams, ObjectMeta,
    Patch, PatchParams, PostParams, Preconditions,
};
use kube::core::{DeserializeGuard, Status};
use kube::{Api, Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Field manager of every write, and `managed-by` of every object.
pub const MANAGER: &str = "ballast-operator";
/// Slightly above the API server's longest timeout for an admission webhook.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(35);

/// A namespaced Kubernetes resource.
pub trait Kind:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned
{
}

impl<K> Kind for K where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + DeserializeOwned
{
}

/// A request that failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what}: {why}{}", self.advice())]
pub struct RequestError {
    what: String,
    why: String,
    /// The API server's response, if there was one.
    status: Option<Box<Status>>,
}

impl RequestError {
    /// Whether the request was rejected, or a webhook that must see it fails. A quick retry will
    /// not help.
    pub fn is_refusal(&self) -> bool {
        matches!(self.code(), 400 | 403 | 405 | 422) || self.is_from_webhook()
    }

    /// Whether an admission webhook could not be called. That says nothing about the object.
    pub fn is_webhook_failure(&self) -> bool {
        self.why.contains("failed calling webhook")
    }

    /// Whether admission failed because a pod declares one port twice.
    pub fn is_about_duplicate_port(&self) -> bool {
        self.why
            .contains("duplicate entries for key [containerPort=")
    }

    /// The remedy for a refusal whose own words suggest none.
    fn advice(&self) -> String {
        match self.what.strip_prefix("patch Pod ") {
            Some(pod) if self.is_about_duplicate_port() => format!(
                "; an admission policy cannot read this pod, so restart it with \
                 `kubectl delete pod {pod}` while all other members are ready"
            ),
            None if self.what.ends_with("-check") && self.why.contains("exceeded quota") => {
                "; raise that ResourceQuota, so that it has room for one more member".to_owned()
            }
            _ => String::new(),
        }
    }

    /// Whether the object was created, changed or deleted since it was read.
    pub fn is_stale(&self) -> bool {
        matches!(self.code(), 404 | 409) && !self.is_from_webhook()
    }

    /// Whether the object was changed since it was read.
    pub fn is_conflict(&self) -> bool {
        self.code() == 409 && !self.is_from_webhook()
    }

    /// The API server's own words, or why there is no response.
    pub fn why(&self) -> &str {
        &self.why
    }

    /// Only the message tells this. A call that fails has the code 500, like any internal error,
    /// and a webhook that denies a request chooses the code itself.
    fn is_from_webhook(&self) -> bool {
        self.is_webhook_failure() || self.why.contains("admission webhook")
    }

    fn is_name_taken(&self) -> bool {
        let status = self.status.as_ref();
        self.is_conflict() && status.is_some_and(|status| status.reason == "AlreadyExists")
    }

    /// Whether the API server found fault with the object's fields.
    pub fn is_invalid(&self) -> bool {
        matches!(self.code(), 400 | 422)
    }

    /// Whether the namespace is being deleted and accepts no new objects.
    pub fn is_namespace_terminating(&self) -> bool {
        let details = self.status.as_ref().and_then(|s| s.details.as_ref());
        details.is_some_and(|d| d.causes.iter().any(|c| c.reason == "NamespaceTerminating"))
    }

    fn code(&self) -> u16 {
        self.status.as_ref().map_or(0, |status| status.code)
    }
}

/// Spares a later object of the same name.
fn same_uid<K: Resource>(object: &K) -> Preconditions {
    Preconditions {
        uid: object.uid(),
        resource_version: None,
    }
}

/// Whether the object is being deleted.
pub fn is_terminating<K: Resource>(object: &K) -> bool {
    object.meta().deletion_timestamp.is_some()
}

/// Whether `uid` is among the object's owners.
pub fn is_owned_by<K: Resource>(object: &K, uid: &str) -> bool {
    object.owner_references().iter().any(|o| o.uid == uid)
}

/// Whether the object has that label with that value.
pub fn has_label<K: Resource>(object: &K, key: &str, value: &str) -> bool {
    object.labels().get(key).is_some_and(|found| found == value)
}

/// Whether `live` has every value of `built`. The API server and other controllers may add more.
pub fn contains(live: &Value, built: &Value) -> bool {
    match (live, built) {
        (_, Value::Object(built)) => built.iter().all(|(key, value)| contains(&live[key], value)),
        (Value::Array(live), Value::Array(built)) => built
            .iter()
            .all(|item| live.iter().any(|l| contains(l, item))),
        _ => live == built,
    }
}

/// A client for the objects of one namespace.
pub struct Objects<'a> {
    pub client: &'a Client,
    pub namespace: &'a str,
}

impl Objects<'_> {
    pub fn api<K: Kind>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    fn untyped<K: Kind>(&self) -> Api<DynamicObject> {
        let resource = ApiResource::erase::<K>(&());
        Api::namespaced_with(self.client.clone(), self.namespace, &resource)
    }

    pub async fn get<K: Kind>(&self, name: &str) -> Result<Option<K>, RequestError> {
        request::<K, _>("read", name, self.api().get_opt(name)).await
    }

    /// Reads an object that this release may be unable to parse.
    pub async fn get_untyped<K: Kind>(
        &self,
        name: &str,
    ) -> Result<Option<DynamicObject>, RequestError> {
        request::<K, _>("read", name, self.untyped::<K>().get_opt(name)).await
    }

    /// Reads the first kilobytes of a container's log.
    pub async fn log(&self, pod: &str, container: &str) -> Result<String, RequestError> {
        let params = LogParams {
            container: Some(container.to_owned()),
            limit_bytes: Some(4096),
            ..LogParams::default()
        };
        let api = self.api::<Pod>();
        request::<Pod, _>("read the log of", pod, api.logs(pod, &params)).await
    }

    /// Lists by label selector, skipping objects that cannot be parsed.
    pub async fn list<K: Kind>(&self, selector: &str) -> Result<Vec<K>, RequestError> {
        let api = self.api::<DeserializeGuard<K>>();
        let params = ListParams::default().labels(selector);
        let list = request::<K, _>("list", selector, api.list(&params)).await?;
        Ok(list.into_iter().filter_map(|guard| guard.0.ok()).collect())
    }

    /// Reads a PersistentVolume. None if that fails, as it does without cluster-wide permissions.
    pub async fn volume(&self, name: &str) -> Option<PersistentVolume> {
        let volumes = Api::all(self.client.clone());
        let read = request::<PersistentVolume, _>("read", name, volumes.get(name));
        read.await.ok()
    }

    /// Lists the events about the object with this UID.
    pub async fn events(&self, uid: &str) -> Result<Vec<Event>, RequestError> {
        let api = self.api::<Event>();
        let params = ListParams::default().fields(&format!("involvedObject.uid={uid}"));
        let list = request::<Event, _>("list", uid, api.list(&params)).await?;
        Ok(list.items)
    }

    /// Writes the operator's fields by server-side apply, and preserves all others.
    pub async fn apply<K: Kind + Serialize>(&self, object: &K) -> Result<(), RequestError> {
        let (api, name) = (self.untyped::<K>(), object.name_any());
        let (params, patch) = (PatchParams::apply(MANAGER).force(), Patch::Apply(object));
        request::<K, _>("apply", &name, api.patch(&name, &params, &patch)).await?;
        Ok(())
    }

    /// Creates the object. A taken name is not an error: the next pass observes the other object.
    pub async fn create<K: Kind + Serialize>(&self, object: &K) -> Result<(), RequestError> {
        self.post(object, false).await
    }

    /// Asks whether `object` would be admitted. The API server looks at the name only after all
    /// admission, so a name that is taken means yes.
    pub async fn dry_run<K: Kind + Serialize>(&self, object: &K) -> Result<(), RequestError> {
        self.post(object, true).await
    }

    async fn post<K: Kind + Serialize>(
        &self,
        object: &K,
        dry_run: bool,
    ) -> Result<(), RequestError> {
        let params = PostParams {
            dry_run,
            field_manager: Some(MANAGER.to_owned()),
        };
        let (api, name) = (self.api(), object.name_any());
        match request::<K, _>("create", &name, api.create(&params, object)).await {
            Err(error) if !error.is_name_taken() => Err(error),
            _ => Ok(()),
        }
    }

    /// Deletes the object with this UID, unless it is already terminating or gone.
    pub async fn delete<K: Kind>(&self, object: &K) -> Result<(), RequestError> {
        if is_terminating(object) {
            return Ok(());
        }
        self.delete_with(object, DeleteParams::default()).await
    }

    /// Deletes a pod without waiting for its node to confirm that it has stopped.
    pub async fn force_delete(&self, pod: &Pod) -> Result<(), RequestError> {
        self.delete_with(pod, DeleteParams::default().grace_period(0))
            .await
    }

    /// Deletes the pod with this UID if its disruption budget allows that. A budget refuses with
    /// the code 429, so only a client that does not repeat requests learns the reason.
    pub async fn evict(&self, pod: &Pod) -> Result<(), RequestError> {
        let (api, name) = (self.api::<Pod>(), pod.name_any());
        let params = EvictParams {
            delete_options: Some(DeleteParams::default().preconditions(same_uid(pod))),
            ..EvictParams::default()
        };
        match request::<Pod, _>("evict", &name, api.evict(&name, &params)).await {
            // Kubernetes evicts no pod that a second budget selects too.
            Err(error) if error.why.contains("more than one PodDisruptionBudget") => {
                self.delete(pod).await
            }
            Err(error) if !error.is_stale() => Err(error),
            _ => Ok(()),
        }
    }

    async fn delete_with<K: Kind>(
        &self,
        object: &K,
        params: DeleteParams,
    ) -> Result<(), RequestError> {
        let params = params.preconditions(same_uid(object));
        let (api, name) = (self.untyped::<K>(), object.name_any());
        match request::<K, _>("delete", &name, api.delete(&name, &params)).await {
            Err(error) if !error.is_stale() => Err(error),
            _ => Ok(()),
        }
    }

    /// Merges `change` into the object, provided it has not changed since it was read.
    pub async fn patch<K: Kind>(
        &self,
        read: &ObjectMeta,
        change: Value,
    ) -> Result<(), RequestError> {
        let (name, params, patch) = guarded_patch(read, change);
        let api = self.untyped::<K>();
        request::<K, _>("patch", name, api.patch(name, &params, &patch)).await?;
        Ok(())
    }

    /// Adds or removes the finalizer. Returns whether it changed the object.
    pub async fn set_finalizer<K: Kind>(
        &self,
        read: &ObjectMeta,
        finalizer: &str,
        wanted: bool,
    ) -> Result<bool, RequestError> {
        let mut all: Vec<&str> = read
            .finalizers
            .iter()
            .flatten()
            .map(String::as_str)
            .collect();
        if all.contains(&finalizer) == wanted {
            return Ok(false);
        }
        all.retain(|other| *other != finalizer);
        all.extend(wanted.then_some(finalizer));
        self.patch::<K>(read, json!({ "metadata": { "finalizers": all } }))
            .await?;
        Ok(true)
    }

    /// Writes the difference between two statuses, if there is one.
    ///
    /// Uses a merge patch: server-side apply would remove the fields of a newer release, and would
    /// fail entirely on the CRD of an older one.
    pub async fn write_status<K: Kind>(
        &self,
        read: &ObjectMeta,
        old: Value,
        new: Value,
    ) -> Result<(), RequestError> {
        if old == new {
            return Ok(());
        }
        let (name, params, patch) =
            guarded_patch(read, json!({ "status": difference(&old, &new) }));
        let api = self.untyped::<K>();
        let call = api.patch_status(name, &params, &patch);
        let stored = request::<K, _>("write the status of", name, call).await?;
        let mut fields = new.as_object().into_iter().flat_map(|map| map.keys());
        if let Some(field) = fields.find(|field| stored.data["status"][field].is_null()) {
            tracing::warn!(
                name,
                field,
                "the CRD is older than the operator: apply the output of `ballast-operator crds`"
            );
        }
        Ok(())
    }
}

fn guarded_patch(read: &ObjectMeta, mut change: Value) -> (&str, PatchParams, Patch<Value>) {
    change["metadata"]["resourceVersion"] = json!(read.resource_version);
    let params = PatchParams {
        field_manager: Some(MANAGER.to_owned()),
        ..PatchParams::default()
    };
    (
        read.name.as_deref().unwrap_or_default(),
        params,
        Patch::Merge(change),
    )
}

/// The merge patch that turns `old` into `new`.
fn difference(old: &Value, new: &Value) -> Value {
    let (Value::Object(before), Value::Object(after)) = (old, new) else {
        return new.clone();
    };
    before
        .keys()
        .chain(after.keys())
        .filter(|key| old[key] != new[key])
        .map(|key| (key.clone(), difference(&old[key], &new[key])))
        .collect()
}

/// Adds a timeout and error context. Boxed because kube's futures are large and a pass holds many.
pub fn request<K: Resource<DynamicType = ()>, T>(
    verb: &str,
    name: &str,
    call: impl Future<Output = kube::Result<T>>,
) -> impl Future<Output = Result<T, RequestError>> {
    Box::pin(async move {
        let (why, status) = match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(kube::Error::Api(status))) => (status.message.clone(), Some(status)),
            Ok(Err(error)) => (error.to_string(), None),
            Err(_) => ("request to the API server timed out".to_owned(), None),
        };
        let what = format!("{verb} {} {name}", K::kind(&()));
        Err(RequestError { what, why, status })
    })
}
