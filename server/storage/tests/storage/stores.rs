//! Helpers that open and fill stores, for the format and cost tests.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ballast_storage::StorageError;
use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::{Store, StoreOptions};
use rand::prelude::*;

use crate::entries::apply;

pub(crate) fn open(engine: EngineKind, dir: &Path) -> Result<Arc<Store>, StorageError> {
    let store = Store::open(StoreOptions {
        dir: dir.to_owned(),
        engine,
        value_cache_bytes: 0,
        engine_cache_bytes: 1 << 20,
        compaction_batch_limit: 1_000,
        compaction_sleep: Duration::from_millis(1),
        batch_interval: Duration::from_millis(5),
        batch_limit: 1_000,
    })?;
    store.set_log_synced(u64::MAX);
    Ok(store)
}

/// Puts `value` under a 40-byte key.
pub(crate) fn put(store: &Store, number: usize, value: Vec<u8>) {
    let key = format!("/registry/pods/default/pod-{number:013}");
    apply(store, |txn| txn.put(key.into(), value.into(), 0)).unwrap();
}

pub(crate) fn compact(store: &Store) {
    let compaction = apply(store, |txn| txn.compact(txn.revision()));
    compaction.unwrap().wait().unwrap();
}

/// A small pod with little repetition within itself and much in common with other pods.
pub(crate) fn pod(number: usize) -> Vec<u8> {
    let mut random = StdRng::seed_from_u64(number as u64);
    let mut id = || format!("{:032x}", random.random::<u128>());
    let pod = serde_json::json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": format!("shop-{number}"), "namespace": "default", "uid": id(),
            "ownerReferences": [{"kind": "ReplicaSet", "controller": true, "uid": id()}],
        },
        "spec": {
            "containers": [{"image": format!("shop:1.{}", number % 7), "imagePullPolicy": "IfNotPresent",
                "terminationMessagePath": "/dev/termination-log", "resources": {"limits": {"memory": "256Mi"}}}],
            "nodeName": format!("node-{}", number % 50), "dnsPolicy": "ClusterFirst", "restartPolicy": "Always",
        },
        "status": {"phase": "Running", "qosClass": "Burstable", "containerID": id() + &id()},
    });
    pod.to_string().into_bytes()
}
