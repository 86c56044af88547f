//! Makes up pods of about 4 KB as JSON, without a kube-apiserver and so without root.
//!
//! Like real ones they compress well: all pods share the field names, the thirty of an application
//! share its settings, and each has its own identifiers.

use std::fmt::Write as _;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::data_set::DataSet;

pub(crate) const PREFIX: &str = "/registry/pods/";
/// The pods of one application.
pub(crate) const REPLICAS: u64 = 30;
const NODES: u64 = 3_000;
/// These stand for the texts that differ between the pods of an application, and are as long.
const NAME: &str = "@name###";
const UID: &str = "@uid############################";
const NODE: &str = "@node####";
const CONTAINER_ID: &str = "@container######################################################";
const TIME: &str = "@time###############";
const IDENTIFIER_BYTES: usize = UID.len() + CONTAINER_ID.len();

/// A number of pods. Their keys ascend with their numbers.
pub(crate) struct Pods {
    /// The text of each application's pods.
    templates: Vec<Template>,
    /// The UID and the container's ID of each pod.
    identifiers: String,
}

struct Template {
    text: String,
    /// Where each of the five placeholders stands. Searching for each pod would slow the load.
    places: [Vec<usize>; 5],
}

impl Pods {
    pub(crate) fn new(count: u64) -> Self {
        let template = |application| {
            let text = pod_of(application);
            let find = |placeholder| text.match_indices(placeholder).map(|(at, _)| at).collect();
            let places = [NAME, UID, NODE, CONTAINER_ID, TIME].map(find);
            Template { text, places }
        };
        Self {
            templates: (0..count.div_ceil(REPLICAS)).map(template).collect(),
            identifiers: hex(
                &mut StdRng::seed_from_u64(0),
                count as usize * IDENTIFIER_BYTES,
            ),
        }
    }

    /// A value of another size: the texts of these pods in a row, cut off after `bytes`.
    pub(crate) fn joined(
        &self,
        mut numbers: impl Iterator<Item = u64>,
        version: u64,
        bytes: usize,
    ) -> Bytes {
        let mut value = Vec::with_capacity(bytes);
        while value.len() < bytes
            && let Some(number) = numbers.next()
        {
            let text = self.value(number, version);
            value.extend_from_slice(&text[..text.len().min(bytes - value.len())]);
        }
        value.into()
    }
}

impl DataSet for Pods {
    const PREFIX: &str = PREFIX;

    fn count(&self) -> u64 {
        (self.identifiers.len() / IDENTIFIER_BYTES) as u64
    }

    fn key(number: u64) -> Bytes {
        let application = number / REPLICAS;
        format!("{PREFIX}app-{application:06}/app-{application:06}-{number:08}").into()
    }

    fn value(&self, number: u64, version: u64) -> Bytes {
        let identifiers = &self.identifiers[number as usize * IDENTIFIER_BYTES..];
        let (uid, container_id) = identifiers[..IDENTIFIER_BYTES].split_at(UID.len());
        let texts = [
            &format!("{number:08}"),
            uid,
            &format!("node-{:04}", number * 7_919 % NODES),
            container_id,
            &format!("2027-01-15T08:{:02}:{:02}Z", version % 60, number % 60),
        ];

        let template = &self.templates[(number / REPLICAS) as usize];
        let mut value = template.text.clone().into_bytes();
        for (text, places) in texts.iter().zip(&template.places) {
            for &at in places {
                value[at..at + text.len()].copy_from_slice(text.as_bytes());
            }
        }
        value.into()
    }
}

pub(crate) fn hex(random: &mut StdRng, digits: usize) -> String {
    let mut text = String::new();
    while text.len() < digits {
        write!(text, "{:016x}", random.random::<u64>()).expect("a string takes any text");
    }
    text.truncate(digits);
    text
}

fn pod_of(application: u64) -> String {
    let mut random = StdRng::seed_from_u64(!application);
    let name = format!("app-{application:06}");
    let image = format!("images.invalid/{name}@sha256:{}", hex(&mut random, 64));
    let variables: Vec<Value> = (0..random.random_range(6..18))
        .map(|_| {
            let name = format!("SETTING_{}", hex(&mut random, 8));
            json!({"name": name, "value": hex(&mut random, 20)})
        })
        .collect();
    let managed_variables: Value = (variables.iter())
        .map(|variable| {
            let field = format!("k:{}", json!({"name": variable["name"]}));
            (field, json!({".": {}, "f:name": {}, "f:value": {}}))
        })
        .collect();

    let conditions = [
        "PodScheduled",
        "Initialized",
        "PodReadyToStartContainers",
        "ContainersReady",
        "Ready",
    ];
    let conditions =
        conditions.map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": TIME}));
    let tolerations = ["not-ready", "unreachable"].map(|taint| {
        let key = format!("node.kubernetes.io/{taint}");
        json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300})
    });

    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": format!("{name}-{NAME}"), "namespace": name, "uid": UID,
            "labels": {"app.kubernetes.io/name": name, "pod-template-hash": hex(&mut random, 10)},
            "ownerReferences": [{
                "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name,
                "uid": hex(&mut random, 32), "controller": true, "blockOwnerDeletion": true,
            }],
            "managedFields": [{
                "manager": "kube-controller-manager", "operation": "Update", "time": TIME,
                "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:env": managed_variables}},
            }],
        },
        "spec": {
            "nodeName": NODE, "serviceAccountName": name, "restartPolicy": "Always",
            "dnsPolicy": "ClusterFirst", "schedulerName": "default-scheduler",
            "terminationGracePeriodSeconds": 30, "tolerations": tolerations,
            "volumes": [{"name": "tls", "secret": {"secretName": name, "defaultMode": 420}}],
            "containers": [{
                "name": "main", "image": image, "imagePullPolicy": "IfNotPresent", "env": variables,
                "ports": [{"name": "http", "containerPort": 8_080, "protocol": "TCP"}],
                "resources": {"requests": {"cpu": "250m", "memory": "256Mi"}},
                "readinessProbe": {"httpGet": {"path": "/ready", "port": 8_080, "scheme": "HTTP"}},
                "volumeMounts": [{"name": "tls", "mountPath": "/etc/tls", "readOnly": true}],
                "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
            }],
        },
        "status": {
            "phase": "Running", "qosClass": "Burstable", "startTime": TIME, "conditions": conditions,
            "containerStatuses": [{
                "name": "main", "ready": true, "started": true, "restartCount": 0, "image": image,
                "imageID": image, "containerID": format!("containerd://{CONTAINER_ID}"),
                "state": {"running": {"startedAt": TIME}},
            }],
        },
    });
    pod.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_distinct_json_of_about_four_kilobytes() {
        const COUNT: u64 = 3_000;
        let pods = Pods::new(COUNT);
        let values: Vec<Bytes> = (0..COUNT).map(|number| pods.value(number, 0)).collect();

        let mean = values.iter().map(Bytes::len).sum::<usize>() / values.len();
        assert!((3_800..4_300).contains(&mean), "{mean}");
        assert!(serde_json::from_slice::<Value>(&values[7]).is_ok());
        assert!(!values[7].contains(&b'#'));
        assert!(values[7] != values[8] && values[7] != pods.value(7, 1));
        assert!((0..COUNT).map(Pods::key).is_sorted());
    }
}
