//! Carries out a plan through the API server.
//!
//! Objects are only created. The patches add what a creation cannot carry, and each is conditional
//! on the version that was read. A second run finds from the cluster alone what is still missing.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use anyhow::Result;
use ballast_operator_core::clock;
use ballast_operator_core::crd::labels::UNDELETED_ANNOTATION;
use ballast_operator_core::objects::REQUEST_TIMEOUT;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::core::Status;
use serde_json::{Value, json};

use super::body::{Body, Edit, Field, Part, field};
use super::cluster::{CONCURRENCY, Cluster, POLL_INTERVAL, Reply};
use super::kinds::{self, Phase};
use super::live::{self, text};
use super::object::{DEFINITION, Id, Object, SERVICE, SPEC};
use super::plan::{Left, Plan, Step};
use crate::output::note;

/// How often a patch is tried on an object that its controller keeps changing.
const PATCH_ATTEMPTS: usize = 10;
const SPREAD_TIME: Duration = Duration::from_secs(5);
/// For a controller to answer a patch.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const PORTS: Field = field("ports", 1);
const NODE_PORT: Field = field("nodePort", 5);
const HEALTH_PORT: Field = field("healthCheckNodePort", 12);
const ADDRESSES: Field = field("clusterIPs", 18);

/// What a run has done.
#[derive(Default)]
pub(super) struct Outcome {
    pub created: Vec<Id>,
    /// The names that were taken after the plan was made.
    pub taken: Vec<Id>,
    /// What another run may achieve, and what was in the way.
    pub failed: BTreeMap<Id, String>,
    pub remarks: Vec<String>,
}

enum Created {
    New(Reply),
    /// By another run, or by a request whose response was lost.
    Before(Value),
    Taken,
    Refused(Box<Status>),
}

struct Run<'a> {
    cluster: &'a Cluster,
    plan: Plan,
    outcome: Outcome,
}

pub(super) async fn apply(cluster: &Cluster, mut plan: Plan) -> Result<Outcome> {
    let waves = mem::take(&mut plan.waves);
    let mut outcome = Outcome::default();
    for (id, left) in &plan.left {
        if let Left::Later(reason) = left {
            outcome.failed.insert(id.clone(), reason.clone());
        }
    }
    let mut run = Run {
        cluster,
        plan,
        outcome,
    };
    let phases: BTreeSet<Phase> = waves.iter().map(|(phase, _)| *phase).collect();
    let mut back = Vec::new();
    for (number, phase) in (1..).zip(&phases) {
        note(&format!("[{number}/{}] {}", phases.len() + 1, phase.name()));
        for (_, steps) in waves.iter().filter(|(of, _)| of == phase) {
            let objects = Box::pin(run.wave(steps)).await?;
            let errors = each(&objects, async |it| run.settle(it).await).await?;
            run.record(errors);
            back.extend(objects);
        }
    }
    note(&format!("[{0}/{0}] remaining references", phases.len() + 1));
    let errors = each(&back, async |it| run.finish(it).await).await?;
    run.record(errors);
    for step in waves.iter().flat_map(|(_, steps)| steps) {
        let id = &step.object.id;
        if let Some(revision) = step
            .current_revision
            .as_ref()
            .filter(|_| run.outcome.created.contains(id))
            && let Err(why) = run.hold_rollout(id, revision).await?
        {
            run.outcome.remarks.push(format!(
                "{id} gives a pod its newest revision if that pod is deleted, until its \
                 status.currentRevision is {revision}: {why}"
            ));
        }
    }
    Ok(run.outcome)
}

