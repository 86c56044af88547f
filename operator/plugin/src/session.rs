//! Reads stores, records requests and waits for the operator, for all of the plugin's commands.
//!
//! Promises: writes are validated as strictly as kubectl's. By default the API server would drop a
//! field that it does not know, such as a mistyped one, and accept the rest.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_operator_core::crd::conditions::{self, reason};
use ballast_operator_core::crd::labels::CREATION_ANNOTATION;
use ballast_operator_core::crd::{MemberStatus, StoreCluster, StoreClusterStatus};
use ballast_operator_core::objects::{Kind, Objects, RequestError, is_terminating, request};
use ballast_operator_core::{advice, clock};
use http::header::CONTENT_TYPE;
use k8s_openapi::api::core::v1::Event;
use kube::ResourceExt;
use kube::api::{ListParams, Patch, PatchParams, ValidationDirective};
use kube::config::Kubeconfig;
use serde_json::{Value, json};

use super::output::note;
use super::{Options, deployment};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The namespace and the global flags of one command.
pub(super) struct Session<'a> {
    pub objects: Objects<'a>,
    pub options: &'a Options,
    pub kubectl: &'a Path,
}

/// A StoreCluster, with an empty status if it has none yet.
pub(super) struct Store {
    pub name: String,
    pub object: Box<StoreCluster>,
    pub status: Box<StoreClusterStatus>,
}

/// The state of a request, as a message for the user.
pub(super) enum Progress {
    Waiting(String),
    Done(String),
}

impl Store {
    /// The member with this name or ordinal.
    pub(super) fn member(&self, name: &str) -> Result<&MemberStatus> {
        let (members, by_ordinal) = (&self.status.members, format!("{}-{name}", self.name));
        members
            .iter()
            .find(|m| m.name == name || m.name == by_ordinal)
            .with_context(|| {
                let names = members.iter().map(|m| m.name.clone());
                format!(
                    "{} has no member {name}; its members: {}",
                    self.name,
                    list(names)
                )
            })
    }

    pub(super) fn is_ready(&self, member: &str) -> bool {
        self.member(member).is_ok_and(|member| member.ready)
    }

    pub(super) fn fenced(&self) -> &[String] {
        self.object.spec.fenced.as_deref().unwrap_or_default()
    }

    /// Whether the status describes the current spec.
    pub(super) fn is_observed(&self) -> bool {
        self.status.observed_generation == self.object.metadata.generation
    }

    /// `result` if `done`, and otherwise what the operator is doing.
    pub(super) fn progress(&self, done: bool, result: String) -> Progress {
        if done && self.is_observed() {
            return Progress::Done(result);
        }

        // Only this condition has Kubernetes' own reason for a refusal, or for a long wait.
        if let Some(degraded) = conditions::get(&self.status.conditions, conditions::DEGRADED)
            && (degraded.reason == reason::OVERDUE || degraded.reason.ends_with("Refused"))
        {
            return Progress::Waiting(degraded.message.clone());
        }

        let steps: Vec<_> = self
            .status
            .operations
            .iter()
            .map(|operation| operation.message.as_str())
            .collect();
        Progress::Waiting(if steps.is_empty() {
            "waiting for the operator".to_owned()
        } else {
            steps.join("\n")
        })
    }
}

