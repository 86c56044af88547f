//! What an undelete knows about single kinds: their order, and which of them stay away.

use serde_json::{Map, Value, json};

use super::body::{Body, field};
use super::live::{is_terminating, text};
use super::object::{
    ACCOUNT, ANNOTATIONS, CLAIM, DEFINITION, ENDPOINTS, Id, JOB, LABELS, METADATA, NAME, NAMESPACE,
    Object, POD, SECRET, SERVICE, SPEC, STATUS, VOLUME,
};
use super::rollouts::{REPLICA_SET, REVISION};

const RBAC: &str = "rbac.authorization.k8s.io";
const RUNS_AGAIN: &str = "it would run again; name it to undelete it";
/// How the status of a pod or a custom resource says that its work has ended, in lower case.
const LAST_PHASES: [&str; 12] = [
    "succeeded",
    "successful",
    "complete",
    "completed",
    "done",
    "finished",
    "failed",
    "partiallyfailed",
    "failedvalidation",
    "aborted",
    "cancelled",
    "rejected",
];
const END_TIMES: [&str; 6] = [
    "completionTime",
    "completionTimestamp",
    "completedAt",
    "completed",
    "finishedAt",
    "stoppedAt",
];

/// Why an object is not created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Left {
    /// It was never deleted.
    Exists,
    /// Controllers make it again.
    Rebuilt,
    /// Another object has its name.
    Taken,
    /// Its deletion is still under way, so that a later run can bring it back.
    Later(String),
    Lost(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Definitions,
    Settings,
    /// After the roles, which the API server reads to authorize a binding.
    Bindings,
    Storage,
    /// After the claims, which may be older than a limit, and before the pods that it has defaults
    /// for.
    Limits,
    Workloads,
    /// Last, because a quota refuses everything until its controller has counted.
    Quotas,
}

impl Phase {
    pub(super) fn of(id: &Id) -> Self {
        match id.kind() {
            NAMESPACE | DEFINITION => Self::Definitions,
            ACCOUNT
            | SECRET
            | ("", "ConfigMap")
            | (RBAC, "Role" | "ClusterRole")
            | ("networking.k8s.io", "NetworkPolicy") => Self::Settings,
            (RBAC, _) => Self::Bindings,
            CLAIM | VOLUME | SERVICE | ENDPOINTS => Self::Storage,
            ("", "LimitRange") => Self::Limits,
            ("", "ResourceQuota") => Self::Quotas,
            _ => Self::Workloads,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Definitions => "CRDs and namespaces",
            Self::Settings => "accounts, roles and settings",
            Self::Bindings => "role bindings",
            Self::Storage => "claims and Services",
            Self::Limits => "limits",
            Self::Workloads => "workloads and custom resources",
            Self::Quotas => "quotas",
        }
    }
}

/// Whether the object comes before its owners, and gets its references afterwards. An owner's
/// controller would otherwise be first, with an empty claim, a new password or a new revision.
pub(super) fn precedes_owners(id: &Id) -> bool {
    matches!(id.kind(), CLAIM | SECRET | POD | REPLICA_SET | REVISION)
}

/// The names of a StatefulSet's claims, without their ordinals.
pub(super) fn claim_prefixes(object: &Object) -> Vec<String> {
    if object.id.kind() != ("apps", "StatefulSet") {
        return Vec::new();
    }
    let path = [SPEC, field("volumeClaimTemplates", 4), METADATA, NAME];
    let names = object.body.root().all(&path).into_iter();
    let prefix = |name: String| format!("{name}-{}-", object.id.name);
    names.map(|name| prefix(name.text(&[]))).collect()
}

/// Whether controllers make this object again, or nothing needs it.
pub(super) fn is_rebuilt(object: &Object) -> bool {
    let controller = object.controller();
    match object.id.kind() {
        ("" | "events.k8s.io", "Event") | ("coordination.k8s.io", "Lease") => true,
        POD | REPLICA_SET | REVISION | ("discovery.k8s.io", "EndpointSlice") => {
            controller.is_some()
        }
        // A new pod refuses the claims that were made for the old one.
        CLAIM | ("resource.k8s.io", "ResourceClaim") => {
            controller.is_some_and(|owner| owner.kind == "Pod")
        }
        ("", "ConfigMap") => object.id.name == "kube-root-ca.crt",
        ACCOUNT => account_settings(object).is_some_and(|settings| settings.is_empty()),
        _ => false,
    }
}

/// Why the object stays deleted whatever the cluster holds.
pub(super) fn obstacle(object: &Object, is_named: bool) -> Option<&'static str> {
    let reason = match object.id.kind() {
        _ if object.is_terminating => "it was already being deleted",
        SECRET if object.text(&[field("type", 3)]) == "kubernetes.io/service-account-token" => {
            "a token is valid only for the old Secret and account; create a new one"
        }
        ("ballast.dev", "StoreRestore") => "a restore never runs unasked; create a new one",
        // The operator recognizes a backup that is handed back, and lets it stand for its old file.
        ("ballast.dev", "StoreBackup") => return None,
        JOB if !is_named => RUNS_AGAIN,
        _ if !is_named && has_ended(object) => RUNS_AGAIN,
        VOLUME if object.text(&[SPEC, field("persistentVolumeReclaimPolicy", 5)]) != "Retain" => {
            "the volume was not retained, so its data is gone"
        }
        _ => return None,
    };
    Some(reason)
}

