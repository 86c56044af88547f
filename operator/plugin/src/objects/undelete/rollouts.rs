//! Finds the rollouts that were held or under way, and what brings them back as they were.
//!
//! A controller makes only the newest revision of its workload again. So the earlier ones that were
//! in use come back before their owner, which adopts them.

use std::collections::{BTreeMap, BTreeSet};

use super::body::field;
use super::object::{Id, Kind, LABELS, METADATA, Object, POD, SPEC, STATUS};

pub(super) const REPLICA_SET: Kind<'_> = ("apps", "ReplicaSet");
pub(super) const REVISION: Kind<'_> = ("apps", "ControllerRevision");

/// A workload whose pods were not all those that its spec describes.
#[derive(Debug)]
pub(super) struct Held {
    pub parts: BTreeSet<Id>,
    pub remark: String,
    /// Of a StatefulSet: the revision for the pods that its partition holds back.
    pub current_revision: Option<String>,
}

/// By their workloads.
pub(super) fn held(objects: &[Object]) -> BTreeMap<Id, Held> {
    let mut dependents = BTreeMap::<&str, Vec<&Object>>::new();
    for object in objects.iter().filter(|it| !it.is_terminating) {
        if let Some(owner) = object.controller() {
            dependents.entry(&owner.uid).or_default().push(object);
        }
    }
    let of = |workload: &Object| {
        let owned = dependents.get(workload.uid.as_str())?;
        let held = match workload.id.kind() {
            ("apps", "Deployment") => of_deployment(workload, owned),
            ("apps", "StatefulSet" | "DaemonSet") => of_set(workload, owned),
            _ => None,
        };
        Some((workload.id.clone(), held?))
    };
    objects.iter().filter_map(of).collect()
}

fn of_deployment(deployment: &Object, owned: &[&Object]) -> Option<Held> {
    let has_pods = |set: &Object| set.body.root().number(&[SPEC, field("replicas", 1)]) > Some(0);
    let sets = owned
        .iter()
        .filter(|it| it.id.kind() == REPLICA_SET && has_pods(it));
    let parts: BTreeSet<_> = sets.map(|it| it.id.clone()).collect();
    let how = match deployment.body.root().flag(&[SPEC, field("paused", 7)]) {
        Some(true) if !parts.is_empty() => "is paused",
        _ if parts.len() > 1 => "was in a rollout, which goes on",
        _ => return None,
    };
    Some(Held {
        parts,
        remark: format!("{} {how}; it gets its ReplicaSets back.", deployment.id),
        current_revision: None,
    })
}

fn of_set(set: &Object, owned: &[&Object]) -> Option<Held> {
    let revisions = || owned.iter().filter(|it| it.id.kind() == REVISION);
    let newest = revisions().max_by_key(|it| it.body.root().number(&[field("revision", 3)]))?;
    // A StatefulSet's pods have the name of their revision, and a DaemonSet's its last part.
    let is_older = |pod: &Object| {
        let labels = pod.body.root().map(&[METADATA, LABELS]);
        let hash = labels.get("controller-revision-hash");
        hash.is_some_and(|hash| !newest.id.name.ends_with(hash.as_str()))
    };
    let pods = owned
        .iter()
        .filter(|it| it.id.kind() == POD && is_older(it));
    let pods: Vec<_> = pods.map(|it| it.id.clone()).collect();
    let (id, count) = (&set.id, pods.len());
    let current =
        (id.kind == "StatefulSet").then(|| set.text(&[STATUS, field("currentRevision", 6)]));
    (count > 0).then(|| Held {
        parts: revisions().map(|it| it.id.clone()).chain(pods).collect(),
        remark: format!("{id} was in a rollout; its {count} older pods come back as they were."),
        current_revision: current.filter(|name| !name.is_empty()),
    })
}
