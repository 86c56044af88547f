//! Talks to the API server that the objects go back to. Every request has a timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use ballast_operator_core::objects::REQUEST_TIMEOUT;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{ACCEPT, CONTENT_TYPE, WARNING};
use http::{Method, Request};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIGroupList, APIResourceList};
use kube::Client;
use kube::core::Status;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::body::Body;
use super::live::{Live, Resource, api_version};
use super::object::{ACCOUNT, DEFINITION, Id, NAMESPACE, Object, VOLUME, split};
use super::{kinds, rollouts};

/// Requests in flight.
pub(super) const CONCURRENCY: usize = 16;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MANAGER: &str = "fieldManager=kubectl-ballast";

pub(super) struct Cluster {
    pub client: Client,
    pub url: String,
}

/// An object from the API server, with the warnings that came with it.
pub(super) struct Reply {
    pub object: Value,
    pub warnings: Vec<String>,
}

/// The API server's response. It is wrapped in another `Result`, whose error means there was none.
pub(super) type Response = Result<Reply, Box<Status>>;

impl Cluster {
    async fn send(
        &self,
        method: Method,
        path: &str,
        (content_type, content): (&str, Vec<u8>),
    ) -> Result<Response> {
        let request = Request::builder().method(method).uri(path);
        let request = request.header(ACCEPT, "application/json");
        let request = request.header(CONTENT_TYPE, content_type);
        let exchange = async {
            let response = self.client.send(request.body(content.into())?).await;
            // This error already quotes its causes.
            let (head, body) = response.map_err(|error| anyhow!("{error}"))?.into_parts();
            anyhow::Ok((head, body.collect_bytes().await?))
        };
        let (head, body) = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(exchange))
            .await
            .unwrap_or_else(|_| Err(anyhow!("timed out")))
            .with_context(|| format!("no response from {}", self.url))?;
        if !head.status.is_success() {
            let status = serde_json::from_slice::<Status>(&body).unwrap_or_else(|_| {
                Status::failure(String::from_utf8_lossy(&body).trim(), "Unknown")
            });
            return Ok(Err(status.with_code(head.status.as_u16()).boxed()));
        }
        let warnings = head.headers.get_all(WARNING).iter().map(|header| {
            let text = String::from_utf8_lossy(header.as_bytes());
            let quoted = text.trim_start_matches("299 - ");
            serde_json::from_str(quoted).unwrap_or_else(|_| quoted.to_owned())
        });
        Ok(Ok(Reply {
            warnings: warnings.collect(),
            object: serde_json::from_slice(&body)
                .with_context(|| format!("{} does not answer in JSON", self.url))?,
        }))
    }

    pub(super) async fn read(&self, path: &str) -> Result<Option<Value>> {
        let nothing = ("application/json", Vec::new());
        match self.send(Method::GET, path, nothing).await? {
            Ok(reply) => Ok(Some(reply.object)),
            Err(status) if status.code == 404 => Ok(None),
            Err(status) => Err(anyhow!("cannot read {path}: {}", status.message)),
        }
    }

    pub(super) async fn get(&self, live: &Live, id: &Id) -> Result<Option<Value>> {
        match path(live, id, None) {
            Some(path) => self.read(&format!("{path}/{}", escaped(&id.name))).await,
            None => Ok(None),
        }
    }

    pub(super) async fn create(
        &self,
        live: &Live,
        object: &Object,
        body: &Body,
    ) -> Result<Response> {
        let path = path(live, &object.id, Some(&object.version)).context("unknown kind")?;
        let path = format!("{path}?{MANAGER}");
        self.send(Method::POST, &path, body.encode()).await
    }

    /// Sends a merge patch, of the object or of its status. It fails unless the object is still as
    /// `found`.
    pub(super) async fn patch(
        &self,
        live: &Live,
        id: &Id,
        found: &Value,
        mut patch: Value,
    ) -> Result<Response> {
        patch["metadata"]["resourceVersion"] = found["metadata"]["resourceVersion"].clone();
        let path = path(live, id, None).context("unknown kind")?;
        let part = patch.get("status").map_or("", |_| "/status");
        let path = format!("{path}/{}{part}?{MANAGER}", escaped(&id.name));
        let content = ("application/merge-patch+json", patch.to_string().into());
        self.send(Method::PATCH, &path, content).await
    }

    /// Reads what a plan for `objects` depends on.
    pub(super) async fn survey(&self, root: &Id, objects: &[Object]) -> Result<Live> {
        let held = rollouts::held(objects).into_values();
        let parts: BTreeSet<_> = held.flat_map(|it| it.parts).chain([root.clone()]).collect();
        let is_needed = |object: &&Object| parts.contains(&object.id) || !kinds::is_rebuilt(object);
        let needed = || objects.iter().filter(is_needed);
        let mut groups = BTreeSet::from(["", DEFINITION.0]);
        for object in needed() {
            groups.insert(&object.id.group);
            groups.extend(object.owners.iter().map(|it| split(&it.api_version).0));
        }
        let mut live = self.discover(&groups).await?;
        let ids: BTreeSet<_> = needed().flat_map(|it| live.questions(it)).collect();
        let lookups = stream::iter(ids).map(async |id| {
            let found = self.get(&live, &id).await?;
            anyhow::Ok(found.map(|found| match id.kind() {
                ACCOUNT | DEFINITION | NAMESPACE | VOLUME => (id, found),
                _ => (id, json!({ "metadata": found["metadata"] })),
            }))
        });
        let found: Vec<_> = lookups.buffer_unordered(CONCURRENCY).try_collect().await?;
        live.objects = found.into_iter().flatten().collect();
        Ok(live)
    }

    /// Asks only for `groups`, so that another group's broken API service is no obstacle.
    async fn discover(&self, groups: &BTreeSet<&str>) -> Result<Live> {
        let all = self.read("/apis").await?.context("no list of API groups")?;
        let mut versions = vec![(String::new(), "v1".to_owned())];
        for group in serde_json::from_value::<APIGroupList>(all)?.groups {
            if groups.contains(group.name.as_str()) {
                let served = group.versions.into_iter();
                versions.extend(served.map(|it| (group.name.clone(), it.version)));
            }
        }
        let mut live = Live::default();
        for (group, version) in versions {
            let Some(list) = self.read(&base(&group, &version)).await? else {
                continue;
            };
            let resources = serde_json::from_value::<APIResourceList>(list)?.resources;
            for found in resources.into_iter().filter(|it| !it.name.contains('/')) {
                let resource = live.resources.entry((group.clone(), found.kind));
                let resource = resource.or_insert(Resource {
                    plural: found.name,
                    is_namespaced: found.namespaced,
                    versions: Vec::new(),
                });
                resource.versions.push(version.clone());
            }
        }
        Ok(live)
    }
}

fn base(group: &str, version: &str) -> String {
    let root = if group.is_empty() { "api" } else { "apis" };
    format!("/{root}/{}", api_version(group, version))
}

/// The path of the collection that `id` is in, if its kind is served.
fn path(live: &Live, id: &Id, version: Option<&String>) -> Option<String> {
    let resource = live.resource(id)?;
    let mut path = base(&id.group, version.or(resource.versions.first())?);
    if !id.namespace.is_empty() {
        path += &format!("/namespaces/{}", escaped(&id.namespace));
    }
    Some(format!("{path}/{}", resource.plural))
}

/// The name of a role may hold almost any character.
fn escaped(name: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
    utf8_percent_encode(name, RESERVED).to_string()
}