/// Whether a pod or a custom resource had done its work, for better or worse.
fn has_ended(object: &Object) -> bool {
    let is_last = |phase: &str| LAST_PHASES.contains(&phase.to_lowercase().as_str());
    let status = match &object.body {
        _ if object.id.kind() == POD => return is_last(&object.text(&[STATUS, field("phase", 1)])),
        Body::Json(resource) if object.definition().is_some() => &resource["status"],
        _ => return false,
    };
    let ends = |condition: &Value| match (text(&condition["type"]), text(&condition["status"])) {
        // Unknown until the end, and then true or false.
        ("Succeeded", status) => status == "True" || status == "False",
        (kind, status) => status == "True" && is_last(kind),
    };
    ["phase", "state"]
        .iter()
        .any(|name| is_last(text(&status[name])))
        || END_TIMES.iter().any(|name| !text(&status[name]).is_empty())
        || status["conditions"]
            .as_array()
            .is_some_and(|all| all.iter().any(ends))
}

/// How to get at the old volume of a claim whose name a new claim has taken.
pub(super) fn way_to_volume(volume: &Id, found: &Value) -> Option<String> {
    let is_retained = found["spec"]["persistentVolumeReclaimPolicy"] == "Retain";
    let first = if is_retained {
        ""
    } else {
        "set its persistentVolumeReclaimPolicy to Retain at once, "
    };
    (!is_terminating(found) && found["status"]["phase"] != "Bound").then(|| {
        format!(
            "another claim has this name now, but the data is still on {volume}; to get it back, \
             {first}stop what uses or creates the new claim, delete that, and run this again"
        )
    })
}

/// Why a new claim cannot have the volume of the old one.
pub(super) fn volume_obstacle(claim: &Id, volume: &Id, found: Option<&Value>) -> Option<Left> {
    let Some(found) = found.filter(|found| !is_terminating(found)) else {
        return Some(Left::Lost(format!(
            "{volume} was deleted, and its data is gone; if its disk was kept, undelete the \
             volume first"
        )));
    };
    let (spec, holder) = (&found["spec"], &found["spec"]["claimRef"]);
    let (namespace, name) = (text(&holder["namespace"]), text(&holder["name"]));
    if !holder.is_null() && (namespace, name) != (&claim.namespace, &claim.name) {
        let holder = Id::new(CLAIM, namespace, name);
        return Some(Left::Lost(format!("{volume} now belongs to {holder}")));
    }
    // While the data can be saved, a StatefulSet must not take the name for an empty claim.
    let is_released = !text(&holder["uid"]).is_empty();
    (is_released && spec["persistentVolumeReclaimPolicy"] != "Retain").then(|| {
        Left::Later(format!(
            "{volume} is about to be erased; to keep its data, set its \
             persistentVolumeReclaimPolicy to Retain at once and run this again"
        ))
    })
}

/// What was set on a namespace's `default` account, as a merge patch. A controller creates that
/// account with its namespace, so it can only be filled in.
pub(super) fn account_settings(object: &Object) -> Option<Map<String, Value>> {
    if object.id.kind() != ACCOUNT || object.id.name != "default" {
        return None;
    }
    let (root, mut settings) = (object.body.root(), Map::new());
    let labels = root.map(&[METADATA, LABELS]);
    let annotations = root.map(&[METADATA, ANNOTATIONS]);
    if !labels.is_empty() || !annotations.is_empty() {
        let metadata = json!({ "labels": labels, "annotations": annotations });
        settings.insert("metadata".to_owned(), metadata);
    }
    for (name, number) in [("secrets", 2), ("imagePullSecrets", 3)] {
        // The first list holds object references, whose names have another number.
        let path = [
            field(name, number),
            field("name", if number == 2 { 3 } else { 1 }),
        ];
        let secrets = root.all(&path).into_iter();
        let secrets: Vec<_> = secrets.map(|it| json!({ "name": it.text(&[]) })).collect();
        if !secrets.is_empty() {
            settings.insert(name.to_owned(), secrets.into());
        }
    }
    let mounts = root.flag(&[field("automountServiceAccountToken", 4)]);
    settings.extend(mounts.map(|it| ("automountServiceAccountToken".to_owned(), it.into())));
    Some(settings)
}

/// Whether `found` is a `default` account as its controller made it, so that filling in the
/// settings of `object` overwrites nothing.
pub(super) fn can_fill(object: &Object, found: &Value) -> bool {
    let mut fields = found.as_object().into_iter().flat_map(Map::keys);
    account_settings(object).is_some()
        && fields.all(|name| matches!(name.as_str(), "apiVersion" | "kind" | "metadata"))
        && ["labels", "annotations"]
            .iter()
            .all(|name| found["metadata"][name].is_null())
}
