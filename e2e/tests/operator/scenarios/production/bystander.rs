//! Keeps a store of the same name in the default namespace, which a command without `-n` would hit.

use anyhow::{Result, ensure};
use ballast_operator::crd::labels::{
    DEFRAGMENT_REQUEST, LEAD_REQUEST, REPLACE_REQUEST, RESTART_REQUEST,
};
use serde_json::{Value, json};

use crate::scenarios::archive::{expect_value, write_value};
use crate::scenarios::set_back::revision;
use crate::scenarios::store::Store;
use crate::scenarios::world::{list, text};

const VALUE: &str = "of the bystander";

/// Runs `action`, and fails if the store's namesake changes meanwhile.
pub(super) fn during(store: &Store<'_>, action: impl FnOnce() -> Result<()>) -> Result<()> {
    let bystander = Store::new(store.world, "default", store.name);
    let result = expect_untouched(&bystander, action);

    // Later scenarios use this name in the default namespace.
    result.and(bystander.delete_with_volumes())
}

fn expect_untouched(bystander: &Store<'_>, action: impl FnOnce() -> Result<()>) -> Result<()> {
    bystander.create("replicas: 1")?;
    write_value(bystander, VALUE)?;
    let before = state(bystander)?;

    action()?;

    let after = state(bystander)?;
    ensure!(
        after == before,
        "the bystander went from {before} to {after}"
    );
    expect_value(bystander, VALUE)
}

/// What the plugin's commands would change, or would ask the operator to change.
fn state(store: &Store<'_>) -> Result<Value> {
    let object = store.get_custom(&format!("storeclusters/{}", store.name))?;
    let member = &object["status"]["members"][0];
    let pod = store.get(&format!("pods/{}", text(&member["name"])))?;
    let claim = store.get(&format!(
        "persistentvolumeclaims/{}",
        text(&member["volume"])
    ))?;

    let requests = [DEFRAGMENT_REQUEST, LEAD_REQUEST, RESTART_REQUEST]
        .map(|request| &pod["metadata"]["annotations"][request]);
    let count = |resource: &str| {
        let all = store.get_custom(resource)?;
        let is_own = |item: &&Value| item["spec"]["clusterRef"]["name"] == store.name;
        anyhow::Ok(list(&all["items"]).iter().filter(is_own).count())
    };

    Ok(json!({
        "generation": object["metadata"]["generation"],
        "clusterID": object["status"]["clusterID"],
        "revision": revision(store)?,
        "defragmented": member["lastDefragmentationTime"],
        "containers": store.containers()?,
        "podRequests": requests,
        "claim": claim["metadata"]["uid"],
        "claimRequest": claim["metadata"]["annotations"][REPLACE_REQUEST],
        "backups": count("storebackups")?,
        "restores": count("storerestores")?,
    }))
}