impl Session<'_> {
    /// The object, or an error that says where it was looked for.
    pub(super) async fn existing<K: Kind>(&self, name: &str) -> Result<K> {
        self.objects.get(name).await?.with_context(|| {
            let (kind, plural, namespace) = (K::kind(&()), K::plural(&()), self.objects.namespace);
            format!("{kind} {name} does not exist in namespace {namespace}; see `kubectl get {plural} -A`")
        })
    }

    pub(super) async fn store(&self, name: &str) -> Result<Store> {
        let object: Box<StoreCluster> = Box::new(self.existing(name).await?);
        let status = Box::new(object.status.clone().unwrap_or_default());
        Ok(Store {
            name: name.to_owned(),
            object,
            status,
        })
    }

    /// The store, unless the operator would leave a request for it pending.
    pub(super) async fn active_store(&self, name: &str) -> Result<Store> {
        let store = self.store(name).await?;
        ensure!(!is_terminating(&*store.object), "{name} is being deleted");
        ensure!(
            !store.object.spec.paused,
            "{name} is paused: set spec.paused to false first"
        );
        ensure!(
            store.object.spec.replicas > 0,
            "{name} is hibernated: raise spec.replicas first"
        );
        Ok(store)
    }

    /// Sets one of the annotations of `crd::requests`, and returns the object that has it.
    pub(super) async fn annotate<K: Kind>(&self, name: &str, annotation: &str) -> Result<K> {
        let now = clock::now().0.to_string();
        self.set_annotation(name, annotation, &now).await
    }

    pub(super) async fn set_annotation<K: Kind>(
        &self,
        name: &str,
        annotation: &str,
        value: &str,
    ) -> Result<K> {
        let change = json!({ "metadata": { "annotations": { annotation: value } } });
        Ok(self.patch(name, change).await?)
    }

    /// Merges `change` into the object, and returns the result.
    pub(super) async fn patch<K: Kind>(
        &self,
        name: &str,
        change: Value,
    ) -> Result<K, RequestError> {
        let params = PatchParams {
            field_validation: Some(ValidationDirective::Strict),
            ..PatchParams::default()
        };
        let (api, change) = (self.objects.api::<K>(), Patch::Merge(change));
        request::<K, _>("patch", name, api.patch(name, &params, &change)).await
    }

    /// Like `patch`, but fails with a conflict if the object has changed since it was read.
    pub(super) async fn patch_unchanged<K: Kind>(
        &self,
        read: &K,
        mut change: Value,
    ) -> Result<(), RequestError> {
        change["metadata"]["resourceVersion"] = json!(read.resource_version());
        self.patch::<K>(&read.name_any(), change).await.map(drop)
    }

    /// Creates the object, which must have a name. Fails with a conflict if that name is taken.
    pub(super) async fn create<K: Kind>(&self, mut object: Value) -> Result<(), RequestError> {
        let mark = format!("{}-{}", clock::now_micros(), std::process::id());
        object["metadata"]["annotations"][CREATION_ANNOTATION] = json!(mark);
        let conflict = match self.post::<K>(&object, "").await {
            Err(error) if error.is_conflict() => error,
            other => return other,
        };

        // kube's client repeats a request after the status 503 or 504. The first one may have taken
        // effect all the same, and the second then conflicts with its object.
        let found = self.objects.get_untyped::<K>(name_of(&object)).await?;
        let is_own =
            found.is_some_and(|found| found.annotations().get(CREATION_ANNOTATION) == Some(&mark));
        if is_own { Ok(()) } else { Err(conflict) }
    }

    /// Fails if the object could not be created. Nothing is changed.
    pub(super) async fn try_to_create<K: Kind>(&self, object: &Value) -> Result<(), RequestError> {
        self.post::<K>(object, "&dryRun=All").await
    }

    /// kube's `PostParams` cannot ask for strict validation, so the request is made by hand.
    async fn post<K: Kind>(&self, object: &Value, more_query: &str) -> Result<(), RequestError> {
        let path = K::url_path(&(), Some(self.objects.namespace));
        let post = http::Request::post(format!("{path}?fieldValidation=Strict{more_query}"))
            .header(CONTENT_TYPE, "application/json")
            .body(object.to_string().into_bytes());

        let call = async {
            let post = post.map_err(kube::Error::HttpError)?;
            self.objects.client.request_text(post).await.map(drop)
        };
        request::<K, _>("create", name_of(object), call).await
    }

    /// The events that match a field selector.
    pub(super) async fn events(&self, fields: &str) -> Result<Vec<Event>, RequestError> {
        let api = self.objects.api::<Event>();
        let params = ListParams::default().fields(fields);
        let mut events = request::<Event, _>("list", fields, api.list(&params))
            .await?
            .items;
        events.sort_by_key(ResourceExt::creation_timestamp);
        Ok(events)
    }

    /// Prints a warning if the operator is not running.
    pub(super) async fn warn_of_operator(&self) {
        if let Some(outage) = deployment::outage(self.objects.client).await {
            note(&format!("warning: {}", self.scoped(&outage.message)));
        }
    }

    /// Polls until the request is done, and prints each new state. An API server that is briefly
    /// unavailable does not end the wait.
    pub(super) async fn wait(&self, poll: impl AsyncFn() -> Result<Progress>) -> Result<String> {
        self.wait_every(POLL_INTERVAL, poll).await
    }

    /// Like [`Self::wait`], with this time between two polls.
    pub(super) async fn wait_every(
        &self,
        interval: Duration,
        poll: impl AsyncFn() -> Result<Progress>,
    ) -> Result<String> {
        self.warn_of_operator().await;
        if !self.options.wait {
            return Ok("requested".to_owned());
        }
        let (started, mut last) = (clock::monotonic(), String::new());
        let is_transient = |error: &anyhow::Error| {
            error
                .downcast_ref::<RequestError>()
                .is_some_and(|e| !e.is_refusal())
        };
        while let Some(left) = self.options.timeout.checked_sub(started.elapsed()) {
            let state = match tokio::time::timeout(left, Box::pin(poll())).await {
                Ok(Ok(Progress::Done(result))) => return Ok(result),
                Ok(Ok(Progress::Waiting(state))) => state,
                Ok(Err(error)) if is_transient(&error) => error.to_string(),
                Ok(Err(error)) => return Err(error),
                Err(_) => break,
            };
            // A lasting problem would otherwise be repeated with each step beside it.
            for line in state.lines() {
                if !last.lines().any(|printed| printed == line) {
                    note(&self.scoped(line));
                }
            }
            last = state;
            tokio::time::sleep(interval).await;
        }
        bail!(
            "timed out after {:?}, and the request stays in effect: {last}",
            self.options.timeout
        )
    }

    /// A store's name with its namespace and context: hosters give all tenants' stores one name.
    pub(super) fn describe(&self, store: &str) -> String {
        let current = || match &self.options.kubeconfig {
            Some(path) => Kubeconfig::read_from(path).ok()?.current_context,
            None => Kubeconfig::read().ok()?.current_context,
        };
        let context = self.options.context.clone().or_else(current);
        let context = context.map_or_default(|name| format!(" of context {name}"));
        format!("{store} in namespace {}{context}", self.objects.namespace)
    }

    /// The flags that make kubectl use the same cluster as this command.
    pub(super) fn cluster_flags(&self) -> Vec<String> {
        let Options {
            context,
            kubeconfig,
            ..
        } = self.options;
        let context = context.iter().map(|name| format!("--context={name}"));
        context
            .chain(
                kubeconfig
                    .iter()
                    .map(|path| format!("--kubeconfig={}", path.display())),
            )
            .collect()
    }

    /// Adds this command's namespace and cluster to the kubectl commands that `message` quotes.
    pub(super) fn scoped(&self, message: &str) -> String {
        let mut message = advice::in_namespace(message, self.objects.namespace);
        for flag in self.cluster_flags() {
            let name = flag.split('=').next().unwrap_or_default();
            message = advice::with_flag(&message, &flag, |command| !command.contains(name));
        }
        message
    }
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

/// Names separated by commas, or `none`.
pub(super) fn list(names: impl Iterator<Item = String>) -> String {
    names
        .reduce(|all, name| format!("{all}, {name}"))
        .unwrap_or_else(|| "none".to_owned())
}