async fn each<'a, T>(
    objects: &[&'a Object],
    action: impl AsyncFn(&'a Object) -> Result<T>,
) -> Result<Vec<(&'a Object, T)>> {
    let actions = stream::iter(objects).map(async |&object| Ok((object, action(object).await?)));
    Box::pin(actions.buffered(CONCURRENCY).try_collect()).await
}

impl Run<'_> {
    /// Creates the objects of a wave, and returns those that are back.
    async fn wave<'s>(&mut self, steps: &'s [Step]) -> Result<Vec<&'s Object>> {
        let (mut back, mut missing) = (Vec::new(), Vec::new());
        for step in steps {
            let (object, failed) = (&step.object, &mut self.outcome.failed);
            if step.is_back {
                back.push(object);
            } else if let Some(need) = step.needs.iter().find(|id| failed.contains_key(id)) {
                failed.insert(object.id.clone(), format!("it waits for {need}"));
            } else {
                missing.push(object);
            }
        }
        let first = each(&missing, async |object| {
            let body = object.renewed(&self.plan.owners(object))?;
            self.create(object, &body).await
        });
        for (object, created) in first.await? {
            // Only now, so that a new address cannot be the old one of another Service.
            let found = match self.readdress(object, created).await? {
                Created::New(Reply {
                    object: found,
                    warnings,
                }) => {
                    let warnings = warnings.iter().map(|it| format!("{}: {it}", object.id));
                    self.outcome.remarks.extend(warnings);
                    self.outcome.remarks.extend(new_addresses(object, &found));
                    self.outcome.created.push(object.id.clone());
                    found
                }
                Created::Before(found) => found,
                Created::Taken => {
                    self.outcome.taken.push(object.id.clone());
                    continue;
                }
                Created::Refused(status) => {
                    self.record(vec![(object, Err(status.message))]);
                    continue;
                }
            };
            let uid = live::uid(&found).to_owned();
            self.plan.uids.insert(object.uid.clone(), uid);
            back.push(object);
        }
        Ok(back)
    }

    fn record(&mut self, results: Vec<(&Object, Result<(), String>)>) {
        for (object, result) in results {
            if let Err(reason) = result {
                self.outcome.failed.insert(object.id.clone(), reason);
            }
        }
    }

    async fn create(&self, object: &Object, body: &Body) -> Result<Created> {
        let (cluster, live) = (self.cluster, &self.plan.live);
        let started = clock::monotonic();
        let status = loop {
            match cluster.create(live, object, body).await? {
                Ok(reply) => return Ok(Created::New(reply)),
                // Another of the cluster's API servers may not know a new CRD or namespace yet.
                Err(status) if status.code == 404 && started.elapsed() < SPREAD_TIME => {}
                Err(status) => break status,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        // A Service that exists is refused for its address, before its name is looked at.
        if status.code != 409 && object.id.kind() != SERVICE {
            return Ok(Created::Refused(status));
        }
        Ok(match cluster.get(live, &object.id).await? {
            None => Created::Refused(status),
            Some(found) if live::is_undeleted(&found, &object.uid) => Created::Before(found),
            Some(found) if kinds::can_fill(object, &found) => {
                let mut patch = Value::from(kinds::account_settings(object).unwrap_or_default());
                patch["metadata"]["annotations"][UNDELETED_ANNOTATION] = json!(object.uid);
                let patched = cluster.patch(live, &object.id, &found, patch).await?;
                patched.map_or_else(Created::Refused, Created::New)
            }
            Some(_) => Created::Taken,
        })
    }

    /// Tries a refused Service again, without each address or port that it cannot have.
    async fn readdress(&self, object: &Object, mut created: Created) -> Result<Created> {
        if object.id.kind() != SERVICE {
            return Ok(created);
        }
        let mut body = object.renewed(&self.plan.owners(object))?;
        while let Created::Refused(status) = &created {
            let before = body.clone();
            for path in unavailable(status) {
                body.edit(&path, Edit::Remove)?;
            }
            if body == before {
                break;
            }
            created = self.create(object, &body).await?;
        }
        Ok(created)
    }

    /// Does what later waves depend on: a CRD must be served, and a claim must have its volume.
    async fn settle(&self, object: &Object) -> Result<Result<(), String>> {
        if object.id.kind() == DEFINITION {
            return self.established(&object.id).await;
        }
        let Some(volume) = object.volume() else {
            return Ok(Ok(()));
        };
        let Some(claim) = self.cluster.get(&self.plan.live, &object.id).await? else {
            return Ok(Err("it was deleted again".to_owned()));
        };
        self.update(&volume, |found| {
            if found["spec"]["claimRef"]["uid"] == live::uid(&claim) {
                return Ok(None);
            }
            let obstacle = kinds::volume_obstacle(&object.id, &volume, Some(found));
            if let Some(Left::Later(why) | Left::Lost(why)) = obstacle {
                return Err(why);
            }
            Ok(Some(json!({ "spec": { "claimRef": {
                "apiVersion": "v1",
                "kind": object.id.kind,
                "namespace": object.id.namespace,
                "name": object.id.name,
                "uid": live::uid(&claim),
                "resourceVersion": null,
            } } })))
        })
        .await
    }

    async fn established(&self, id: &Id) -> Result<Result<(), String>> {
        let started = clock::monotonic();
        loop {
            let found = self.cluster.get(&self.plan.live, id).await?;
            let found = found.unwrap_or_default();
            let mut conditions = found["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten();
            let holds = |it: &Value| it["type"] == "Established" && it["status"] == "True";
            if conditions.clone().any(holds) {
                return Ok(Ok(()));
            }
            if started.elapsed() > REQUEST_TIMEOUT {
                let cause = conditions.find(|it| it["status"] == "False");
                let cause = cause.map_or("no reason is given", |it| text(&it["message"]));
                return Ok(Err(format!("it is not served: {cause}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Adds the references to owners that came later, and gives fields back to their managers.
    async fn finish(&self, object: &Object) -> Result<Result<(), String>> {
        let (owners, managers) = (self.plan.owners(object), object.managers());
        if owners.is_empty() && managers.is_none() {
            return Ok(Ok(()));
        }
        self.update(&object.id, |found| {
            if !live::is_undeleted(found, &object.uid) {
                return Ok(None);
            }
            let list = |name: &str| found["metadata"][name].as_array().cloned();
            let mut metadata = serde_json::Map::new();
            let present = list("ownerReferences").unwrap_or_default();
            let missing = owners.values();
            let missing = missing.filter(|owner| !present.iter().any(|it| it["uid"] == owner.uid));
            let all: Vec<_> = (present.iter().cloned())
                .chain(missing.map(|owner| json!(owner)))
                .collect();
            if all.len() > present.len() {
                metadata.insert("ownerReferences".to_owned(), all.into());
            }
            let current = list("managedFields").unwrap_or_default();
            if managers.is_some() && !current.iter().any(|it| it["operation"] == "Apply") {
                metadata.insert("managedFields".to_owned(), json!(managers));
            }
            Ok((!metadata.is_empty()).then(|| json!({ "metadata": metadata })))
        })
        .await
    }

    /// Tells a new StatefulSet which revision its older pods have. Its controller begins with the
    /// newest, and may overwrite the first attempts.
    async fn hold_rollout(&self, id: &Id, revision: &str) -> Result<Result<(), String>> {
        for _ in 0..PATCH_ATTEMPTS {
            let is_settled = Cell::new(false);
            let patched = self.update(id, |found| {
                let status = &found["status"];
                let is_set = status["currentRevision"] == revision;
                is_settled.set(is_set && !status["observedGeneration"].is_null());
                Ok((!is_set).then(|| json!({ "status": { "currentRevision": revision } })))
            });
            let patched = patched.await?;
            if patched.is_err() || is_settled.get() {
                return Ok(patched);
            }
            tokio::time::sleep(SETTLE_TIME).await;
        }
        Ok(Err("its controller has not taken that over".to_owned()))
    }

    /// Reads an object, and sends the patch that `change` wants for it.
    async fn update(
        &self,
        id: &Id,
        change: impl Fn(&Value) -> Result<Option<Value>, String>,
    ) -> Result<Result<(), String>> {
        let (cluster, live) = (self.cluster, &self.plan.live);
        for _ in 0..PATCH_ATTEMPTS {
            let Some(found) = cluster.get(live, id).await? else {
                return Ok(Err(format!("{id} was deleted meanwhile")));
            };
            let patch = match change(&found) {
                Ok(Some(patch)) => patch,
                done => return Ok(done.map(drop)),
            };
            match cluster.patch(live, id, &found, patch).await? {
                Ok(_) => return Ok(Ok(())),
                Err(status) if status.code == 409 => {}
                Err(status) => return Ok(Err(format!("cannot patch {id}: {}", status.message))),
            }
        }
        Ok(Err(format!("{id} keeps changing")))
    }
}

/// The fields of a Service that hold an address or a port which the API server has refused.
fn unavailable(status: &Status) -> Vec<Vec<Field>> {
    let mut paths = Vec::new();
    // This one is reported as an internal error, without a field.
    if status.message.contains("requested HealthCheck NodePort") {
        paths.push(vec![SPEC, HEALTH_PORT]);
    }
    for cause in status.details.iter().flat_map(|details| &details.causes) {
        let port = cause.field.strip_prefix("spec.ports[");
        let port = port.and_then(|rest| rest.strip_suffix("].nodePort")?.parse().ok());
        paths.extend(port.map(|index| vec![SPEC, PORTS.nth(index), NODE_PORT]));
        if cause.field == "spec.clusterIPs" {
            paths.extend([vec![SPEC, ADDRESSES], vec![SPEC, field("clusterIP", 3)]]);
        }
    }
    paths
}

/// Reports a Service that did not get all of its old addresses and ports.
fn new_addresses(object: &Object, found: &Value) -> Option<String> {
    let describe = |service: Part<'_>| {
        let addresses = service.all(&[SPEC, ADDRESSES]).into_iter();
        let ports = [&[SPEC, PORTS, NODE_PORT][..], &[SPEC, HEALTH_PORT]].into_iter();
        let ports = ports.flat_map(|path| service.all(path));
        let ports = ports.filter_map(|port| port.number(&[]).filter(|port| *port != 0));
        let all: Vec<_> = (addresses.map(|address| address.text(&[])))
            .chain(ports.map(|port| format!("node port {port}")))
            .collect();
        all.join(", ")
    };
    if object.id.kind() != SERVICE {
        return None;
    }
    let (old, new) = (describe(object.body.root()), describe(Part::Json(found)));
    (old != new).then(|| format!("{} now has {new} instead of {old}.", object.id))
}
